//! Probes are counters of rare states, which let a test check that it has reached those states.
//!
//! `sometimes!(name)` increments a counter, and `sometimes!(name, condition)` does so only if the
//! condition holds. A probe costs one relaxed increment and is always compiled in. Every probe is
//! declared in the module `probe` of its crate: an undeclared probe does not compile, and the
//! simulator reports those that were never hit.

/// Counts a hit of a probe, optionally only if a condition holds.
#[expect(clippy::crate_in_macro_def, reason = "each crate has its own probes")]
#[macro_export]
macro_rules! sometimes {
    ($name:ident) => {
        crate::probe::$name::hit()
    };
    ($name:ident, $condition:expr) => {
        if $condition {
            crate::probe::$name::hit();
        }
    };
}

/// Like `sometimes!`, for a state that is common under load. All cores share the counter, so it counts
/// only with debug assertions, as in the simulator.
#[macro_export]
macro_rules! often {
    ($name:ident $(, $condition:expr)?) => {
        $crate::sometimes!($name, cfg!(debug_assertions) $(&& $condition)?)
    };
}

/// Declares a crate's probes: one module with a counter for each, and a `probes()` function that
/// lists them. A probe is listed under its identifier, unless `as "name"` gives another name.
#[macro_export]
macro_rules! declare_probes {
    ($($(#[doc = $what:literal])* $name:ident $(as $output:literal)?,)*) => {
        $(
            $(#[doc = $what])*
            pub(crate) mod $name {
                pub(super) static COUNT: std::sync::atomic::AtomicU64 =
                    std::sync::atomic::AtomicU64::new(0);

                /// Counts one hit.
                #[cold]
                pub(crate) fn hit() {
                    COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                }
            }
        )*

        /// Returns the name of every probe in this crate, with its hit count since the process
        /// started.
        pub fn probes() -> impl Iterator<Item = (&'static str, u64)> {
            let counts = [$(([$($output,)? stringify!($name)][0], &$name::COUNT),)*];
            let load = |count: &std::sync::atomic::AtomicU64| {
                count.load(std::sync::atomic::Ordering::Relaxed)
            };
            counts.into_iter().map(move |(name, count)| (name, load(count)))
        }
    };
}

declare_probes! {
    /// An append was rejected because too much data is waiting to become durable.
    append_refused_backlog,
    /// An append was rejected because the disk has no room for another segment.
    append_refused_no_space,
    /// A batch came within one block of the largest size.
    batch_of_max_size,
    /// A write completed before an older one.
    completed_out_of_order,
    /// A write completed after the log had failed.
    completed_after_failure,
    /// The driver was dropped before the log was closed.
    driver_dropped,
    /// A batch waits for the file of its segment.
    segment_not_ready,
    /// A trimmed segment did not have the current segment size.
    segment_of_other_size,
    /// The budget had no room for another segment.
    budget_used_up,
    /// A spare segment was removed because the log was over its disk budget.
    spare_over_budget,
    segment_replaced_beyond_budget,
    /// A spare segment was removed through `Wal::give_back_spares`.
    spare_given_back,
    /// A segment was created beyond the disk budget to hold the empty batch that records a trim.
    budget_exceeded_for_mark,
    /// A batch without records was written ahead of batches that were waiting for their segment.
    mark_before_waiting_batches,
    /// The summary of a sealed segment could not be written.
    summary_failed,
    /// A summary was dropped because it was too long or too many were waiting.
    summary_dropped,
    /// Filling a segment was abandoned because the log is stopping.
    fill_stopped,
    recovery_unreadable_block,
    /// A segment's header did not read back as it was written.
    header_written_elsewhere,
    /// A batch without records did not fit in the current segment and went to the next one.
    mark_in_next_segment,
    /// A write was short, and the rest was resubmitted.
    short_write,
    /// A write wrote less than a block.
    short_write_in_vain,
    /// A write returned "try again".
    write_resubmitted,
    /// A read was short.
    short_read,
    /// A read returned "try again".
    read_resubmitted,
    /// A log reader continued in the next segment.
    read_next_segment,
    /// A batch that a reader returned spanned several buffers.
    read_batch_joined,
    /// A segment was trimmed while a reader was reading it.
    read_trimmed_under_reader,
    /// A reader reached a segment that recovery could not read.
    read_lost_segment,
    /// A reader found a batch that did not link to the previous one.
    read_unlinked_batch,
    /// An operation waited for a transient error to clear.
    waited_for_disk,
    /// Removing a segment failed temporarily.
    removal_postponed,
    /// A write was rejected for lack of space and resubmitted.
    refused_write_repeated,
    /// At startup, the disk only had room for a small segment.
    start_in_small_segment,
    /// Recovery found that the newest segments were missing.
    recovery_newest_missing,
    /// A torn tail was truncated.
    recovery_torn_tail,
    /// A hole was followed by intact batches that were never acknowledged.
    recovery_hole_in_tail,
    recovery_damage_bounded,
    /// Recovery ignored a stale batch from before its segment file was reused.
    recovery_stale_batch,
    /// A batch was found half written.
    recovery_broken_batch,
    /// A batch did not link to the previous one.
    recovery_unlinked_batch,
    /// Recovery moved to the next segment at the point where an earlier restart had truncated the
    /// log.
    recovery_next_start,
    /// The caller rejected a segment summary, so recovery read the records.
    recovery_summary_refused,
    /// A summary was damaged or did not match the segment's batches.
    recovery_summary_unfit,
    /// A segment had no readable header.
    recovery_unreadable_header,
    /// A partially created segment was removed.
    recovery_fill_removed,
    /// Recovery removed a spare file that did not have the configured segment size.
    recovery_spare_removed,
    /// A segment without recovered records was kept as a spare file for reuse.
    recovery_segment_discarded,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_count_and_have_names_of_their_own() {
        let count = |wanted| probes().find(|(name, _)| *name == wanted).map(|(_, count)| count);
        let before = count("mark_in_next_segment").unwrap_or(u64::MAX);
        sometimes!(mark_in_next_segment);
        sometimes!(mark_in_next_segment, before == u64::MAX);
        assert!(count("mark_in_next_segment") > Some(before));
        let mut names: Vec<_> = probes().map(|(name, _)| name).collect();
        let all = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all);
    }
}
