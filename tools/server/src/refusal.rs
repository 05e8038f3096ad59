//! Redirections, and error replies for requests that the engine rejects.

use bytes::{Bytes, BytesMut};
use coracle::error::{ProposeError, QueryError};
use coracle::service::ClusterView;
use coracle::{NodeId, ShardId};

use super::cluster::{Route, moved, route};
use super::limits::LONG_VALUE_BYTES_MAX;
use super::resp::{Protocol, ProtocolError, Writer};
use super::settings::Settings;

const SLOT_DOWN: &str = "CLUSTERDOWN Hash slot not served";
/// The error for a halted replica. It omits the cause, because a panic message may contain stored
/// data.
const STOPPED: &str = "CLUSTERDOWN The replica of this slot has stopped, see the log of the node";
const REJECTED: &str = "ERR internal error: the command failed, see the log of the node";
/// The error sent while the leaders are still unknown, which makes clients ask another node. An
/// empty slot list would suggest that no slot is served.
pub(super) const FINDING_LEADERS: &str =
    "CLUSTERDOWN The node has just started and does not know yet who serves the slots";
const STOPPING: &str = "CLUSTERDOWN The node is shutting down";

/// Encodes an error reply. `text` starts with the error code.
pub(super) fn error(text: &str) -> Bytes {
    let mut reply = BytesMut::with_capacity(text.len() + 3);
    Writer::new(&mut reply, Protocol::Resp2).error(text);
    reply.freeze()
}

/// Returns the error reply for input that is malformed or exceeds a limit.
pub(super) fn of_stream(why: &ProtocolError, settings: &Settings) -> Bytes {
    let (value, request) = (settings.value_bytes_max.get(), settings.request_bytes_max());
    error(&match why {
        ProtocolError::BulkTooLong(bytes) => format!(
            "ERR Protocol error: invalid bulk length: an argument takes {bytes} bytes, at most {value} are allowed \
             (proto-max-bulk-len; `coracle serve --value-mib` allows up to {})",
            LONG_VALUE_BYTES_MAX >> 20
        ),
        ProtocolError::RequestTooLong => {
            format!("ERR {why}: at most {request} bytes are allowed")
        }
        _ => format!("ERR {why}"),
    })
}

/// Returns the reply for a slot that this core does not serve, or `None` if it serves the slot.
pub(super) fn redirection(route: &Route, slot: u16) -> Option<Bytes> {
    match route {
        Route::Here(_) => None,
        Route::Moved { host, port, .. } => Some(error(&format!("MOVED {slot} {host}:{port}"))),
        Route::Down(_) => Some(error(SLOT_DOWN)),
    }
}

fn not_leader(view: &ClusterView, slot: u16, shard: ShardId, leader: Option<NodeId>) -> Bytes {
    let hinted = leader
        .filter(|leader| *leader != view.node)
        .map_or_else(|| route(view, slot), |leader| moved(view, shard, leader));
    // The view may be outdated and still name this core. In that case, report that there is no
    // leader.
    redirection(&hinted, slot).unwrap_or_else(|| error(SLOT_DOWN))
}

/// Returns the error reply for a failed proposal.
pub(super) fn of_proposal(view: &ClusterView, slot: u16, why: &ProposeError) -> Bytes {
    match why {
        ProposeError::NotLeader { shard, leader } => not_leader(view, slot, *shard, *leader),
        ProposeError::OutOfMemory => {
            error("OOM command not allowed when used memory > 'maxmemory'.")
        }
        ProposeError::Overloaded(limit) => overloaded(limit),
        ProposeError::TooLarge { bytes, max } => error(&format!(
            "ERR request too large: it takes {bytes} bytes in the log, at most {max} are allowed"
        )),
        ProposeError::OutcomeUnknown { .. } => error(
            "UNKNOWN outcome unknown: leadership was lost while the write was under way; it may or \
             may not take effect",
        ),
        ProposeError::NoSpace => {
            error("NOSPACE disk full: writes are refused until space returns; reads are served")
        }
        ProposeError::StorageFailed(why) => error(&format!(
            "IOERR the log of this core failed: {why}; repair the disk, then restart the node"
        )),
        ProposeError::Stopped { in_log: true, .. } => error(
            "UNKNOWN outcome unknown: the replica has stopped while the write was under way, see the log of the node; \
             the write may or may not take effect",
        ),
        ProposeError::Rejected { .. } => error(REJECTED),
        ProposeError::Stopped { .. } => error(STOPPED),
        ProposeError::ShuttingDown => error(STOPPING),
        ProposeError::UnknownShard(_) => error(SLOT_DOWN),
        _ if why.outcome_is_unknown() => error(&format!("UNKNOWN {why}")),
        _ => error(&format!("ERR {why}")),
    }
}

/// Returns the error reply for a read that had to go through the log, between two writes of its
/// connection.
pub(super) fn of_logged_read(view: &ClusterView, slot: u16, why: &ProposeError) -> Bytes {
    match why {
        ProposeError::NotLeader { .. }
        | ProposeError::ShuttingDown
        | ProposeError::UnknownShard(_) => of_proposal(view, slot, why),
        other => error(&format!(
            "TRYAGAIN nothing was read: it could not be done between the writes before and after it ({other})"
        )),
    }
}

/// Returns the error reply for a failed query.
pub(super) fn of_query(view: &ClusterView, slot: u16, why: &QueryError) -> Bytes {
    match why {
        // Redirect to the leader in both cases, because it is the replica most likely to have a
        // recent state.
        QueryError::NotLeader { shard, leader } | QueryError::TooStale { shard, leader } => {
            not_leader(view, slot, *shard, *leader)
        }
        QueryError::Overloaded(limit) => overloaded(limit),
        QueryError::Rejected { .. } => error(REJECTED),
        QueryError::Stopped { .. } => error(STOPPED),
        QueryError::ShuttingDown => error(STOPPING),
        QueryError::UnknownShard(_) => error(SLOT_DOWN),
        _ => error(&format!("ERR {why}")),
    }
}

/// Returns the error reply for a request that hit a limit before it had any effect.
pub(super) fn overloaded(limit: &str) -> Bytes {
    error(&format!("TRYAGAIN overloaded: {limit}; try again later"))
}
