//! Data for the live page: the current state, and rates and latencies over the last few minutes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use coracle_engine::core::{CoreMetrics, Histogram};
use coracle_engine::placement::Activity;
use serde_json::{Value, json};

use super::exchange::observe_cluster;
use super::sample::{LATENCIES, Sample, led_by};
use crate::health::{self, Health, NodeHealth, Observation, Problem, Report, Usage};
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

/// Measures the node for `time`, and returns an overview with that single point of history. It also
/// has the nodes' `reports`, which `coraclectl` combines with those that it gets elsewhere.
pub(crate) fn measure(node: &NodeHandle, time: Duration) -> Value {
    let (mut history, mut sample) = (History::default(), Sample::take(node, false));
    if !time.is_zero() {
        history.push(sample);
        std::thread::sleep(time);
        sample = Sample::take(node, false);
        history.push(sample.clone());
    }
    let observation = observe_cluster(node, &sample);
    let mut overview = render(node, &sample, &observation, &history);
    overview["reports"] = json!(Vec::from_iter(observation.reports.values().flatten()));
    overview
}

pub(super) fn render(
    node: &NodeHandle,
    sample: &Sample,
    observation: &Observation,
    history: &History,
) -> Value {
    let health = health::assess(observation);
    let problem = |problem: &Problem| {
        json!({
            "kind": problem.kind,
            "impact": problem.kind.impact(),
            "severity": problem.severity_for(sample.node.0),
            "text": problem.text,
            "advice": problem.advice,
        })
    };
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
        "problems": Value::from_iter(health.problems.iter().map(problem)),
        "health": cluster(&health, observation),
        "balancer": balancer(sample.balancer()),
        "members": Value::from_iter(members),
        "cores": Value::from_iter(cores),
        "shards": Value::from_iter(shards),
        "interval_s": MONITOR_INTERVAL.as_secs(),
        "history": Value::from_iter(points),
    })
}

/// Describes what the balancer is doing, unless it is off.
fn balancer(activity: Activity) -> Option<String> {
    let state = match activity {
        Activity { is_enabled: false, .. } => return None,
        Activity { coordinator: None, .. } => "is waiting for its next round".to_owned(),
        Activity { is_balanced: true, .. } => "has nothing to do".to_owned(),
        Activity { moves: 0, is_obstructed: true, .. } => {
            "is held back; coraclectl balancer shows why".to_owned()
        }
        Activity { moves: 0, .. } => "is evening out the nodes".to_owned(),
        Activity { moves: 1, .. } => "is moving 1 replica".to_owned(),
        Activity { moves, .. } => format!("is moving {moves} replicas"),
    };
    Some(format!("The balancer {state}."))
}

/// Returns the state of the whole cluster.
fn cluster(health: &Health, observation: &Observation) -> Value {
    let node = |node: &NodeHealth| {
        let report = observation.reports.get(&node.id).and_then(|report| report.as_ref().ok());
        // The fullest disk is the one that matters.
        let disk = |report: &Report| {
            let share = |it: &Usage| it.used_bytes.saturating_mul(1000) / it.limit_bytes.max(1);
            report.cores.iter().map(|core| core.disk).max_by_key(share)
        };
        let mut fields = json!(node);
        fields["id"] = json!(node.id.to_string());
        fields["page"] = json!(report.map(|report| &report.page));
        fields["version"] = json!(report.map(|report| &report.version));
        fields["memory"] = json!(report.map(|report| report.memory));
        fields["disk"] = json!(report.map(disk));
        fields
    };
    let shards =
        health.shards.iter().map(|it| json!([it.leader.map(|id| id.to_string()), it.state]));
    json!({
        "status": health.status,
        "summary": health.summary,
        "has_machine_versions": health.has_machine_versions(),
        "failures_tolerated": health.failures_tolerated,
        "nodes": Value::from_iter(health.nodes.iter().map(node)),
        "shards": Value::from_iter(shards),
    })
}
