//! Host name resolution. It happens at startup, so that a core's thread never waits for DNS.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use thiserror::Error;

/// An error from resolving an address.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ResolveError {
    /// The text is not `host:port`, or the lookup failed.
    #[error("cannot resolve {address:?}: {source}; give HOST:PORT or IP:PORT")]
    Failed {
        /// The address to resolve.
        address: String,
        /// The error from the system's resolver.
        source: io::Error,
    },
    /// The name exists but has no address.
    #[error("{address:?} has no address")]
    Nothing {
        /// The address to resolve.
        address: String,
    },
}

/// Parses `HOST:PORT`. Returns `None` if the text is malformed or the port is 0.
pub fn host_port(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.trim().rsplit_once(':')?;
    let port = port.parse().ok().filter(|port| *port != 0)?;
    (!host.is_empty()).then(|| (host.to_owned(), port))
}

/// Resolves `host:port` to a non-empty list of addresses, in the resolver's order. May block on
/// DNS, so use it only at startup.
///
/// # Errors
/// See [`ResolveError`].
pub fn resolve(address: &str) -> Result<Vec<SocketAddr>, ResolveError> {
    let found: Vec<_> = address
        .to_socket_addrs()
        .map_err(|source| ResolveError::Failed { address: address.to_owned(), source })?
        .collect();
    if found.is_empty() {
        return Err(ResolveError::Nothing { address: address.to_owned() });
    }
    Ok(found)
}

/// Parses `ip:port` or `localhost:port` without a DNS lookup.
pub(super) fn parse(address: &str) -> io::Result<SocketAddr> {
    let local = address.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    local.as_deref().unwrap_or(address).parse().map_err(|_| {
        let message = format!("{address:?} is not IP:PORT; resolve host names first");
        io::Error::new(io::ErrorKind::InvalidInput, message)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn literal_addresses_and_localhost_need_no_resolver() {
        assert_eq!(parse("127.0.0.1:80").unwrap().port(), 80);
        assert_eq!(parse("[::1]:80").unwrap().port(), 80);
        assert!(parse("localhost:7001").unwrap().ip().is_loopback());
        for bad in ["", "localhost", "localhost:", "127.0.0.1", "1.2.3.4:99999", "example.org:80"] {
            let error = parse(bad).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{bad}");
            assert!(error.to_string().contains("IP:PORT"), "{error}");
        }
    }

    #[test]
    fn a_bad_address_names_itself() {
        let error = resolve("no port here").unwrap_err().to_string();
        assert!(error.contains("no port here") && error.contains("HOST:PORT"), "{error}");
        assert!(!resolve("localhost:1").unwrap().is_empty());
    }
}
