//! `health`: reports the health of the cluster, with an exit code for scripts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use coracle::NodeId;
use coracle_health::{Health, NodeHealth, Status, Unsafe, check_stop_with_names, examine, text};
use serde_json::json;

use super::session::Session;
use super::show::{self, table, thousands};
use super::{CtlError, Done, names, observe};

/// Pause between two checks.
const WAIT_PAUSE: Duration = Duration::from_millis(500);

/// The least time that must be left for another check.
const CHECK_TIME_MIN: Duration = Duration::from_millis(500);

/// The exit code for a degraded cluster, and for nodes that are not safe to stop.
const DEGRADED: u8 = 3;
/// The exit code for a cluster in which writes fail.
const UNAVAILABLE: u8 = 4;

/// The arguments of `health`.
#[derive(Debug, clap::Args)]
pub(super) struct HealthArgs {
    /// Repeat the check until it succeeds, for at most --timeout-s.
    #[arg(long)]
    wait: bool,
    /// Treat warnings, such as an expiring certificate, like a degraded cluster.
    #[arg(long, conflicts_with = "safe_to_stop")]
    strict: bool,
    /// Check only that writes continue if these nodes stop [default: the node at --admin].
    #[arg(long, value_name = "ID", num_args = 0.., value_delimiter = ',')]
    safe_to_stop: Option<Vec<u64>>,
}

/// The result of one check.
struct Verdict {
    health: Health,
    /// The nodes to stop, and the reason why that is not safe.
    stop: Option<(BTreeSet<u64>, Result<(), Unsafe>)>,
}

/// Returns the output and the exit code. `addresses` is the number of addresses in `--admin`.
pub(super) fn run(
    session: &mut Session,
    args: &HealthArgs,
    addresses: usize,
) -> Result<(Done, u8), CtlError> {
    if args.safe_to_stop.as_ref().is_some_and(Vec::is_empty) && addresses > 1 {
        let message = "--admin names several nodes; give --safe-to-stop the id of the one to stop";
        return Err(CtlError::Unfit(message.to_owned()));
    }
    let (mut nodes, mut announced) = (args.safe_to_stop.clone(), String::new());
    loop {
        let began = Instant::now();
        let verdict = check(session, &mut nodes);
        // A check that is cut short would report healthy nodes as silent.
        let has_time = session.left() > WAIT_PAUSE + CHECK_TIME_MIN + began.elapsed();
        let obstacle = match &verdict {
            Ok(verdict) if verdict.code(args.strict) == 0 => None,
            Ok(verdict) => verdict.obstacle(),
            // The node to stop does not answer, or is not a member. Waiting would only delay the
            // restart that it needs.
            Err(_) if nodes.as_ref().is_some_and(Vec::is_empty) => None,
            Err(error @ CtlError::NoContact(_)) => Some(error.to_string()),
            Err(_) => None,
        };
        let Some(obstacle) = obstacle.filter(|_| args.wait && has_time) else {
            return verdict.map(|verdict| (verdict.output(), verdict.code(args.strict)));
        };
        if obstacle != announced {
            eprintln!("waiting: {obstacle}");
            announced = obstacle;
        }
        session.pause(WAIT_PAUSE);
    }
}

/// Checks the cluster once. An empty list of `nodes` becomes the node that was contacted first.
fn check(session: &mut Session, nodes: &mut Option<Vec<u64>>) -> Result<Verdict, CtlError> {
    let (cluster, observation) = observe::now(session)?;
    if let Some(nodes) = nodes.as_mut().filter(|nodes| nodes.is_empty()) {
        nodes.push(cluster.contact.0);
    }
    // A removed node is known, and is always safe to stop.
    if let Some(node) = nodes.iter().flatten().find(|node| !session.knows(NodeId(**node))) {
        return Err(CtlError::Unfit(format!("there is no node {node} in this cluster")));
    }
    let look_up = names::look_up(session, cluster.contact);
    let stop = nodes.as_ref().map(|nodes| {
        let nodes = nodes.iter().copied().collect();
        let result = check_stop_with_names(&observation, &nodes, look_up);
        (nodes, result)
    });
    Ok(Verdict { health: examine(&observation, look_up).health, stop })
}

impl Verdict {
    fn code(&self, is_strict: bool) -> u8 {
        match (&self.stop, self.health.status) {
            (Some((_, Ok(()))), _) | (None, Status::Healthy) => 0,
            (None, Status::Warning) if !is_strict => 0,
            (None, Status::Unavailable) => UNAVAILABLE,
            _ => DEGRADED,
        }
    }

    /// Returns what to wait for, or `None` if waiting cannot help.
    fn obstacle(&self) -> Option<String> {
        match (&self.stop, self.health.problems.first()) {
            (Some((_, Err(Unsafe { reason, is_lasting }))), _) => {
                (!is_lasting).then(|| reason.clone())
            }
            (_, Some(problem)) => Some(show::printable(&problem.text)),
            _ => Some(self.health.summary.clone()),
        }
    }

    fn output(&self) -> Done {
        let Self { health, stop } = self;
        let (mut text, mut json) = (String::new(), json!(health));
        if let Some((nodes, result)) = stop {
            let result = result.as_ref().map_err(|refusal| &refusal.reason);
            json["safe_to_stop"] =
                json!({"nodes": nodes, "safe": result.is_ok(), "reason": result.err()});
            text = match result {
                Ok(()) => format!("it is safe to stop {}\n\n", text::nodes(nodes)),
                Err(reason) => {
                    format!("it is NOT safe to stop {}: {reason}\n\n", text::nodes(nodes))
                }
            };
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let ago = |time: u64| text::duration(now.saturating_sub(time)) + " ago";
        let row = |node: &NodeHealth| {
            let caught_up =
                node.caught_up.zip(node.replicas).map(|(n, all)| format!("{n} of {all}"));
            vec![
                node.id.to_string(),
                node.state.name().to_owned() + if node.is_drained { ", drained" } else { "" },
                node.leads.to_string(),
                show::or_dash(caught_up.unwrap_or_default()),
                thousands(node.lag_entries),
                show::or_dash(node.scrubbed_unix_s.map(ago).unwrap_or_default()),
            ]
        };
        let rows: Vec<_> = health.nodes.iter().map(row).collect();
        let problems: Vec<_> = health.problems.iter().map(|it| show::problem(it, "\n  ")).collect();
        text += &(show::headline(health) + "\n");
        text += &table(
            &["node", "state", "leads", "caught up", "lag", "scrubbed"],
            &[0, 2, 3, 4],
            &rows,
        );
        text += &show::machine_versions(health);
        Done { text: text + &show::paragraph(&problems), json }
    }
}
