//! Leader hooks: periodic or scheduled work that a state machine runs on one replica.
//!
//! Work such as expiring old data, firing timers or advancing a clock must be started by one
//! replica, or it would run once per replica. If a state machine has a [`LeaderHook`], its core
//! calls the hook at the requested times while the replica is leader. The payloads that the hook
//! returns become ordinary proposals, and every replica receives them in
//! [`apply`](crate::machine::contract::StateMachine::apply).
//!
//! # Guarantees
//! - The hook is called **only on a replica that considers itself leader** and **has applied all
//!   entries of earlier terms**. Every proposal of an earlier leader is either visible or will
//!   never be applied.
//! - With [`HookTimes::every`], each leader is called at most once per interval. The first call is
//!   immediate, so a task with a long interval runs even if leaders change more often than that.
//! - The hook is not called again until the payloads of its last call are applied or lost. It
//!   therefore never sees a state that lacks its own proposals.
//! - Returned payloads are **ordinary proposals**: each is committed at most once, and is refused
//!   if the replica is no longer leader. Around a leader change, two nodes may call their hooks at
//!   the same time, but the old leader's call has no effect.
//!
//! # Limitations
//! - **Calls are not exactly-once.** A leader may fail between the call and the commit, and its
//!   successor's hook is then called again. Work that must happen once has to be deduplicated when
//!   it is applied, as [`timers`](crate::machine::layers::timers) do.
//! - **Calls may be late.** They happen on the core's ticks, twice per heartbeat interval, with a
//!   bounded number per tick. After a refusal (overload or a full disk), the next call waits for
//!   `HOOK_RETRY_PAUSE`. There are no calls during a leadership
//!   transfer, a snapshot restore or shutdown.
//! - **Hooks cannot change the state.** A hook gets `&self`, because a change would not reach the
//!   other replicas.
//!
//! # Cost
//! Without a hook, a shard pays for one check of an empty field in each turn that has work for it.
//! With a hook, [`LeaderHook::times`] is called after each turn that touched the leader. Nothing
//! else happens until the requested time. A quiescent shard wakes only if the call returns a
//! payload.
//!
//! # Example
//! ```
//! use std::time::Duration;
//!
//! use bytes::{Bytes, BytesMut};
//! # mod coracle { pub use coracle_shard::{Apply, StateMachine, machine::hook}; }
//! use coracle::hook::{HookCall, HookTimes, LeaderHook};
//! use coracle::{Apply, StateMachine};
//!
//! /// Every minute it forgets half of what it has counted.
//! struct Fading(u64);
//!
//! impl StateMachine for Fading {
//!     fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
//!         match &entry.payload[..] {
//!             b"fade" => self.0 /= 2,
//!             _ => self.0 += 1,
//!         }
//!     }
//!     fn query(&self, _: &Bytes, reply: &mut BytesMut) {
//!         reply.extend_from_slice(&self.0.to_be_bytes());
//!     }
//!     fn hook(&self) -> Option<&dyn LeaderHook> {
//!         Some(self)
//!     }
//! }
//!
//! impl LeaderHook for Fading {
//!     fn times(&self) -> HookTimes {
//!         // No wake-up is needed while there is nothing to forget.
//!         if self.0 == 0 { HookTimes::NEVER } else { HookTimes::every(Duration::from_secs(60)) }
//!     }
//!     fn call(&self, _: HookCall) -> Vec<Bytes> {
//!         vec![Bytes::from_static(b"fade")]
//!     }
//! }
//! # assert_eq!(Fading(0).times(), HookTimes::NEVER);
//! ```

use std::time::Duration;

use bytes::Bytes;
use coracle_base::{ShardId, Term};

/// The schedule of a hook. The hook is called at whichever time comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HookTimes {
    /// The interval between calls, on the monotonic clock. The effective minimum is one tick of the
    /// core.
    pub every: Option<Duration>,
    /// A time on the leader's wall clock, in milliseconds since the Unix epoch, from which the hook
    /// is due.
    ///
    /// After applying the result of the call, the state machine must return another time or `None`.
    /// A time in the past causes a call on every tick.
    pub at_unix_ms: Option<u64>,
}

impl HookTimes {
    /// A schedule that never calls the hook.
    pub const NEVER: Self = Self { every: None, at_unix_ms: None };

    /// Creates a schedule with a fixed interval.
    #[must_use]
    pub fn every(interval: Duration) -> Self {
        Self { every: Some(interval), ..Self::NEVER }
    }

    /// Returns the schedule of an optional hook. Intended for state machines that wrap another.
    #[must_use]
    pub fn of(hook: Option<&dyn LeaderHook>) -> Self {
        hook.map_or(Self::NEVER, LeaderHook::times)
    }

    /// Adds a wall-clock time to the schedule, keeping the earlier one if it already has a time.
    #[must_use]
    pub fn or_at(self, unix_ms: Option<u64>) -> Self {
        let at_unix_ms = match (self.at_unix_ms, unix_ms) {
            (Some(one), Some(other)) => Some(one.min(other)),
            (one, other) => one.or(other),
        };
        Self { at_unix_ms, ..self }
    }
}

/// The arguments of a hook call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HookCall {
    /// The shard.
    pub shard: ShardId,
    /// The term in which this replica is leader.
    pub term: Term,
    /// The leader's wall clock, in milliseconds since the Unix epoch. It may jump, and differs
    /// between nodes.
    pub unix_ms: u64,
    /// Whether the interval of [`HookTimes::every`] has elapsed. If so, the next interval starts
    /// now.
    pub interval: bool,
}

impl HookCall {
    /// Returns true if a hook with this schedule is due.
    #[must_use]
    pub fn is_for(&self, times: HookTimes) -> bool {
        (self.interval && times.every.is_some())
            || times.at_unix_ms.is_some_and(|at| at <= self.unix_ms)
    }

    /// Forwards the call to `hook` if it is due.
    ///
    /// Intended for wrapping state machines that have no interval of their own. The wrapper must
    /// treat the returned payloads like any other payload for the inner machine.
    #[must_use]
    pub fn pass(self, hook: Option<&dyn LeaderHook>) -> Vec<Bytes> {
        let meant = hook.filter(|hook| self.is_for(hook.times()));
        meant.map_or_else(Vec::new, |hook| hook.call(self))
    }
}

/// Scheduled work that a state machine runs on the leader. See the [module documentation](self).
pub trait LeaderHook {
    /// Returns the schedule of the next call. This is called often, so it must be cheap, and it
    /// must depend only on the state.
    fn times(&self) -> HookTimes;

    /// Runs the hook at a scheduled time, and returns the payloads to propose, in order.
    ///
    /// Payloads beyond `HOOK_PROPOSALS_MAX`, or larger than
    /// the proposal size limit, are dropped. Like all code on a core's thread, this must not block
    /// or run for long.
    fn call(&self, call: HookCall) -> Vec<Bytes>;
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Named(HookTimes);

    impl LeaderHook for Named {
        fn times(&self) -> HookTimes {
            self.0
        }
        fn call(&self, _: HookCall) -> Vec<Bytes> {
            vec![Bytes::from_static(b"called")]
        }
    }

    #[test]
    fn a_call_is_handed_on_to_those_who_are_due() {
        let call =
            |unix_ms, interval| HookCall { shard: ShardId(0), term: Term(1), unix_ms, interval };
        let due = |times, call: HookCall| !call.pass(Some(&Named(times))).is_empty();
        let every = HookTimes::every(Duration::from_secs(1));
        assert!(due(every, call(0, true)));
        assert!(!due(every, call(u64::MAX, false)));
        let both = every.or_at(Some(70)).or_at(Some(90)).or_at(None);
        assert_eq!(both.at_unix_ms, Some(70));
        assert!(!due(both, call(69, false)) && due(both, call(70, false)));
        assert!(!due(HookTimes::NEVER, call(u64::MAX, true)));
        assert!(call(u64::MAX, true).pass(None).is_empty());
        assert_eq!(HookTimes::of(None), HookTimes::NEVER);
    }
}
