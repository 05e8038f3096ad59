//! The calls of the quiet tenants, and a reader that follows them all.

use std::time::{Duration, Instant};

use coracle::{Client, Shard, Start};
use coracle_bench::frame::Fallible;
use coracle_bench::interrupt;
use coracle_bench::latency::latency_histogram;
use coracle_bench::nodes::call_all;
use coracle_bench::wait::answer;
use futures_channel::mpsc;
use futures_util::{FutureExt, StreamExt, stream};
use hdrhistogram::Histogram;

use super::node::{Command, Query, Tenant};

/// The calls in flight while all tenants are set up.
pub const CALLS_MAX: usize = 256;
/// The pause between two events for the reader. They arrive independently of each other.
const EVENT_PAUSE: Duration = Duration::from_millis(20);
/// The time after which an event counts as lost.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

pub fn small_write() -> Command {
    Command::Put { key: fastrand::u32(..16), text: "a short note".to_owned(), times: 1 }
}

/// The latencies of some calls, and the errors of those that failed.
pub struct Calls {
    pub latencies: Histogram<u64>,
    pub errors: Vec<String>,
}

/// Makes `rate` calls per second for `time`, each to a random tenant. Half of them are writes.
pub fn call(tenants: &[Shard<Tenant>], rate: u32, time: Duration) -> Fallible<Calls> {
    let (due, all_due) = mpsc::unbounded();
    let calls = all_due.map(|began: Instant| {
        let tenant = &tenants[fastrand::usize(..tenants.len())];
        let call = match fastrand::bool() {
            true => tenant.write(&small_write()).left_future(),
            false => tenant.read(&Query::Get(0)).right_future(),
        };
        call.map(move |result| (began.elapsed(), result))
    });
    let results: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(move || {
            let (began, pause) = (Instant::now(), Duration::from_secs(1) / rate);
            for at in (0..).map(|nth| began + pause * nth).take_while(|at| *at < began + time) {
                interrupt::sleep(at.saturating_duration_since(Instant::now())).ok()?;
                due.unbounded_send(at).ok()?;
            }
            Some(())
        });
        answer("call", calls.buffer_unordered(usize::MAX).collect().map(Ok::<_, String>))
    })?;
    let mut latencies = latency_histogram();
    results.iter().for_each(|(time, _)| latencies.saturating_record(time.as_nanos() as u64));
    let errors = results.into_iter().filter_map(|(_, it)| Some(it.err()?.to_string())).collect();
    Ok(Calls { latencies, errors })
}

/// Follows all `tenants` through `reader`, and writes to random ones for `time` once `settle` has returned.
/// Returns the times from a write until its event.
pub fn project(
    tenants: &[Shard<Tenant>],
    reader: &Client,
    time: Duration,
    settle: impl FnOnce() -> Fallible + Send,
) -> Fallible<Histogram<u64>> {
    let follow = async |tenant: &Shard<Tenant>| {
        reader.shard::<Tenant>(tenant.id()).await?.follow(Start::End).await
    };
    let follow = |tenant| follow(tenant).map(|it| it.map_err(|error| error.to_string()));
    let mut events = stream::select_all(call_all(CALLS_MAX, tenants.iter().map(follow))?);
    let (origin, mut latencies) = (Instant::now(), latency_histogram());
    let count = time.div_duration_f64(EVENT_PAUSE).ceil() as u64;
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            settle()?;
            let write = |_| {
                let text = origin.elapsed().as_nanos().to_string();
                let tenant = &tenants[fastrand::usize(..tenants.len())];
                let call = tenant.write(&Command::Put { key: 0, text, times: 1 });
                interrupt::sleep(EVENT_PAUSE).map(|()| call)
            };
            let calls = (0..count).map(write).collect::<Result<Vec<_>, _>>()?;
            calls.into_iter().try_for_each(|call| answer("write", call).map(drop))
        });
        while latencies.len() < count {
            let is_last_chance = writer.is_finished();
            match coracle_bench::wait::Deadline::after(EVENT_TIMEOUT).wait(events.next()).flatten()
            {
                Some(event) => {
                    let sent: u64 = event.map_err(|error| error.to_string())?.value.parse()?;
                    latencies.saturating_record(origin.elapsed().as_nanos() as u64 - sent);
                }
                None if is_last_chance || interrupt::is_requested() => break,
                None => {}
            }
        }
        writer.join().map_err(|_| "the writer has panicked")??;
        if latencies.len() < count { Err("an event has not arrived".into()) } else { Ok(latencies) }
    })
}
