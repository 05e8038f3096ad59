//! Parses the slot ownership that Redis Cluster servers report. `CLUSTER SLOTS` lists slot ranges,
//! each with its owner first:
//!
//! ```text
//! [[first, last, [host, port, id, …], replica…], …]
//! ```

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::ops::RangeInclusive;

use thiserror::Error;

use super::resp::Reply;

/// Number of slots in a Redis Cluster.
pub const SLOTS: usize = 16_384;

/// An error from parsing a `CLUSTER SLOTS` reply.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SlotsError {
    /// The server answered with an error.
    #[error("the server refuses CLUSTER SLOTS: {0}")]
    Refused(String),
    /// The reply does not have the documented structure.
    #[error("CLUSTER SLOTS: {0}")]
    Malformed(&'static str),
    /// A host name cannot be resolved.
    #[error("CLUSTER SLOTS names {0}, which cannot be resolved")]
    Unresolvable(String),
    /// No slot has an owner.
    #[error("no slot of the cluster has an owner (yet)")]
    NoOwner,
}

/// A range of slots and its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// First slot.
    pub first: u16,
    /// Last slot, inclusive.
    pub last: u16,
    /// The address of the node that serves the range.
    pub owner: SocketAddr,
}

/// Parses a `CLUSTER SLOTS` reply from the server at `asked`. An empty host in the reply refers to
/// that server, and is replaced by the IP address of `asked`.
///
/// # Errors
/// [`SlotsError`]. No reply can cause a panic.
pub fn parse_cluster_slots(
    reply: &Reply<'_>,
    asked: SocketAddr,
) -> Result<Vec<SlotRange>, SlotsError> {
    let resolved = |range: NamedRange| {
        let ((first, last), (host, port)) = (range.slots.into_inner(), &range.nodes[0]);
        Ok(SlotRange { first, last, owner: resolve(host, *port, asked)? })
    };
    named_ranges(reply)?.into_iter().map(resolved).collect()
}

/// A range of slots and its nodes, with unresolved host names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedRange {
    /// The slots.
    pub slots: RangeInclusive<u16>,
    /// Host and port of the owner, then of its replicas.
    pub nodes: Vec<(String, u16)>,
}

/// Parses a `CLUSTER SLOTS` reply without resolving hosts.
///
/// # Errors
/// [`SlotsError`].
pub fn named_ranges(reply: &Reply<'_>) -> Result<Vec<NamedRange>, SlotsError> {
    let ranges = match reply {
        Reply::Array(ranges) => ranges,
        Reply::Error(text) => return Err(SlotsError::Refused(text.clone().into_owned())),
        _ => return Err(SlotsError::Malformed("the reply is not an array")),
    };
    let parsed: Vec<_> = ranges.iter().map(parse_range).collect::<Result<_, _>>()?;
    if parsed.is_empty() { Err(SlotsError::NoOwner) } else { Ok(parsed) }
}

fn parse_range(range: &Reply<'_>) -> Result<NamedRange, SlotsError> {
    let Reply::Array(fields) = range else {
        return Err(SlotsError::Malformed("a range is not an array"));
    };
    let [Reply::Integer(first), Reply::Integer(last), Reply::Array(owner), replicas @ ..] =
        &fields[..]
    else {
        return Err(SlotsError::Malformed("a range does not start with two slots and an owner"));
    };
    let (first, last) = match (u16::try_from(*first), u16::try_from(*last)) {
        (Ok(first), Ok(last)) if first <= last && usize::from(last) < SLOTS => (first, last),
        _ => return Err(SlotsError::Malformed("a range is not within 0..16384")),
    };
    let replicas = replicas.iter().filter_map(|replica| match replica {
        Reply::Array(node) => parse_node(node).ok(),
        _ => None,
    });
    Ok(NamedRange {
        slots: first..=last,
        nodes: [parse_node(owner)?].into_iter().chain(replicas).collect(),
    })
}

fn parse_node(node: &[Reply<'_>]) -> Result<(String, u16), SlotsError> {
    let (host, port) = match node {
        [Reply::Bulk(host), Reply::Integer(port), ..] => (&host[..], *port),
        [Reply::Nil, Reply::Integer(port), ..] => (&b""[..], *port),
        _ => return Err(SlotsError::Malformed("an owner does not start with host and port")),
    };
    let port =
        u16::try_from(port).map_err(|_| SlotsError::Malformed("an owner's port is invalid"))?;
    Ok((String::from_utf8_lossy(host).into_owned(), port))
}

fn resolve(host: &str, port: u16, asked: SocketAddr) -> Result<SocketAddr, SlotsError> {
    if host.is_empty() || host == "?" {
        return Ok(SocketAddr::new(asked.ip(), port));
    }
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, port));
    }
    (host, port)
        .to_socket_addrs()
        .ok()
        .and_then(|mut found| found.next())
        .ok_or_else(|| SlotsError::Unresolvable(format!("{host}:{port}")))
}

/// Parses the text of a `MOVED` error (`MOVED <slot> <host>:<port>`). Returns `None` for a host
/// name, because resolving it would block every other client on the thread. The caller then learns
/// the address from the next `CLUSTER SLOTS`.
#[must_use]
pub fn parse_moved(text: &str, asked: SocketAddr) -> Option<(u16, SocketAddr)> {
    let mut words = text.strip_prefix("MOVED ")?.split(' ');
    let slot: u16 = words.next()?.parse().ok()?;
    let (host, port) = words.next()?.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let ip = match host {
        "" | "?" => asked.ip(),
        host => host.trim_matches(['[', ']']).parse().ok()?,
    };
    (usize::from(slot) < SLOTS).then_some((slot, SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn asked() -> SocketAddr {
        "10.0.0.9:7001".parse().unwrap()
    }

    #[test]
    fn cluster_slots_gives_ranges_and_fills_in_missing_hosts() {
        let reply = Reply::Array(vec![
            Reply::Array(vec![
                Reply::Integer(0),
                Reply::Integer(99),
                Reply::Array(vec![Reply::Bulk(b"127.0.0.1".into()), Reply::Integer(7001)]),
            ]),
            Reply::Array(vec![
                Reply::Integer(100),
                Reply::Integer(16383),
                Reply::Array(vec![Reply::Nil, Reply::Integer(7002), Reply::Bulk(b"id".into())]),
            ]),
        ]);
        let ranges = parse_cluster_slots(&reply, asked()).unwrap();
        let owner = |address: &str| address.parse().unwrap();
        let expected = [
            SlotRange { first: 0, last: 99, owner: owner("127.0.0.1:7001") },
            SlotRange { first: 100, last: 16383, owner: owner("10.0.0.9:7002") },
        ];
        assert_eq!(ranges, expected);
    }

    #[test]
    fn nonsense_is_refused_not_believed() {
        let range = |first, last, owner| {
            Reply::Array(vec![Reply::Array(vec![
                Reply::Integer(first),
                Reply::Integer(last),
                Reply::Array(owner),
            ])])
        };
        let owner = || vec![Reply::Bulk(b"127.0.0.1".into()), Reply::Integer(7001)];
        for bad in [
            Reply::Nil,
            Reply::Simple("OK".into()),
            Reply::Array(vec![Reply::Integer(1)]),
            Reply::Array(vec![Reply::Array(vec![Reply::Integer(0), Reply::Integer(5)])]),
            range(0, 5, vec![]),
            range(5, 4, owner()),
            range(0, 16384, owner()),
            range(-1, 5, owner()),
            range(0, 1, vec![Reply::Integer(7001)]),
            range(0, 1, vec![Reply::Bulk(b"127.0.0.1".into()), Reply::Integer(70000)]),
        ] {
            let got = parse_cluster_slots(&bad, asked());
            assert!(matches!(got, Err(SlotsError::Malformed(_))), "{bad:?} gave {got:?}");
        }
        assert_eq!(parse_cluster_slots(&Reply::Array(vec![]), asked()), Err(SlotsError::NoOwner));
        let refused = parse_cluster_slots(&Reply::Error("ERR no cluster".into()), asked());
        assert_eq!(refused, Err(SlotsError::Refused("ERR no cluster".into())));
    }

    #[test]
    fn moved_names_slot_and_owner() {
        let to = |text: &str| parse_moved(text, asked());
        assert_eq!(to("MOVED 7 127.0.0.1:9"), Some((7, "127.0.0.1:9".parse().unwrap())));
        assert_eq!(to("MOVED 7 ::1:9"), Some((7, "[::1]:9".parse().unwrap())));
        assert_eq!(to("MOVED 7 :9"), Some((7, "10.0.0.9:9".parse().unwrap())));
        for bad in
            ["MOVED", "MOVED x 1.2.3.4:5", "MOVED 16384 1.2.3.4:5", "MOVED 1 name:5", "ASK 1"]
        {
            assert_eq!(to(bad), None, "{bad}");
        }
    }
}
