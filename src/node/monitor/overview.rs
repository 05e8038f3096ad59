//! Data for the live page: the current state, and rates and latencies over the last few minutes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use coracle_engine::core::{CoreMetrics, Histogram};
use coracle_engine::placement::Activity;
use coracle_health as health;
use coracle_health::{
    Assessment, NameMap, Names, NodeHealth, Observation, Problem, Report, Top, Usage,
};
use coracle_io::wait::wait_until;
use serde_json::{Value, json};

use super::exchange::observe_within;
use super::sample::{LATENCIES, Sample, led_by};
use crate::limits::{
    HEALTH_REPORT_TIMEOUT, MONITOR_CREATED_SHARDS_MAX, MONITOR_HISTORY, MONITOR_INTERVAL,
    MONITOR_NAMES_TIMEOUT, MONITOR_TOP_SHARDS,
};
use crate::node::NodeHandle;

/// The replicas that an overview lists.
#[derive(Clone, Copy)]
pub(crate) enum Detail {
    /// The replicas of the fixed shards, and a limited number of others.
    Summary,
    Full,
}

#[derive(Default)]
pub(super) struct RecentSamples {
    last: Option<Sample>,
    points: VecDeque<(Instant, Value)>,
}

impl RecentSamples {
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

    pub(super) fn to_json(&self) -> Value {
        self.points
            .iter()
            .map(|(taken, point)| json!([taken.elapsed().as_secs_f64(), point]))
            .collect()
    }
}

fn between(before: &Sample, after: &Sample) -> Value {
    let rate = |counter: fn(&CoreMetrics) -> u64| {
        let sum = |sample: &Sample| sample.cores().map(counter).sum::<u64>();
        sum(after).saturating_sub(sum(before)) as f64 / (after.taken - before.taken).as_secs_f64()
    };
    let mut point = json!({
        "operations": [rate(|core| core.counters.proposals), rate(|core| core.counters.queries)],
        "refused": [rate(|core| core.counters.refused)],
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
pub(crate) fn measure(
    node: &NodeHandle,
    time: Duration,
    detail: Detail,
    deadline: Instant,
) -> Value {
    let (mut history, mut sample) = (RecentSamples::default(), Sample::take(node, false));
    if !time.is_zero() {
        history.push(sample);
        std::thread::sleep(time);
        sample = Sample::take(node, false);
        history.push(sample.clone());
    }
    let left = deadline.saturating_duration_since(Instant::now());
    let observation = observe_within(node, &sample, HEALTH_REPORT_TIMEOUT.min(left / 3));
    let mut overview = render(node, &sample, &observation, detail, &|_| NameMap::new());
    overview["history"] = history.to_json();
    overview["reports"] = json!(Vec::from_iter(observation.reports.values().flatten()));
    overview
}

/// Returns the names of the shards with these `ids`, or no names if the catalog does not respond.
pub(super) fn look_up(node: &NodeHandle, ids: &[u32]) -> NameMap {
    let shards = wait_until(Instant::now() + MONITOR_NAMES_TIMEOUT, async {
        let client = node.client().timeout(MONITOR_NAMES_TIMEOUT).connect().await.ok()?;
        client.identify_shards(ids.to_vec()).await.ok()
    });
    shards.flatten().into_iter().flatten().map(|shard| (shard.id.0, shard.name)).collect()
}

/// Returns an overview without its history.
pub(super) fn render(
    node: &NodeHandle,
    sample: &Sample,
    observation: &Observation,
    detail: Detail,
    look_up: &dyn Fn(&[u32]) -> NameMap,
) -> Value {
    let assessment = health::examine(observation, look_up);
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
    let mut room = match detail {
        Detail::Summary => 0..MONITOR_CREATED_SHARDS_MAX,
        Detail::Full => 0..usize::MAX,
    };
    let shards = sample.shards().filter(|it| it.shard.is_fixed() || room.next().is_some());
    let shards = shards.map(|it| json!([it.shard.0, it.leader.map(|id| id.to_string())]));
    json!({
        "cluster": node.cluster_id(),
        "node": sample.node.to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "problems": Value::from_iter(assessment.health.problems.iter().map(problem)),
        "health": cluster(&assessment, observation, look_up),
        "balancer": balancer(sample.balancer()),
        "members": Value::from_iter(members),
        "cores": Value::from_iter(cores),
        "shards": Value::from_iter(shards),
        "interval_s": MONITOR_INTERVAL.as_secs(),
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
fn cluster(
    assessment: &Assessment,
    observation: &Observation,
    look_up: &dyn Fn(&[u32]) -> NameMap,
) -> Value {
    let health = &assessment.health;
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
    let top = Top::of(observation, MONITOR_TOP_SHARDS);
    let worst = assessment.worst_created(MONITOR_CREATED_SHARDS_MAX);
    let created = Names::render(look_up, |names| {
        Value::from_iter(worst.iter().map(|(shard, it)| {
            let leader = it.leader.map(|id| id.to_string());
            json!({"shard": shard, "name": names.get(*shard), "leader": leader, "state": it.state})
        }))
    });
    json!({
        "status": health.status,
        "summary": health.summary,
        "has_machine_versions": health.has_machine_versions(),
        "failures_tolerated": health.failures_tolerated,
        "nodes": Value::from_iter(health.nodes.iter().map(node)),
        "created_shards": created,
        "top": Names::render(look_up, |names| top.to_json(names)),
        "omitted_shards": assessment.count(|_| true) - health.shards.len() - worst.len(),
        "shards": Value::from_iter(shards),
    })
}

#[cfg(test)]
mod tests {
    use coracle_health::{Replicas, State};

    use super::*;

    #[test]
    fn the_page_lists_the_worst_of_100_000_shards() {
        let group = |shards, state, leader| Replicas {
            shards,
            state,
            leader,
            voters: vec![1],
            ..Replicas::default()
        };
        let replicas = vec![
            group((1_000_000..1_100_000).collect(), State::CaughtUp, Some(1)),
            group(vec![1_100_000], State::Stopped, None),
        ];
        let observation = Observation {
            members: [(1, String::new())].into(),
            reports: [(1, Ok(Report { node: 1, replicas, ..Report::default() }))].into(),
            ..Observation::default()
        };
        let look_up = |ids: &[u32]| ids.iter().map(|id| (*id, format!("{id:x<255}"))).collect();
        let page = cluster(&health::examine(&observation, look_up), &observation, &look_up);
        assert_eq!(page["created_shards"][0]["name"], format!("{:x<255}", 1_100_000));
        assert_eq!(page["omitted_shards"], 100_001 - MONITOR_CREATED_SHARDS_MAX);
        assert!(page.to_string().len() < 40_000);
    }
}
