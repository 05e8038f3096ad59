//! Connections to a RESP server, with optional TLS and authentication.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use std::time::Duration;

use coracle::Secret;
use coracle::config::host_port;
use coracle::tls::Connector;
use coracle_resp::connection::Connection;

use crate::CtlError;
use crate::client::open_stream;
use crate::session::Session;

/// Maximum length of a line that precedes the `SYNC` payload.
const LINE_BYTES_MAX: u64 = 4096;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) has_tls: bool,
    pub(super) user: Option<String>,
    /// `HOST:PORT`.
    pub(super) address: String,
}

impl Url {
    /// Parses a URL. The error does not quote the text, which may contain a password.
    pub(super) fn parse(text: &str) -> Result<Self, CtlError> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("redis", text));
        let (user, address) =
            rest.rsplit_once('@').map_or((None, rest), |(user, address)| (Some(user), address));
        if user.is_some_and(|user| user.contains(':')) {
            let advice = "a password in a URL is visible in the process list; use \
                 --password-file or --source-password-file";
            return Err(CtlError::Unfit(advice.to_owned()));
        }
        let address = address.trim_end_matches("/0").trim_end_matches('/');
        let has_port = address.contains(':') && !address.ends_with(']');
        let address = if has_port { address.to_owned() } else { format!("{address}:6379") };
        if !["redis", "rediss"].contains(&scheme)
            || address.contains('/')
            || host_port(&address).is_none()
        {
            let advice = "expected redis://[USER@]HOST:PORT, or rediss:// for TLS; only database 0 is supported";
            return Err(CtlError::Unfit(advice.to_owned()));
        }
        Ok(Self { has_tls: scheme == "rediss", user: user.map(str::to_owned), address })
    }
}

/// A server, with the credentials for it and for the other nodes of its cluster.
pub(super) struct Server {
    pub(super) url: Url,
    pub(super) timeout: Duration,
    tls: Option<Connector>,
    password: Option<Secret>,
}

impl Server {
    pub(super) fn new(
        session: &Session,
        url: Url,
        password_file: Option<&Path>,
    ) -> Result<Self, CtlError> {
        let tls = session.credentials.tls.clone().filter(|_| url.has_tls);
        if url.has_tls && tls.is_none() {
            return Err(CtlError::Unfit("rediss:// needs --tls-ca".to_owned()));
        }
        Ok(Self {
            url,
            timeout: session.timeout(),
            tls,
            password: password_file.map(Secret::read).transpose()?,
        })
    }

    /// Connects and logs in. A permanent refusal is reported as
    /// [`io::ErrorKind::PermissionDenied`].
    pub(super) fn connect(&self, address: &str, timeout: Duration) -> io::Result<Connection> {
        let mut stream = open_stream(address, self.tls.as_ref())?;
        let mut connection =
            Connection::over(stream.socket().try_clone()?, timeout)?.through(stream);
        if self.password.is_some() || self.url.user.is_some() {
            connection.log_in(
                self.url.user.as_deref(),
                self.password.as_ref().map_or("", Secret::expose),
            )?;
        }
        Ok(connection)
    }

    /// Requests the RDB file that Redis sends to a new replica.
    pub(super) fn sync(&self) -> io::Result<impl Read + use<>> {
        let mut connection = self.connect(&self.url.address, self.timeout)?;
        // Without `rdb-only`, Redis buffers all later writes for this connection. A server that
        // does not support the option replies with an error.
        connection.command("REPLCONF rdb-only 1")?;
        connection.send(&[b"SYNC"])?;
        let (mut stream, mut line) = (BufReader::new(connection), "\n".to_owned());
        // Redis sends empty lines until its file is ready.
        while line == "\n" {
            line.clear();
            stream.by_ref().take(LINE_BYTES_MAX).read_line(&mut line)?;
        }
        match line.trim_end().strip_prefix('$').and_then(|bytes| bytes.parse().ok()) {
            Some(bytes) => Ok(stream.take(bytes)),
            None if line.starts_with("-NOAUTH") => {
                Err(io::Error::other("the server requires a password; use --source-password-file"))
            }
            None => Err(io::Error::other(format!(
                "the server replied to SYNC with {:?}; import its RDB file instead",
                line.trim_end()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_and_passwords_in_them_refused() {
        let url = |has_tls, user: Option<&str>, address: &str| {
            Ok(Url { has_tls, user: user.map(Into::into), address: address.into() })
        };
        assert_eq!(Url::parse("db:7001"), url(false, None, "db:7001"));
        assert_eq!(Url::parse("redis://db/0"), url(false, None, "db:6379"));
        assert_eq!(Url::parse("rediss://ann@[::1]/"), url(true, Some("ann"), "[::1]:6379"));
        for bad in
            ["redis://:secret@db", "http://db", "redis://db/2", "redis://db:secret", "redis://"]
        {
            assert!(
                Url::parse(bad).is_err_and(|error| !error.to_string().contains("secret")),
                "{bad}"
            );
        }
    }
}
