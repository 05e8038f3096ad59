//! Lets the simulator run durable machines without real files or threads.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use coracle_base::ShardId;
use coracle_engine::durable::{DurableShards, Workers};
use coracle_shard::StateMachine;
use coracle_shard::feed::HistoryFiles;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::on_disk::MachineFiles;

use super::Durable;
use super::in_memory::InMemory;

/// Makes an empty machine that has no files. The caller stores its views and records, and must not
/// call `flush` or `clear`.
pub type StandIn =
    Arc<dyn Fn(ShardId) -> Result<Box<dyn ExtendedMachine>, MachineError> + Send + Sync>;

/// The simulated files of one replica.
pub trait SimulatedFiles {
    /// Returns files that hold the state of `stand_in`.
    fn machine(&self, stand_in: StandIn) -> Arc<dyn MachineFiles>;
    /// Returns the files of the feed.
    fn feed(&self) -> Arc<dyn HistoryFiles>;
}

const OWN_FILES: &str = "the simulator cannot run a machine that has its own files: test that kind \
                         on a `MemoryCluster`, and leave it out of the simulated `App`";

pub(super) fn in_memory<M: StateMachine + Send>(
    make: Arc<impl Fn(ShardId) -> M + Send + Sync + 'static>,
    runs_on_core: bool,
) -> StandIn {
    Arc::new(move |shard| {
        let make = make.clone();
        Ok(Box::new(
            InMemory::new(Arc::new(move || make(shard)), Path::new(""))?.on_core(runs_on_core),
        ))
    })
}

impl Durable {
    pub(crate) fn with_stand_in(self, stand_in: StandIn) -> Self {
        Self { stand_in: Some(stand_in), ..self }
    }

    pub(crate) fn simulated(
        &self,
        files: &dyn SimulatedFiles,
        workers: Rc<dyn Workers>,
    ) -> Result<DurableShards, &'static str> {
        let (stand_in, feed) = (self.stand_in.clone().ok_or(OWN_FILES)?, files.feed());
        Ok(self.on_files(files.machine(stand_in), move |_| Ok(feed.clone()), workers))
    }
}
