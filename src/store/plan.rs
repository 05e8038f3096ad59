//! [`Plan`]: decides which compactions a tree needs. [`levels`](super::levels) carries them out.

use super::limits::{
    CACHED_RUN_SPEEDUP, EARLY_MERGE_RATIO_MAX, JOINED_TABLES_MAX, LEVEL_0_TABLES,
    LEVEL_0_TABLES_WHILE_LOADING, LOADING_TREE_TABLES_MIN,
};

/// The size of the tables that `PullDown` writes, which cannot be set.
const PULLED_TABLE_BYTES: u64 = 64_000_000;

/// The sizes and the recent use of a tree.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Plan {
    /// The usual size of a table.
    pub table_bytes: u64,
    /// The usual size of a generation.
    pub generation_bytes: u64,
    pub tree_bytes: u64,
    pub level_0_bytes: u64,
    /// The same without the oldest run.
    pub newer_level_0_bytes: u64,
    pub level_0_tables: usize,
    pub level_0_runs: usize,
    pub level_1_bytes: u64,
    /// See [`Reads::cost`](super::reads::Reads::cost).
    pub read_cost: u64,
    pub has_reads: bool,
    pub has_few_writes: bool,
    /// Whether the disk has room for far larger compactions than the tree reserves.
    pub has_ample_room: bool,
    /// Whether the tables of another replica are arriving, for which the top levels have to make way.
    pub receives_shards: bool,
}

impl Plan {
    /// Returns the number of tables in each of the levels 0 and 1 at which it is compacted.
    pub fn top_tables(&self) -> u8 {
        if self.is_loading() { LEVEL_0_TABLES_WHILE_LOADING } else { LEVEL_0_TABLES }
    }

    /// Returns true if fewer and larger compactions save the writers more than they cost the reads.
    pub fn is_loading(&self) -> bool {
        // Only borrowed memory makes level 0 this large before it is due.
        let is_oversized = self.level_0_bytes > self.generation_bytes * JOINED_TABLES_MAX
            && self.level_0_tables < LEVEL_0_TABLES_WHILE_LOADING.into();
        let delays_reads = is_oversized && self.has_reads;
        !self.has_few_writes
            && !delays_reads
            && self.read_cost < self.level_0_bytes + self.level_1_bytes
            && self.tree_bytes >= LOADING_TREE_TABLES_MIN * self.table_bytes
            && self.has_ample_room
            && !self.receives_shards
    }

    /// Returns true if the write buffers may use the memory that the caches leave. Larger runs rewrite
    /// level 1 less often.
    pub fn lends_memory(&self) -> bool {
        self.is_loading() && !self.has_reads
    }

    /// Returns true if merging the runs of level 0 would have paid for itself in the recent reads, and
    /// writers can spare the time.
    pub fn do_reads_need_merge(&self) -> bool {
        let is_cached = self.newer_level_0_bytes < self.table_bytes / 4;
        let cost = self.level_0_bytes * if is_cached { CACHED_RUN_SPEEDUP } else { 1 };
        self.level_0_runs > 1 && self.read_cost >= cost.max(self.table_bytes) && self.has_few_writes
    }

    /// Returns true if reads need level 0 merged, and it is so large that it would soon join level 1 anyway.
    pub fn empties_level_0_early(&self) -> bool {
        let Self { level_0_bytes: level_0, level_1_bytes: level_1, table_bytes: table, .. } = *self;
        level_1 <= EARLY_MERGE_RATIO_MAX * level_0
            && level_0 + level_1 <= 2 * table * u64::from(LEVEL_0_TABLES)
            && level_0 > table
            // Much larger tables than usual could be neither moved down nor evacuated.
            && (level_0 + level_1).min(PULLED_TABLE_BYTES) <= 4 * table
            && self.do_reads_need_merge()
    }

    /// Returns true if the runs of level 0 should become one, which stays there.
    pub fn joins_level_0(&self) -> bool {
        let Self { level_0_bytes: level_0, level_1_bytes: level_1, table_bytes: table, .. } = *self;
        // A few small flushes are not worth rewriting level 1.
        let is_small = self.is_level_0_due() && level_0 <= table && level_1 > 2 * table;
        let is_brief = level_0 <= table * JOINED_TABLES_MAX;
        // After a burst of writes, this disturbs the reads far less than rewriting level 1.
        let is_left_over = self.is_mostly_read()
            && self.level_0_runs >= LEVEL_0_TABLES.into()
            && self.newer_level_0_bytes > table;
        is_small || is_brief && (is_left_over || self.do_reads_need_merge())
    }

    /// Returns true if other steps should wait. They only make room for later flushes, and would take
    /// the disk and the caches from reads.
    pub fn defers_steps(&self) -> bool {
        self.is_mostly_read() && !self.is_level_0_due()
    }

    pub fn is_mostly_read(&self) -> bool {
        self.has_reads && self.has_few_writes
    }

    fn is_level_0_due(&self) -> bool {
        self.level_0_tables >= self.top_tables().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: u64 = 32 << 20;

    /// Returns a large tree that is only written.
    fn loading(runs: usize) -> Plan {
        Plan {
            table_bytes: TABLE,
            generation_bytes: TABLE,
            tree_bytes: 200 * TABLE,
            level_0_bytes: runs as u64 * TABLE,
            newer_level_0_bytes: (runs as u64 - 1) * TABLE,
            level_0_tables: runs,
            level_0_runs: runs,
            level_1_bytes: 10 * TABLE,
            has_ample_room: true,
            ..Plan::default()
        }
    }

    #[test]
    fn level_0_grows_further_only_while_a_large_tree_is_loaded_on_a_roomy_disk() {
        let plan = loading(LEVEL_0_TABLES.into());
        assert!(!plan.is_level_0_due());
        assert!(!Plan { has_reads: true, read_cost: 19 * TABLE, ..plan }.is_level_0_due());
        for due in [
            loading(LEVEL_0_TABLES_WHILE_LOADING.into()),
            Plan { has_few_writes: true, ..plan },
            Plan { read_cost: 20 * TABLE, ..plan },
            Plan { receives_shards: true, ..plan },
            Plan { has_ample_room: false, ..plan },
            Plan { tree_bytes: 20 * TABLE, ..plan },
        ] {
            assert!(due.is_level_0_due(), "{due:?}");
        }
    }

    #[test]
    fn reads_do_not_have_to_live_with_the_large_runs_of_a_load() {
        let large = |runs| Plan { level_0_tables: runs, level_0_runs: runs, ..loading(2 * runs) };
        assert!(large(12).lends_memory() && !large(12).is_level_0_due());
        assert!(Plan { has_reads: true, ..large(12) }.is_level_0_due());
        let read = Plan { has_reads: true, ..large(9) };
        assert!(Plan { has_few_writes: true, read_cost: 18 * TABLE, ..read }.joins_level_0());
    }

    #[test]
    fn reads_defer_steps_until_writers_need_them() {
        let read = |runs| Plan { has_reads: true, has_few_writes: true, ..loading(runs) };
        assert!(read(3).defers_steps() && !read(3).joins_level_0());
        assert!(read(12).joins_level_0() && !read(20).joins_level_0());
        assert!(!read(LEVEL_0_TABLES.into()).defers_steps());
        assert!(!Plan { has_few_writes: false, ..read(3) }.defers_steps());
        assert!(!Plan { has_reads: false, ..read(3) }.defers_steps());
    }

    #[test]
    fn a_trickle_of_writes_does_not_keep_rewriting_a_large_run() {
        let plan = Plan {
            level_0_bytes: 2 * TABLE,
            newer_level_0_bytes: 100_000,
            has_reads: true,
            has_few_writes: true,
            ..loading(LEVEL_0_TABLES.into())
        };
        assert!(!plan.joins_level_0() && !plan.defers_steps());
    }

    #[test]
    fn reads_merge_level_0_once_they_have_paid_for_it_and_spare_a_large_level_1() {
        let merges = |plan: Plan| (plan.empties_level_0_early(), plan.joins_level_0());
        let paid = Plan { has_few_writes: true, read_cost: 3 * TABLE, ..loading(3) };
        assert_eq!(merges(paid), (true, true));
        assert_eq!(merges(Plan { level_1_bytes: 18 * TABLE, ..paid }), (false, true));
        assert_eq!(merges(Plan { read_cost: 2 * TABLE, ..paid }), (false, false));
        assert_eq!(merges(Plan { has_few_writes: false, ..paid }), (false, false));
    }
}
