//! Discovers the servers and builds the setup of a run.

use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle::config::host_port;

use super::access::Access;
use super::args::LoadArgs;
use super::error::LoadError;
use super::ledger::Ledger;
use super::mix::{Distribution, Mix};
use super::setup::Setup;
use super::spec::Spec;
use super::topology::Topology;
use super::workload::{Codec, KeySpace};

/// File descriptors that the tool needs besides its connections.
const DESCRIPTORS_SPARE: u64 = 64;

/// Builds the setup for loading the servers in `args` with `spec`.
pub fn prepare(args: &LoadArgs, spec: &Spec, access: Access) -> Result<Setup, LoadError> {
    let topology = find_servers(&args.addr, args.single, access)?;
    let servers = topology.first_owners.len() as u64;
    let servers_min = if spec.distribution == Distribution::Uniform { 1 } else { servers };
    raise_open_files(spec.clients, servers, servers_min)?;
    let mix = Mix::new(spec.shares, spec.distribution, spec.keys);
    Ok(Setup {
        clients: spec.clients,
        pipeline: spec.pipeline as usize,
        threads: args.threads.min(spec.clients),
        waitaof: args.waitaof,
        ledger: args.check.then(|| Arc::new(Ledger::new(mix.capacity()))),
        mix: Arc::new(mix),
        timeout: Duration::from_millis(args.timeout_ms),
        give_up: Duration::from_millis(args.retry_ms),
        seed: spec.seed,
        in_turn: false,
        keys: Arc::new(KeySpace::new(spec.keys)),
        codec: Codec::new(new_run_id(), spec.sizes.clone()),
        topology,
    })
}

/// Returns an id that distinguishes this run's values from those of earlier runs.
pub fn new_run_id() -> u32 {
    let since = SystemTime::UNIX_EPOCH.elapsed();
    since.map_or(0, |since| (since.as_nanos() / 1000) as u32 ^ std::process::id())
}

/// Resolves `addresses`, and asks them for the slot owners.
pub fn find_servers(
    addresses: &[String],
    single: bool,
    access: Access,
) -> Result<Arc<Topology>, LoadError> {
    let mut seeds = Vec::new();
    for address in addresses {
        let found = address.to_socket_addrs();
        let found =
            found.map_err(|source| LoadError::Resolve { address: address.clone(), source })?;
        seeds.extend(found);
        if let Some((host, port)) = host_port(address) {
            access.learn(&host, port);
        }
    }
    Topology::discover(seeds, single, access).map_err(LoadError::Unreachable)
}

/// Raises the open file limit to allow one connection from each client to each server. Fails if
/// the limit does not allow `servers_min` connections per client.
pub fn raise_open_files(clients: u32, servers: u64, servers_min: u64) -> Result<(), LoadError> {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limits = getrlimit(Resource::Nofile);
    let wanted = u64::from(clients) * servers + DESCRIPTORS_SPARE;
    if limits.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    limits.current = Some(limits.maximum.map_or(wanted, |maximum| maximum.min(wanted)));
    let allowed = match setrlimit(Resource::Nofile, limits) {
        Ok(()) => limits.current.unwrap_or(u64::MAX),
        Err(_) => getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
    };
    let needed = u64::from(clients) * servers_min + DESCRIPTORS_SPARE;
    if allowed < needed {
        return Err(LoadError::OpenFiles { needed, clients, limit: allowed });
    }
    Ok(())
}
