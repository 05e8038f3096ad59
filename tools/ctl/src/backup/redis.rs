//! Connections to a RESP server, with optional TLS and authentication.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use std::time::Duration;

use coracle::config::{Secret, host_port};
use coracle::tls::Connector;
use coracle_resp::connection::Connection;

use crate::CtlError;
use crate::client::open_stream;
use crate::rdb::Marker;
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
        let mut stream = open_stream(address, self.tls.as_ref(), None)?;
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

    /// Connects to the server from which keys are imported.
    pub(super) fn connect_to_source(&self) -> io::Result<Connection> {
        let mut connection = self.connect(&self.url.address, self.timeout)?;
        match connection.command("PING")?.error_code() {
            Some("NOAUTH") => {
                Err(io::Error::other("the server requires a password; use --source-password-file"))
            }
            _ => Ok(connection),
        }
    }

    /// Requests the RDB data that a server sends to a new replica. Returns the stream, and the
    /// marker that follows the data if the stream does not end with it.
    pub(super) fn sync(&self) -> io::Result<(impl Read + use<>, Option<Marker>)> {
        let mut connection = self.connect_to_source()?;
        // A server replies with an error to an option that it does not have, which is harmless.
        for option in [
            // Do not buffer later writes for this connection.
            "rdb-only 1",
            // The data may be sent without a length, so that it need not be written to a file.
            "capa eof",
            // Valkey chooses the RDB version by this, and its default cannot hold all types.
            "version 9.0.0",
        ] {
            connection.command(&format!("REPLCONF {option}"))?;
        }
        connection.send(&[b"SYNC"])?;
        let (mut stream, mut line) = (BufReader::new(connection), "\n".to_owned());
        // The server sends empty lines until its snapshot is ready.
        while line == "\n" {
            line.clear();
            stream.by_ref().take(LINE_BYTES_MAX).read_line(&mut line).map_err(|error| {
                io::Error::other(format!(
                    "no snapshot arrived: {error}; see the server's log. If it cannot write files, \
                     set repl-diskless-sync to yes there, or use --scan"
                ))
            })?;
        }
        let line = line.trim_end();
        if let Some(Ok(marker)) = line.strip_prefix("$EOF:").map(|it| it.as_bytes().try_into()) {
            return Ok((stream.take(u64::MAX), Some(marker)));
        }
        match line.strip_prefix('$').and_then(|bytes| bytes.parse().ok()) {
            Some(bytes) => Ok((stream.take(bytes), None)),
            None => Err(io::Error::other(format!(
                "the server replied to SYNC with {line:?}; use --scan, or import its RDB file"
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
