//! A fast path that accepts histories with only sets and gets, in which each value is set at most
//! once.
//!
//! It uses the O(n log n) algorithm of Gibbons and Korach ("Testing shared memories", 1997). All
//! operations on one value form a *cluster*: its write and the reads that saw it. Let `f` be the
//! earliest end in a cluster and `s` its latest start. If `f < s`, the value must have been in the
//! register from `f` to `s`, which is a **forward zone** `[f, s]`. Otherwise all its operations
//! overlap and may take effect together at any point in the **backward zone** `[s, f]`. A history
//! is linearizable if and only if
//!
//! 1. no read ends before the write of its value starts,
//! 2. no two forward zones overlap, and
//! 3. no backward zone lies within a forward zone.
//!
//! A write without a reply may take effect at any time after its start, or never. It is treated as
//! ending at infinity, so unless it is read, no forward zone contains its backward zone.

use std::collections::HashMap;

use super::{Call, End, Operation, Reply};

/// The operations on one value.
#[derive(Debug)]
struct Cluster {
    write_start: u64,
    first_end: u64,
    last_start: u64,
}

impl Cluster {
    fn is_forward(&self) -> bool {
        self.first_end < self.last_start
    }

    fn low(&self) -> u64 {
        self.first_end.min(self.last_start)
    }

    fn high(&self) -> u64 {
        self.first_end.max(self.last_start)
    }
}

/// Returns whether an initially empty register could have produced this history, or `None` if the
/// history has operations that this algorithm does not support.
pub(super) fn is_linearizable(history: &[Operation]) -> Option<bool> {
    let Some(mut clusters) = clusters(history)? else { return Some(false) };
    clusters.sort_by_key(Cluster::low);
    let (forward, backward): (Vec<_>, Vec<_>) = clusters.iter().partition(|c| c.is_forward());
    if forward.windows(2).any(|pair| pair[1].low() < pair[0].high()) {
        return Some(false);
    }
    // Forward zones are disjoint here, so only the last one that starts before a backward zone can
    // contain it.
    Some(!backward.iter().any(|inner| {
        let before = forward.partition_point(|zone| zone.low() < inner.low());
        before > 0 && inner.high() < forward[before - 1].high()
    }))
}

/// Builds the clusters. Returns `Some(None)` if a read saw a value that had not been written, and
/// `None` in the same cases as [`is_linearizable`].
fn clusters(history: &[Operation]) -> Option<Option<Vec<Cluster>>> {
    let mut clusters: HashMap<Option<&[u8]>, Cluster> = HashMap::new();
    // Treat the initial empty state as a write that precedes all operations.
    clusters.insert(None, Cluster { write_start: 0, first_end: 0, last_start: 0 });
    for operation in history {
        let value = match &operation.call {
            Call::Set(value, None) => value,
            Call::Get => continue,
            _ => return None,
        };
        let first_end = match &operation.end {
            End::Replied(end, Reply::Ok) => *end,
            End::Replied(..) => return None,
            End::Unknown => u64::MAX,
            End::Refused => continue,
        };
        let (write_start, last_start) = (operation.start, operation.start);
        let cluster = Cluster { write_start, first_end, last_start };
        if clusters.insert(Some(value), cluster).is_some() {
            return None;
        }
    }
    for operation in history.iter().filter(|operation| operation.call == Call::Get) {
        let End::Replied(end, reply) = &operation.end else { continue };
        let value = match reply {
            Reply::Nil => None,
            Reply::Value(value) => Some(&value[..]),
            _ => return None,
        };
        let Some(cluster) = clusters.get_mut(&value).filter(|cluster| cluster.write_start <= *end)
        else {
            return Some(None);
        };
        cluster.first_end = cluster.first_end.min(*end);
        cluster.last_start = cluster.last_start.max(operation.start);
    }
    Some(Some(clusters.into_values().collect()))
}
