//! Newtypes for ids and log positions, so that they cannot be confused.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// The id of a node, which is one process of the cluster. It is chosen by the operator, and
    /// must be at least 1 and unique in the cluster.
    NodeId(u64),
    ""
);
id!(
    /// The index of a core, which is one pinned executor thread of a node. Counted from 0.
    CoreId(u16),
    ""
);
id!(
    /// One Raft group, counted from 0; the same number on all nodes.
    ShardId(u32),
    ""
);
id!(
    /// A Raft term. 0 is before the first election.
    Term(u64),
    ""
);
id!(
    /// A position in a shard's log. The first entry has index 1; 0 is "before the log".
    LogIndex(u64),
    ""
);

impl LogIndex {
    /// Returns the next index.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the previous index, saturating at 0.
    #[must_use]
    pub fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl ShardId {
    /// The shard that holds the catalog of the shards that are created at run time. Their ids
    /// follow this one.
    pub const CATALOG: Self = Self(1_000_000);

    /// Returns true for the ids of the shards that a cluster has from its first start, and false
    /// for the catalog and the shards that are created at run time.
    #[inline]
    #[must_use]
    pub const fn is_fixed(self) -> bool {
        self.0 < Self::CATALOG.0
    }
}

/// Names a *history* of a shard. A restore or a recovery may undo writes, and so begins a new history.
/// An id is derived from the wall clock and random bits, and 0 stands for any first history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HistoryId(pub u64);

/// Returns the time at which the history began.
pub fn began_unix_ms(history: HistoryId) -> u64 {
    history.0 >> 20
}

/// Returns the id of a history that begins at `unix_ms`. Ids rise by 2^20 per millisecond, which is
/// faster than any counter of writes, and fit an `i64`.
#[must_use]
pub fn new_history(unix_ms: u64, random: u64) -> HistoryId {
    HistoryId((unix_ms.clamp(1, (1 << 43) - 1) << 20) | (random % (1 << 20)))
}

/// Returns true for 0 and for the id of a shard, which first histories have in every cluster.
#[must_use]
pub fn is_unnamed(history: HistoryId) -> bool {
    u32::try_from(history.0).is_ok()
}

impl CoreId {
    /// Returns the core that hosts `shard` on a node with `cores` cores, in a cluster of `shards`
    /// fixed shards.
    ///
    /// Shards are assigned in ranges rather than by modulo. If two nodes have different core
    /// counts, each core then shares shards with only a few cores of the other node. A shard
    /// that is not [fixed](ShardId::is_fixed) goes wherever one of the fixed shards goes, so it
    /// needs no other connections. The catalog is on core 0. Without fixed shards, the others
    /// are spread as if there were many.
    ///
    /// ```
    /// use coracle_base::{CoreId, ShardId};
    /// assert_eq!(CoreId::hosting(ShardId(0), 16, 2), CoreId(0));
    /// assert_eq!(CoreId::hosting(ShardId(8), 16, 2), CoreId(1));
    /// ```
    #[must_use]
    #[inline]
    pub fn hosting(shard: ShardId, shards: u32, cores: u16) -> Self {
        let shards = positions(shards);
        let shard = match shard.0.checked_sub(ShardId::CATALOG.0) {
            // Multiples of the golden ratio spread any run of consecutive ids evenly.
            Some(nth) if shard.0 >= shards => {
                let fraction = u64::from(nth.wrapping_mul(0x9e37_79b9));
                ShardId(((fraction * u64::from(shards)) >> 32) as u32)
            }
            _ => shard,
        };
        assert!(shard.0 < shards, "shard {shard} of {shards}");
        assert!(cores > 0, "a node has at least one core");
        if cores == 1 {
            return Self(0);
        }
        let core = u64::from(shard.0) * u64::from(cores) / u64::from(shards);
        Self(u16::try_from(core).expect("less than the core count"))
    }
}

/// Returns the number of positions that a node divides among its cores, in a cluster of `shards`
/// fixed shards.
#[inline]
pub fn positions(shards: u32) -> u32 {
    if shards == 0 { crate::limits::POSITIONS_WITHOUT_FIXED_SHARDS } else { shards }
}
