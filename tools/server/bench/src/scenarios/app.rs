//! `--app`: runs a scenario on an [application](coracle_scenarios::apps) instead of the server.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use clap::Args;
use coracle_bench::frame::Fallible;
use coracle_bench::harness::check::compare_replicas;
use coracle_bench::harness::site::Site;
use coracle_bench::nodes::{Cluster, Recovery, Request, Status};
use coracle_bench::wait::answer;
use coracle_scenarios::apps::options::{Data, Name, Storage};
use coracle_scenarios::apps::workload::{self, Workload};

use super::control::Probes;

/// The default for the MiB of commands that a scenario writes. They are much smaller than the
/// server's values, and each adds rows.
pub const DEFAULT_MIB: &str = "64";

/// The options of a scenario that can run an application.
#[derive(Args, Clone, Copy, Debug)]
pub struct AppChoice {
    /// Run this application instead of the server; the size is then in MiB of commands, and 64 by
    /// default
    #[arg(long, help_heading = "Application")]
    #[arg(conflicts_with_all = ["server", "server_args", "bare", "value_bytes"])]
    pub app: Option<Name>,
    #[command(flatten)]
    pub storage: Storage,
    #[command(flatten)]
    pub data: Data,
}

/// An application on a running cluster.
pub struct RunningApp {
    pub load: Arc<dyn Workload>,
    cluster: Arc<Cluster>,
    site: Site,
    /// The applied index of each shard after the latest probes.
    marks: RefCell<BTreeMap<u32, u64>>,
}

impl RunningApp {
    /// Starts the nodes, and opens the accounts.
    pub fn start(name: Name, data: Data, cluster: &Arc<Cluster>) -> Fallible<Self> {
        cluster.start_stopped()?;
        cluster.wait_until_caught_up(|| false)?;
        let client = answer("connect", cluster.client().connect())?;
        let (load, cluster) = (workload::prepare(name, data, &client)?, cluster.clone());
        Ok(Self { load, cluster, site: Site::Remote(client), marks: RefCell::default() })
    }

    /// Takes a snapshot of every shard on the nodes `ids`, at the same time.
    pub fn save(&self, ids: &[u16]) -> Fallible {
        let cluster = &*self.cluster;
        std::thread::scope(|scope| {
            let ask = |&id: &u16| scope.spawn(move || cluster.ask::<()>(id, Request::Snapshots));
            for thread in Vec::from_iter(ids.iter().map(ask)) {
                thread.join().map_err(|_| "a request for snapshots has panicked")??;
            }
            Ok(())
        })
    }

    /// Fails if the tables are wrong, or replicas differ. Returns whether all could be compared.
    pub fn verify(&self) -> Fallible<bool> {
        self.load.verify()?;
        let shards = self.site.shape().shards;
        let copies = compare_replicas(&self.site, &shards, &[], |it| format!("shard {it}"))?;
        Ok(copies == self.cluster.ids().len())
    }

    fn applied(&self, id: u16) -> Result<BTreeMap<u32, u64>, String> {
        self.cluster.ask(id, Request::Applied).map_err(|error| error.to_string())
    }
}

/// A probe is recognised by its log index instead of its value.
impl Probes for &RunningApp {
    fn put_probe(&mut self, shard: u32, _: &str) -> Result<(), String> {
        self.load.probe(shard as usize).map_err(|error| error.to_string())
    }

    fn put_probes(&mut self, value: &str) -> Result<(), String> {
        (0..self.cluster.spec().shards).try_for_each(|shard| self.put_probe(shard, value))?;
        let mut marks = self.marks.borrow_mut();
        for id in self.cluster.running() {
            for (shard, index) in self.applied(id)? {
                marks.entry(shard).and_modify(|mark| *mark = index.max(*mark)).or_insert(index);
            }
        }
        Ok(())
    }

    fn has_probes(&mut self, id: u16, _: &str) -> Result<(), String> {
        let (applied, marks) = (self.applied(id)?, self.marks.borrow());
        let behind = (0..self.cluster.spec().shards).find(|it| applied.get(it) < marks.get(it));
        behind.map_or(Ok(()), |shard| Err(format!("shard {shard} is behind")))
    }

    fn recovery(&mut self, id: u16) -> Result<Recovery, String> {
        let status = self.cluster.ask::<Status>(id, Request::Status);
        status.map(|status| status.recovery).map_err(|error| error.to_string())
    }
}
