//! `coraclectl balancer`, `grow` and `shrink`. The cluster does the work, so it continues when a
//! command is interrupted.

mod show;

use std::time::Duration;

use clap::Subcommand;
use coracle::admin::balancer::{BalancerInfo, BalancerRequest};
use coracle::admin::protocol::FailureKind;
use coracle::placement::NodeRole;
use coracle::{Member, NodeId};
use serde_json::json;

use super::client::{AdminClient, CallError};
use super::drive::Progress;
use super::session::{Listing, Session};
use super::{CtlError, Done};

/// Pause between two looks at a cluster that is being balanced, and before a retry.
const PAUSE: Duration = Duration::from_millis(500);

/// How long a node may take to collect the reports of the others, some of which may hang.
const LOOK_WAIT: Duration = Duration::from_secs(20);

/// The same for commands that can do without the answer.
const GLANCE_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub(super) struct BalancerArgs {
    #[command(subcommand)]
    command: Option<BalancerCommand>,
    /// Change nothing, and show the plan that would result.
    #[arg(long, global = true)]
    dry_run: bool,
}

#[derive(Debug, Subcommand)]
enum BalancerCommand {
    /// Switch the balancer on. The first time, it needs --replicas.
    On(SettingArgs),
    /// Switch the balancer off. Unfinished copies stay as learners until it is on again.
    #[command(visible_alias = "pause")]
    Off,
    /// Change the settings for the whole cluster.
    #[command(arg_required_else_help = true)]
    Set(SettingArgs),
    /// Set what the balancer may do with nodes.
    Role {
        /// active (gets its share), leaving (is emptied) or manual (is left as it is).
        #[arg(value_name = "ROLE")]
        role: NodeRole,
        /// The nodes.
        #[arg(required = true, value_name = "ID")]
        nodes: Vec<u64>,
    },
    /// Wait until the cluster is balanced.
    Wait,
}

#[derive(Debug, clap::Args)]
struct SettingArgs {
    /// The replication factor: the number of voters of each shard.
    #[arg(long, value_name = "N")]
    replicas: Option<usize>,
    /// Replace the replicas of a node that has been unreachable for this long [initially: 900].
    #[arg(long, value_name = "S")]
    dead_after_s: Option<u64>,
    /// Copy at most this many replicas at a time [initially: 16].
    #[arg(long, value_name = "N")]
    moves: Option<usize>,
}

#[derive(Debug, clap::Args)]
pub(super) struct GrowArgs {
    /// The new members, which are started with --join.
    #[arg(required = true, value_name = "ID=[CLIENT_HOST:PORT,]PEER_HOST:PORT")]
    members: Vec<Member>,
}

#[derive(Debug, clap::Args)]
pub(super) struct ShrinkArgs {
    /// The nodes, which may be down.
    #[arg(required = true, value_name = "ID")]
    nodes: Vec<u64>,
    /// Change nothing, and show the plan that would result.
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(session: &mut Session, args: BalancerArgs) -> Result<Done, CtlError> {
    let mut request = BalancerRequest::default();
    request.dry_run = args.dry_run;
    let mut set = |enabled, settings: SettingArgs| {
        request.enabled = enabled;
        request.replicas = settings.replicas;
        request.dead_after_s = settings.dead_after_s;
        request.moves = settings.moves;
    };
    match args.command {
        None => {}
        Some(BalancerCommand::On(settings)) => set(Some(true), settings),
        Some(BalancerCommand::Set(settings)) => set(None, settings),
        Some(BalancerCommand::Off) => request.enabled = Some(false),
        Some(BalancerCommand::Role { role, nodes }) => {
            request.roles = nodes.into_iter().map(|node| (node, role.to_string())).collect();
        }
        Some(BalancerCommand::Wait) => return wait(session),
    }
    Ok(done(&call(session, &request)?, args.dry_run))
}

pub(super) fn grow(session: &mut Session, args: &GrowArgs) -> Result<Done, CtlError> {
    let mut request = BalancerRequest::default();
    request.grow = args.members.iter().map(|member| format!("{member:#}")).collect();
    Ok(done(&call(session, &request)?, false))
}

pub(super) fn shrink(session: &mut Session, args: ShrinkArgs) -> Result<Done, CtlError> {
    let mut request = BalancerRequest::default();
    (request.shrink, request.dry_run) = (args.nodes, args.dry_run);
    let mut done = done(&call(session, &request)?, args.dry_run);
    if !args.dry_run {
        done.text += "\nthe nodes are removed, and their processes can be stopped\n";
    }
    Ok(done)
}

fn wait(session: &mut Session) -> Result<Done, CtlError> {
    let mut progress = Progress::default();
    loop {
        let info = call(session, &BalancerRequest::default())?;
        if !info.enabled {
            return Err(CtlError::Unfit("the balancer is off: switch it on first".to_owned()));
        } else if info.balanced {
            return Ok(done(&info, false));
        } else if session.left().is_zero() {
            return Err(session.timed_out(show::remaining(&info)));
        }
        progress.say(show::remaining(&info));
        session.pause(PAUSE);
    }
}

fn done(info: &BalancerInfo, is_dry_run: bool) -> Done {
    let preface = if is_dry_run {
        "dry run: nothing was changed, and this would be the result\n"
    } else {
        ""
    };
    Done { text: format!("{preface}{}", show::status(info)), json: json!(info) }
}

/// Sends a request, and repeats it until it succeeds, is refused or runs out of time.
fn call(session: &mut Session, request: &BalancerRequest) -> Result<BalancerInfo, CtlError> {
    let (mut progress, is_long) =
        (Progress::default(), !request.grow.is_empty() || !request.shrink.is_empty());
    loop {
        let cluster = session.look()?;
        // Prefer a node that stays, which can still report once the others are removed.
        let answering = cluster.nodes.keys().filter(|node| cluster.silence(**node).is_none());
        let rank = |node: &&NodeId| (request.shrink.contains(&node.0), **node != cluster.contact);
        let node = answering.min_by_key(rank).copied().unwrap_or(cluster.contact);
        let wait = if is_long { session.left() } else { LOOK_WAIT };
        let error =
            match session.connect_in_time(node).and_then(|mut it| it.balancer(request, wait)) {
                Ok(info) => return Ok(info),
                Err(error) => error,
            };
        match (&error, error.kind()) {
            (_, FailureKind::Refused | FailureKind::Invalid) => {
                return Err(CtlError::Refused(error.to_string()));
            }
            (CallError::Failed(_), FailureKind::Unknown) if session.left().is_zero() => {
                let added = request.grow.iter().filter_map(|text| text.parse::<Member>().ok());
                let added = Vec::from_iter(added.map(|member| member.id.0));
                let cause = look(session.connect_in_time(node), GLANCE_WAIT)
                    .map(|it| show::unfinished(&it, &added));
                return Err(session.timed_out(cause.unwrap_or_else(|| error.to_string())));
            }
            _ if session.left().is_zero() => return Err(session.timed_out(error.to_string())),
            _ => progress.say(error.to_string()),
        }
        session.pause(PAUSE);
    }
}

/// Returns the balancer's status if it is on.
fn look(admin: Result<AdminClient, CallError>, wait: Duration) -> Option<BalancerInfo> {
    let mut request = BalancerRequest::default();
    request.only_if_enabled = true;
    let info = admin.ok()?.balancer(&request, wait);
    info.ok().filter(|info: &BalancerInfo| info.enabled)
}

/// Refuses to place replicas on `nodes` by hand, or to remove them, if the balancer would undo it.
pub(super) fn check_manual(
    session: &mut Session,
    nodes: &[u64],
    is_removal: bool,
) -> Result<(), CtlError> {
    let contact = session.look_at(Listing::Nothing)?.contact;
    let Some(info) = look(session.connect_in_time(contact), LOOK_WAIT) else { return Ok(()) };
    let is_allowed = |id: &&u64| match info.nodes.iter().find(|node| node.id == **id) {
        // Removing a node that is down is how a cluster regains its majority.
        Some(node) => {
            node.role == "manual" || is_removal && (node.state != "up" || node.role == "leaving")
        }
        None => is_removal || info.manual_newcomers.contains(id),
    };
    match nodes.iter().find(|node| !is_allowed(node)) {
        Some(node) => Err(CtlError::Unfit(format!(
            "the balancer places the replicas of node {node}, and would undo this; use coraclectl \
             grow or shrink, or first run: coraclectl balancer role manual {node}"
        ))),
        None => Ok(()),
    }
}

/// Returns the line of `coraclectl status` about the balancer, if it is on.
pub(super) fn summary(session: &Session, node: NodeId) -> Option<(String, BalancerInfo)> {
    let info = look(session.connect_for(node, session.left()), GLANCE_WAIT)?;
    Some((format!("\nbalancer: {}\n", show::remaining(&info)), info))
}
