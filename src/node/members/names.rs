//! Resolves the host names of members, on a thread that is allowed to block on DNS.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use coracle_engine::transport::members::MemberRecord;
use coracle_io::runtime;
use coracle_io::runtime::ResolveError;

/// Host names and their last known addresses.
#[derive(Default)]
pub(super) struct Names {
    known: BTreeMap<String, Name>,
}

#[derive(Default)]
struct Name {
    address: Option<String>,
    /// Whether the last lookup failed and the failure was logged.
    failing: bool,
}

impl Names {
    /// Resolves a host, falling back to its last known address.
    pub(super) fn resolve(&mut self, host: &str) -> String {
        match resolve(host) {
            Ok(address) if address == host => address,
            Ok(address) => {
                let name = Name { address: Some(address.clone()), failing: false };
                self.known.insert(host.to_owned(), name);
                address
            }
            Err(error) => {
                let name = self.known.entry(host.to_owned()).or_default();
                if !std::mem::replace(&mut name.failing, true) {
                    coracle_wal::log_warn!("{error}; it is tried again");
                }
                name.address.clone().unwrap_or_else(|| host.to_owned())
            }
        }
    }

    /// Drops the names that none of `members` uses.
    pub(super) fn keep(&mut self, members: &[&MemberRecord]) {
        let used = |host: &String| {
            members.iter().any(|member| [&member.client_host, &member.peer_host].contains(&host))
        };
        self.known.retain(|host, _| used(host));
    }

    /// Returns true if any host is a name rather than an IP address.
    pub(super) fn any(&self) -> bool {
        !self.known.is_empty()
    }
}

/// Resolves a host to an IP address, formatted so that `:port` can be appended.
pub(super) fn resolve(host: &str) -> Result<String, ResolveError> {
    resolve_ip(host).map(host_of)
}

/// Resolves a host to an IP address.
pub(crate) fn resolve_ip(host: &str) -> Result<IpAddr, ResolveError> {
    let address = format!("{host}:1");
    let found = runtime::resolve(&address)?;
    // Prefer IPv4, which clients of a dual-stack name use more often.
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
    first.map(SocketAddr::ip).ok_or(ResolveError::Nothing { address })
}

/// Formats an IP address so that `:port` can be appended.
fn host_of(ip: IpAddr) -> String {
    if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::NodeId;

    use super::*;

    fn record(host: &str) -> MemberRecord {
        MemberRecord::new(NodeId(1), (host, 1), (host, 2))
    }

    #[test]
    fn names_keep_their_last_address_and_are_forgotten_with_their_members() {
        let mut names = Names::default();
        assert_eq!(names.resolve("10.0.0.1"), "10.0.0.1");
        assert_eq!(names.resolve("[::1]"), "[::1]");
        assert!(!names.any(), "an IP address is not resolved again");
        let local = names.resolve("localhost");
        assert!(local.starts_with("127.") || local.starts_with("[::"), "{local}");
        let gone = Name { address: Some("10.0.0.9".to_owned()), failing: false };
        names.known.insert("not..there".to_owned(), gone);
        assert_eq!(names.resolve("not..there"), "10.0.0.9");
        assert_eq!(names.resolve("nor..this"), "nor..this", "it is tried again");
        assert!(names.known["nor..this"].failing);
        names.keep(&[&record("localhost")]);
        assert_eq!(names.known.keys().collect::<Vec<_>>(), ["localhost"]);
    }
}
