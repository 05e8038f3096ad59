//! Calls state machine hooks on the shards led here. See `replica/hook.rs` for the schedule.

use std::time::Duration;

use crate::core::Core;
use crate::env::Env;
use crate::limits::HOOKS_PER_TICK_MAX;

impl<E: Env> Core<E> {
    /// Calls the hooks that are due. Called on each tick.
    pub(crate) fn call_hooks(&mut self, now: Duration) {
        if self.hooks.is_empty() || self.commands.stop.is_cancelled() {
            return;
        }
        let unix_ms = self.env.unix_ms();
        for at in self.hooks.due(now, unix_ms, HOOKS_PER_TICK_MAX) {
            let asleep = self.shards[at].raft.is_asleep();
            // Update the replica's clock, which may end its leadership.
            self.touch(at);
            if self.shards[at].call_hook(now, unix_ms) {
                sometimes!(hook_called_asleep, asleep);
                self.counters.hook_calls += 1;
            }
        }
    }

    /// Reschedules the hook of a touched shard.
    pub(crate) fn account_hook(&mut self, at: usize, now: Duration) {
        if let Some((before, due)) = self.shards[at].note_hook_due(now) {
            self.hooks.replace(at, before, due);
            self.touch_stopped(at);
        }
    }
}
