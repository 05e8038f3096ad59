//! Counts majorities without the engine's code, so that a fault there cannot hide itself.

use crate::NodeId;
use crate::raft::membership::Configuration;

pub fn has_quorum(configuration: &Configuration, is_in: impl Fn(NodeId) -> bool) -> bool {
    [configuration.incoming(), configuration.outgoing()].iter().all(|voters| {
        voters.is_empty() || 2 * voters.iter().filter(|id| is_in(*id)).count() > voters.len()
    })
}
