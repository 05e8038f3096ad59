//! TLS and login settings for connecting to the servers.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use coracle::config::Secret;
use coracle::error::CredentialsError;
use coracle::tls::{Connector, Stream};
use coracle_bench::tls::TlsArgs;
use coracle_resp::connection::Connection;
use coracle_resp::resp::encode_auth;

/// Command-line flags for a server that requires TLS or a login.
#[derive(clap::Args, Clone, Debug)]
pub struct AccessArgs {
    #[command(flatten)]
    tls: TlsArgs,
    /// Log in as this user
    #[arg(long, value_name = "NAME", requires = "password_file", help_heading = "Security")]
    user: Option<String>,
    /// File with the password
    #[arg(long, value_name = "FILE", env = "CORACLE_PASSWORD_FILE", help_heading = "Security")]
    password_file: Option<PathBuf>,
}

/// Connection settings. The default is plain text without a login.
#[derive(Debug, Default)]
pub struct Access {
    pub tls: Option<Connector>,
    login: Option<(Option<String>, Secret)>,
    /// The host name of each address, for verifying certificates.
    hosts: Mutex<HashMap<SocketAddr, String>>,
}

impl Access {
    /// Reads the files that the flags name.
    pub fn new(args: &AccessArgs) -> Result<Self, CredentialsError> {
        let password = args.password_file.as_deref().map(Secret::read).transpose()?;
        Ok(Self {
            tls: args.tls.connector()?,
            login: password.map(|password| (args.user.clone(), password)),
            ..Self::default()
        })
    }

    /// Resolves a server's host name and records it for certificate verification. Blocks.
    pub fn learn(&self, host: &str, port: u16) {
        if self.tls.is_some() {
            let named = (host, port)
                .to_socket_addrs()
                .into_iter()
                .flatten()
                .map(|address| (address, host.to_owned()));
            self.hosts.lock().unwrap_or_else(PoisonError::into_inner).extend(named);
        }
    }

    /// Returns the host name that the certificate at `address` must match.
    pub fn host(&self, address: SocketAddr) -> String {
        let hosts = self.hosts.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.get(&address).cloned().unwrap_or_else(|| address.ip().to_string())
    }

    /// Returns the `AUTH` command that starts each connection, if a login is configured.
    pub fn auth(&self) -> Option<Vec<u8>> {
        self.login.as_ref().map(|(user, password)| encode_auth(user.as_deref(), password.expose()))
    }

    /// Opens a blocking connection and logs in.
    pub fn open(&self, address: SocketAddr, timeout: Duration) -> io::Result<Connection> {
        let socket = TcpStream::connect_timeout(&address, timeout)?;
        let stream = Stream::begin(socket.try_clone()?, self.tls.as_ref(), &self.host(address))?;
        let mut connection = Connection::over(socket, timeout)?.through(stream);
        if let Some((user, password)) = &self.login {
            connection.log_in(user.as_deref(), password.expose())?;
        }
        Ok(connection)
    }
}
