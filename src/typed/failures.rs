//! [`Failures`]: counts and logs the commands of a typed machine that fail unseen, or by a fault of the program.

use coracle_base::{LogIndex, ShardId};
use coracle_codec::format::Failure;
use coracle_shard::Gauges;
use coracle_shard::machine::versions::scope::{self, Source};
use coracle_shard::services::effects;
use serde::Serialize;

use crate::limits::LOGGED_ERROR_BYTES_MAX;

/// The numbers since the node started. Each is logged whenever it doubles.
#[derive(Default)]
pub(super) struct Failures {
    /// The commands of timers and of producers that have returned an error.
    refused_timers: u32,
    refused_of_producers: u32,
    /// The commands that have panicked, or met data that the program cannot read or store.
    faults: u32,
}

impl Failures {
    /// Tells the operator of the machine's `error` if no caller receives it.
    #[cold]
    pub(super) fn note_refusal(&mut self, shard: ShardId, index: LogIndex, error: &impl Serialize) {
        let (count, what) = match scope::source() {
            Source::Timer if !effects::is_outbox_busy() => (&mut self.refused_timers, "timer"),
            Source::Producer(_) => (&mut self.refused_of_producers, "producer"),
            _ => return,
        };
        *count = count.saturating_add(1);
        if count.is_power_of_two() {
            let error = serde_json::to_string(error).unwrap_or_else(|_| "(not JSON)".into());
            coracle_wal::log_warn!(
                %shard, %index, failed = *count, error = %shortened(&error),
                "the command of a {what} failed; its effects are undone, and it is not repeated"
            );
        }
    }

    /// Reports a command that has no result. Without a `failure`, it has met data that is unreadable.
    pub(super) fn note_failure(
        &mut self,
        shard: ShardId,
        index: LogIndex,
        failure: Option<Failure>,
        reason: &str,
    ) {
        let reason = shortened(reason);
        match failure {
            // The leader's replica reports a lack of room.
            Some(Failure::NoMemory | Failure::NoSpace) => return,
            _ if scope::is_timer() => {
                scope::report_limit(format!("a timer fails, and is tried again later: {reason}"));
            }
            None => scope::report_limit(reason.to_owned()),
            Some(Failure::Fault) => {}
        }
        self.faults = self.faults.saturating_add(1);
        if self.faults.is_power_of_two() {
            coracle_wal::log_warn!(
                %shard, %index, failed = self.faults,
                "a command has failed, and has changed nothing: {reason}"
            );
        }
    }

    pub(super) fn add_to(&self, gauges: &mut Gauges) {
        for (name, count) in [
            ("coracle_failed_timers", self.refused_timers),
            ("coracle_refused_producer_commands", self.refused_of_producers),
            ("coracle_failed_commands", self.faults),
        ] {
            if count > 0 {
                gauges.add(name, count.into());
            }
        }
    }
}

/// Cuts a text of the application, which may quote its input.
pub(super) fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(LOGGED_ERROR_BYTES_MAX)]
}
