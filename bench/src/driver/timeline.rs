//! Reports a load second by second: as progress lines, in a table and in the charts.

use std::ops::RangeInclusive;

use serde::Serialize;

use super::stats::Stats;
use crate::page;
use crate::report::{Table, grouped, micros};

/// The requests that ended in one second. The latencies are absent if there were none.
#[derive(Clone, Debug, Serialize)]
pub struct Second {
    /// The number of the second, starting at 1 after the warm-up.
    pub second: u64,
    pub ok: u64,
    /// The reads among the successful requests.
    pub reads: u64,
    pub failed: u64,
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
    pub max_us: Option<f64>,
    /// Absent, as is `read_latency`, unless the second has both writes and reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    write_latency: Option<Percentiles>,
    #[serde(skip_serializing_if = "Option::is_none")]
    read_latency: Option<Percentiles>,
    /// Age of the oldest request that had no outcome at the end of the second.
    pub waiting_us: f64,
    /// The faults that were injected at the end of the second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
struct Percentiles {
    p50_us: f64,
    p99_us: f64,
}

impl Second {
    pub fn new(second: u64, stats: &Stats, fault: Option<String>) -> Self {
        let (&Stats { ok, reads, failed, .. }, all) = (stats, stats.latencies.all());
        let us = |share| (!all.is_empty()).then(|| all.value_at_quantile(share) as f64 / 1e3);
        let [p50_us, p99_us, max_us] = [0.5, 0.99, 1.0].map(us);
        let kinds = stats.latencies.by_kind.each_ref();
        let is_mixed = kinds.iter().all(|latencies| !latencies.is_empty());
        let [write_latency, read_latency] = kinds.map(|latencies| {
            let us = |share| latencies.value_at_quantile(share) as f64 / 1e3;
            is_mixed.then(|| Percentiles { p50_us: us(0.5), p99_us: us(0.99) })
        });
        let waiting_us = stats.waiting.as_secs_f64() * 1e6;
        Self {
            second,
            ok,
            reads,
            failed,
            p50_us,
            p99_us,
            max_us,
            write_latency,
            read_latency,
            waiting_us,
            fault,
        }
    }

    fn latencies(&self) -> [String; 3] {
        [self.p50_us, self.p99_us, self.max_us].map(|us| us.map_or("-".to_owned(), micros))
    }

    fn notes(&self) -> String {
        let failed = (self.failed > 0).then(|| format!("{} failed", grouped(self.failed)));
        let is_stalled = self.waiting_us > self.max_us.unwrap_or(0.0);
        let waiting = is_stalled.then(|| format!("waiting for {}", micros(self.waiting_us)));
        let fault = self.fault.as_ref().map(|fault| format!("then {fault}"));
        Vec::from_iter([failed, waiting, fault].into_iter().flatten()).join(", ")
    }

    /// Returns the progress line.
    pub fn line(&self) -> String {
        let (ok, [p50, p99, max], notes) = (grouped(self.ok), self.latencies(), self.notes());
        let line = format!("{ok:>9}/s  p50 {p50:>9}  p99 {p99:>9}  max {max:>9}  {notes}");
        line.trim_end().to_owned()
    }
}

/// Returns the first second with a p99 within `bound_us` after the worst of those that a fault has
/// `affected`. If even the worst is within the bound, returns the first of them.
pub fn within_bound_from(
    seconds: &[Second],
    affected: RangeInclusive<u64>,
    bound_us: f64,
) -> Option<u64> {
    let p99 = |it: &Second| match it.p99_us {
        Some(us) if it.failed == 0 => us,
        None if it.waiting_us <= bound_us => 0.0,
        _ => f64::INFINITY,
    };
    let candidates = seconds.iter().filter(|it| affected.contains(&it.second));
    let worst = candidates.max_by(|a, b| p99(a).total_cmp(&p99(b)))?;
    let from = if p99(worst) <= bound_us { *affected.start() } else { worst.second };
    seconds.iter().find(|it| it.second >= from && p99(it) <= bound_us).map(|it| it.second)
}

/// Returns `seconds` as a table.
pub fn table<'a>(seconds: impl Iterator<Item = &'a Second>) -> Table {
    let heads = ["second", "writes", "reads", "p50", "p99", "max", ""];
    let mut table = Table::new("timeline around the faults", &heads);
    for it in seconds {
        let counts = [it.second, it.ok - it.reads, it.reads].map(grouped);
        table.row(counts.into_iter().chain(it.latencies()).chain([it.notes()]));
    }
    table
}

/// Adds `seconds` to the charts, after the `earlier` seconds of other loads.
pub fn plot(seconds: &[Second], earlier: u64) {
    let has_failures = seconds.iter().any(|it| it.failed > 0);
    let is_mixed = seconds.iter().any(|it| (1..it.ok).contains(&it.reads));
    for it in seconds {
        let second = earlier + it.second;
        page::rate("answered", second, it.ok);
        if is_mixed {
            page::rate("reads", second, it.reads);
        }
        if has_failures {
            page::rate("failed", second, it.failed);
        }
        // A request that is still waiting will take at least as long as it has waited.
        let worst = Some(it.max_us.unwrap_or(0.0).max(it.waiting_us)).filter(|&us| us > 0.0);
        for (curve, us) in [("p50", it.p50_us), ("p99", it.p99_us), ("worst", worst)] {
            us.into_iter().for_each(|us| page::latency(curve, second, us));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p99_is_back_within_the_bound_after_the_worst_second() {
        for (p99s, expected) in [
            ([9.0, 1.0, 1.0, 2.0], Some(2)),
            ([1.0, 1.0, 9.0, 1.0], Some(4)),
            ([1.0, 9.0, 1.0, 6.0], Some(3)),
            ([1.0, 9.0, 7.0, 6.0], None),
        ] {
            let second = |(number, us)| Second {
                p99_us: Some(us),
                ..Second::new(number, &Stats::default(), None)
            };
            let seconds = Vec::from_iter((1..).zip(p99s).map(second));
            assert_eq!(within_bound_from(&seconds, 2..=u64::MAX, 5.0), expected, "{p99s:?}");
        }
    }
}
