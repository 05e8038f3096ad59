//! Records a timeline of all cores of a node.

use std::time::{Duration, Instant, SystemTime};

use super::answer::{Administered, not_yet, within};
use super::limits::{TRACE_SPANS_MAX, WAIT_DEFAULT};
use super::protocol::{Answer, Failure, SpanInfo};

impl Administered {
    pub(super) fn trace(&self, time: Duration, shortest: Duration) -> Result<Answer, Failure> {
        let _alone =
            self.tracing.try_lock().map_err(|_| not_yet("another trace is being recorded"))?;
        let cores = self.handle.cores();
        let restart = |core: usize, shortest| {
            within(Instant::now() + WAIT_DEFAULT, cores[core].trace(shortest))?
                .ok_or_else(|| not_yet("a core is overloaded or has stopped"))
        };
        let begun = (0..cores.len()).try_for_each(|core| restart(core, Some(shortest)).map(drop));
        if begun.is_ok() {
            std::thread::sleep(time);
        }
        let traces =
            Vec::from_iter((0..cores.len()).map(|core| (restart(core, None), SystemTime::now())));
        begun?;
        let (mut spans, mut dropped, share) = (Vec::new(), 0, TRACE_SPANS_MAX / cores.len());
        for (core, (trace, ended)) in (0..).zip(traces) {
            let trace = trace?;
            let origin = ended
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default()
                .saturating_sub(trace.ended);
            dropped += trace.dropped + trace.spans.len().saturating_sub(share) as u64;
            spans.extend(trace.spans.iter().take(share).map(|span| SpanInfo {
                name: span.name.to_owned(),
                core,
                shard: span.shard.map(|shard| shard.0),
                unix_us: (origin + span.began).as_micros() as u64,
                us: span.ended.saturating_sub(span.began).as_micros() as u64,
            }));
        }
        Ok(Answer::Trace { spans, dropped })
    }
}
