//! Data for the live page: the current state, and rates and latencies over the last few minutes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use coracle_engine::core::{CoreMetrics, Histogram};
use serde_json::{Value, json};

use super::health;
use super::sample::{LATENCIES, Sample, led_by};
use crate::limits::{MONITOR_HISTORY, MONITOR_INTERVAL};
use crate::node::NodeHandle;

#[derive(Default)]
pub(super) struct History {
    last: Option<Sample>,
    points: VecDeque<(Instant, Value)>,
}

impl History {
    pub(super) fn push(&mut self, sample: Sample) {
        // Skip a sample that lacks a core, because its sums are not comparable with those of other
        // samples.
        if sample.answers.iter().any(Option::is_none) {
            return;
        }
        self.points.retain(|(taken, _)| sample.taken - *taken <= MONITOR_HISTORY);
        self.points.extend(self.last.as_ref().map(|last| (sample.taken, between(last, &sample))));
        self.last = Some(sample);
    }
}

fn between(before: &Sample, after: &Sample) -> Value {
    let rate = |counter: fn(&CoreMetrics) -> u64| {
        let sum = |sample: &Sample| sample.cores().map(counter).sum::<u64>();
        sum(after).saturating_sub(sum(before)) as f64 / (after.taken - before.taken).as_secs_f64()
    };
    let mut point = json!({
        "operations": [rate(|core| core.counters.proposals), rate(|core| core.counters.queries)],
        "written": [rate(|core| core.counters.wal_bytes)],
    });
    for (name, _, read) in LATENCIES {
        let sum = |sample: &Sample| sample.cores().map(read).sum::<Histogram>();
        let interval = sum(after).since(&sum(before));
        point[name] =
            json!([0.5, 0.99].map(|quantile| Some(interval.quantile(quantile)?.as_secs_f64())));
    }
    point
}

/// Measures the node for `time`, and returns an overview with that single point of history.
pub(crate) fn measure(node: &NodeHandle, time: Duration) -> Value {
    let mut history = History::default();
    history.push(Sample::take(node, false));
    std::thread::sleep(time);
    let sample = Sample::take(node, false);
    history.push(sample.clone());
    render(node, &sample, &history)
}

pub(super) fn render(node: &NodeHandle, sample: &Sample, history: &History) -> Value {
    // Send IDs as strings, because JavaScript would round large numbers.
    let members = sample.members.iter().map(|member| {
        let record = &member.record;
        json!({
            "id": record.id.to_string(),
            "address": format!("{}:{}", record.client_host, record.client_port),
            "up": member.up,
            "cores": member.cores,
        })
    });
    let cores = sample.cores().map(|core| {
        json!({
            "core": core.core.0,
            "leads": led_by(core, Some(sample.node)),
            "in_flight": core.proposals_in_flight,
            "log_memory_bytes": core.counters.log_memory_bytes,
            "disk_bytes": core.counters.disk_bytes,
            "disk_limit_bytes": core.disk_limit_bytes,
        })
    });
    let shards =
        sample.shards().map(|shard| json!([shard.shard.0, shard.leader.map(|id| id.to_string())]));
    let points =
        history.points.iter().map(|(taken, point)| json!([taken.elapsed().as_secs_f64(), point]));
    json!({
        "cluster": node.cluster_id(),
        "node": sample.node.to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "problems": health::problems(sample),
        "members": Value::from_iter(members),
        "cores": Value::from_iter(cores),
        "shards": Value::from_iter(shards),
        "interval_s": MONITOR_INTERVAL.as_secs(),
        "history": Value::from_iter(points),
    })
}
