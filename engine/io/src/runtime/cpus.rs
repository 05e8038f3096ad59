//! Machine-wide CPU reservations, shared by the nodes of all clusters. Without them, two nodes
//! could be pinned to the same CPU while other CPUs are idle.
//!
//! A reservation is a name in the abstract Unix socket namespace. It belongs to one process, is
//! released however that process exits, and leaves no file behind. These names exist per network
//! namespace, so a node in a container cannot see the reservations of other containers.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;

use crate::fork::CloseOnFork;

/// Keeps other nodes off one CPU until it is dropped.
pub type Reservation = CloseOnFork<UnixListener>;

/// A setting that the kernel shows only in the host's network namespace.
const HOST_ONLY_SYSCTL: &str = "/proc/sys/net/core/netdev_max_backlog";

/// Reserves `count` of `cpus` and returns them with their reservations, or returns why the node
/// should not be pinned.
pub fn reserve(
    cpus: &[usize],
    count: usize,
) -> Result<(Vec<usize>, Vec<Reservation>), &'static str> {
    // A node in a container cannot see other containers' reservations, so all of them would choose
    // the same first CPUs. That does not matter if the node needs all of its CPUs anyway.
    if count < cpus.len() && !Path::new(HOST_ONLY_SYSCTL).exists() {
        return Err("other containers on this machine may use the same CPUs");
    }
    reserve_named("coracle-cpu", cpus, count).ok_or("other nodes on this machine have its CPUs")
}

fn reserve_named(
    prefix: &str,
    cpus: &[usize],
    count: usize,
) -> Option<(Vec<usize>, Vec<Reservation>)> {
    let held = cpus.iter().filter_map(|cpu| {
        let name = SocketAddr::from_abstract_name(format!("{prefix}-{cpu}")).ok()?;
        Some((*cpu, CloseOnFork::new(UnixListener::bind_addr(&name).ok()?)))
    });
    let (chosen, held): (Vec<_>, Vec<_>) = held.take(count).unzip();
    (chosen.len() == count).then_some((chosen, held))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn nobody_gets_a_cpu_that_another_has() {
        let prefix = format!("coracle-test-cpu-{}", std::process::id());
        let reserve = |count| reserve_named(&prefix, &[2, 3, 5], count);
        let (first, held) = reserve(2).unwrap();
        assert_eq!(first, [2, 3]);
        assert!(reserve(2).is_none(), "only one is left");
        let (other, _other_held) = reserve(1).unwrap();
        assert_eq!(other, [5]);
        drop(held);
        assert_eq!(reserve(2).unwrap().0, [2, 3]);
    }
}
