//! A timeline of the requests, commits, flushes and applies of a core, recorded on demand.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use coracle_base::ShardId;

use crate::limits::TRACE_SPANS_MAX;

/// One unit of work, timed by its core's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// `commit`, `query`, `flush`, `apply`, or the name that a service gives to a request.
    pub name: &'static str,
    /// The shard of a `commit`, of a `query`, and of an `apply` on disk. `None` for other spans.
    pub shard: Option<ShardId>,
    /// The start time.
    pub began: Duration,
    /// The end time.
    pub ended: Duration,
}

/// A finished recording.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    /// The first [`TRACE_SPANS_MAX`] spans.
    pub spans: Vec<Span>,
    /// The number of spans dropped after the limit was reached.
    pub dropped: u64,
    /// The clock of the core when the recording ended.
    pub ended: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Tracer {
    /// Minimum duration of recorded spans, or `None` if not recording.
    shortest: Cell<Option<Duration>>,
    trace: RefCell<Trace>,
}

impl Tracer {
    #[inline]
    pub(crate) fn record(
        &self,
        name: &'static str,
        shard: Option<ShardId>,
        began: Duration,
        ended: Duration,
    ) {
        if self.shortest.get().is_some_and(|shortest| ended.saturating_sub(began) >= shortest) {
            let mut trace = self.trace.borrow_mut();
            match trace.spans.len() < TRACE_SPANS_MAX {
                true => trace.spans.push(Span { name, shard, began, ended }),
                false => trace.dropped += 1,
            }
        }
    }

    /// Ends the current recording, and starts a new one if `shortest` is given.
    pub(crate) fn restart(&self, shortest: Option<Duration>, now: Duration) -> Trace {
        self.shortest.set(shortest);
        Trace { ended: now, ..self.trace.take() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_spans_of_a_recording_are_kept_up_to_the_limit() {
        let (tracer, ms) = (Tracer::default(), Duration::from_millis);
        tracer.record("before", None, ms(0), ms(9));
        assert!(tracer.restart(Some(ms(2)), ms(10)).spans.is_empty());
        tracer.record("short", None, ms(10), ms(11));
        (0..TRACE_SPANS_MAX + 3).for_each(|_| tracer.record("long", None, ms(10), ms(12)));
        let trace = tracer.restart(None, ms(20));
        assert_eq!(
            (trace.spans[0].name, trace.spans.len(), trace.dropped),
            ("long", TRACE_SPANS_MAX, 3)
        );
    }
}
