//! Implementations of the `coraclectl` commands.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::FromArgMatches as _;
use coracle::admin::SETTINGS;
use coracle::admin::protocol::{Answer, FailureKind, Request};
use coracle::config::Secret;
use coracle::{NodeId, ShardId};
use serde_json::{Value, json};

use super::args::{AnyCommand, Args, Command, CommandLine, Extras, Newcomer, OnNodes, Shards};
use super::client::{CallError, Credentials, unexpected};
use super::cluster::{Cluster, Shard};
use super::drive::{Goals, Progress, carry_out, reach};
use super::plan::{self, Goal, Step, Want};
use super::resolver::Resolver;
use super::session::{Listing, Session};
use super::shards::check_shards;
use super::show::{self, count_of, shard_list};
use super::{
    CtlError, Done, backup, balancer, catalog, certs, contents, exclude, health, inspect, names,
    observe, recover, shards, tail, top, trace, verify,
};

/// Pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let resolver = Resolver::default();
    let parse = || {
        let matches = resolver.extend(super::args::command()).get_matches();
        (CommandLine::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()), matches)
    };
    let first = parse().0;
    let session = match &first.command {
        AnyCommand::Basic(Command::Inspect(what)) => match resolver.resolve_stored(&what.dir) {
            Ok(()) => open(&first),
            Err(error) => return report(Err(error), first.json, say),
        },
        _ => open(&first).and_then(|mut it| resolver.resolve(&mut it).map(|()| it)),
    };
    let (args, matches) = parse();
    if let (AnyCommand::Basic(Command::Recover(what)), Some((_, flags))) =
        (&args.command, matches.subcommand())
    {
        let more = recover::MoreArgs::from_arg_matches(flags).unwrap_or_else(|error| error.exit());
        let done = recover::run_with(what, &more, args.json, &mut std::io::stdout().lock());
        return done.map_or_else(|error| fail(&error), |()| ExitCode::SUCCESS);
    }
    run_any(args, session, Extras::of(&matches))
}

/// Runs a command and prints its result.
pub fn run(args: Args) -> ExitCode {
    let args = args.map(AnyCommand::Basic);
    let session = open(&args);
    run_any(args, session, Extras { lists_all: true, ..Extras::default() })
}

/// Runs a command. An error in `session` matters only if the command contacts a node.
fn run_any(
    args: CommandLine<AnyCommand>,
    session: Result<Session, CtlError>,
    extras: Extras,
) -> ExitCode {
    let stdout = || std::io::stdout().lock();
    let done = match &args.command {
        AnyCommand::Basic(Command::Inspect(what)) => inspect::run(what, args.json, &mut stdout()),
        AnyCommand::Basic(Command::Recover(what)) => recover::run(what, args.json, &mut stdout()),
        AnyCommand::Basic(Command::Generate(what)) => what
            .run::<CommandLine<AnyCommand>>()
            .map_err(|error| CtlError::Unfit(error.to_string())),
        AnyCommand::Basic(Command::Top(what)) => {
            session.and_then(|session| top::run(session, what, args.json))
        }
        AnyCommand::Certs(what) => {
            return report(certs::run(what).map(|done| (done, 0)), args.json, say);
        }
        AnyCommand::Tail(what) => tail::run(session, what, args.json, &mut stdout()),
        AnyCommand::Contents(what) => {
            match session.and_then(|mut it| contents::run(&mut it, what, &mut stdout())).transpose()
            {
                Some(outcome) => return report(outcome, args.json, say),
                None => Ok(()),
            }
        }
        _ => return run_and_print(args, session, extras),
    };
    done.map_or_else(|error| fail(&error), |()| ExitCode::SUCCESS)
}

/// Runs a command that does not print its own output.
fn run_and_print(
    args: CommandLine<AnyCommand>,
    session: Result<Session, CtlError>,
    extras: Extras,
) -> ExitCode {
    let has_data = matches!(&args.command, AnyCommand::Basic(it) if it.writes_data_to_stdout());
    let say = if has_data { |text: &str| eprint!("{text}") } else { say };
    let outcome = session.and_then(|mut session| match args.command {
        AnyCommand::Health(what) => health::run(&mut session, &what, args.admin.len()),
        AnyCommand::Verify(what) => verify::run(&mut session, &what, args.json),
        AnyCommand::Balancer(what) => Ok((balancer::run(&mut session, what)?, 0)),
        AnyCommand::Exclude(what) => Ok((exclude::run(&mut session, &what)?, 0)),
        AnyCommand::Grow(what) => Ok((balancer::grow(&mut session, &what)?, 0)),
        AnyCommand::Shrink(what) => Ok((balancer::shrink(&mut session, what)?, 0)),
        AnyCommand::Catalog(what) => Ok((catalog::run(&mut session, what, args.json)?, 0)),
        AnyCommand::Undrain { node } => Ok((undrain(&mut session, NodeId(node))?, 0)),
        AnyCommand::Tail(_) | AnyCommand::Contents(_) | AnyCommand::Certs(_) => {
            unreachable!("these commands print their own output")
        }
        AnyCommand::Basic(Command::Shards { .. }) if extras.lists_top => {
            Ok((shards::top(&mut session)?, 0))
        }
        AnyCommand::Basic(Command::Shards { shards }) => {
            Ok((shards::run(&mut session, shards.as_ref(), extras.lists_all, args.json)?, 0))
        }
        AnyCommand::Basic(Command::Backup { dir }) => {
            Ok((backup::backup(&mut session, &dir, (extras.rate_mib, extras.is_full))?, 0))
        }
        AnyCommand::Backups { dir } => Ok((backup::list(&dir)?, 0)),
        AnyCommand::Prune { dir, keep } => Ok((backup::prune(&dir, keep)?, 0)),
        AnyCommand::Basic(command) => Ok((carry_out_command(&mut session, command)?, 0)),
    });
    report(outcome, args.json, say)
}

/// Prints the result of a command, which has an exit code if it has succeeded.
fn report(outcome: Result<(Done, u8), CtlError>, as_json: bool, say: fn(&str)) -> ExitCode {
    match outcome {
        Ok((done, code)) => {
            say(&if as_json { format!("{:#}\n", done.json) } else { done.text });
            ExitCode::from(code)
        }
        Err(error) => {
            if as_json {
                say(&error.json());
            }
            fail(&error)
        }
    }
}

fn open(args: &CommandLine<AnyCommand>) -> Result<Session, CtlError> {
    let mut session = Session::new(args.admin.clone(), Duration::from_secs(args.timeout_s));
    session.credentials = Credentials {
        tls: args.tls.connector()?,
        token: args.token_file.as_deref().map(Secret::read).transpose()?,
    };
    Ok(session)
}

fn fail(error: &CtlError) -> ExitCode {
    eprintln!("coraclectl: {error}");
    ExitCode::FAILURE
}

/// Writes to stdout. Errors such as a closed pipe (`| head`) are ignored, because the command has
/// already completed.
fn say(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

fn carry_out_command(session: &mut Session, command: Command) -> Result<Done, CtlError> {
    let placed = placed_by_hand(&command);
    if !placed.is_empty() {
        balancer::check_manual(session, &placed, matches!(command, Command::Remove(_)))?;
    }
    let mut progress = Progress::default();
    match command {
        Command::Status => {
            let (cluster, observation) = observe::now(session)?;
            let found =
                coracle_health::examine(&observation, names::look_up(session, cluster.contact));
            let (text, json) = (show::status_with, show::status_json_with);
            let mut done =
                Done { text: text(&cluster, &found), json: json(&cluster, &found.health) };
            if let Some((line, info)) = balancer::summary(session, cluster.contact) {
                done.text += &line;
                done.json["balancer"] = json!(info);
            }
            Ok(done)
        }
        Command::Members => {
            let cluster = session.poll_in_time(Listing::Nothing)?;
            Ok(Done { text: show::members(&cluster), json: show::members_json(&cluster) })
        }
        Command::Add { members, shards, promote } => {
            add(session, &mut progress, &members, shards.as_ref(), promote)
        }
        Command::Promote(on) => turn(session, &mut progress, &on, Want::Voter, "voting in"),
        Command::Demote(on) => turn(session, &mut progress, &on, Want::Learner, "only learning in"),
        Command::Remove(on) => remove(session, &mut progress, &on),
        Command::Replace { old, new } => replace(session, &mut progress, NodeId(old), &new),
        Command::Transfer { shard: Some(shard), to, .. } => {
            transfer(session, &mut progress, ShardId(shard), to.map(NodeId))
        }
        Command::Transfer { shard: None, .. } => spread(session, &mut progress),
        Command::Move { shards, from, to } => {
            relocate(session, &mut progress, &shards, NodeId(from), NodeId(to))
        }
        Command::Drain { node } => drain(session, NodeId(node)),
        Command::Snapshot { shard, node } => {
            snapshot(session, &mut progress, shard.map(ShardId), node.map(NodeId))
        }
        Command::Set { name, value, node, all } => {
            let nodes = nodes_to_set(session, node.map(NodeId), all)?;
            match name.zip(value) {
                Some((name, value)) => set(session, &nodes, &name, &value),
                None => settings(session, &nodes),
            }
        }
        Command::Restore(what) => backup::restore(session, &what),
        Command::Export { file } => backup::export(session, &file),
        Command::Import(what) => backup::import(session, &what),
        Command::Trace(what) => trace::run(session, &what),
        Command::Inspect(_)
        | Command::Recover(_)
        | Command::Generate(_)
        | Command::Top(_)
        | Command::Backup { .. }
        | Command::Shards { .. } => {
            unreachable!("the callers run these commands")
        }
    }
}

/// Returns the nodes whose replicas `command` changes.
fn placed_by_hand(command: &Command) -> Vec<u64> {
    match command {
        Command::Add { members, .. } => members.iter().map(Newcomer::id).collect(),
        Command::Promote(on) | Command::Demote(on) | Command::Remove(on) => on.nodes.clone(),
        Command::Replace { old, new } => vec![*old, new.id()],
        Command::Move { from, to, .. } => vec![*from, *to],
        _ => Vec::new(),
    }
}

/// Returns the given shards, or all shards if none are given.
fn chosen(cluster: &Cluster, shards: Option<&Shards>) -> Vec<ShardId> {
    match shards {
        Some(shards) => shards.0.iter().copied().collect(),
        None => cluster.shard_ids().collect(),
    }
}

fn check_member(cluster: &Cluster, node: NodeId) -> Result<(), CtlError> {
    if cluster.nodes.contains_key(&node) {
        return Ok(());
    }
    Err(CtlError::Unfit(format!(
        "node {node} is not a member of the cluster; add it with its addresses: coraclectl add \
         {node}=[CLIENT_HOST:PORT,]PEER_HOST:PORT"
    )))
}

/// Checks that `node` is a member and responded to the last poll.
fn check_answers(cluster: &Cluster, node: NodeId) -> Result<(), CtlError> {
    check_member(cluster, node)?;
    let Some(reason) = cluster.silence(node) else { return Ok(()) };
    Err(CtlError::NoAnswer { node, reason: reason.to_owned() })
}

/// Assigns the same goal to each of `shards`.
fn same_goal(shards: &[ShardId], goal: &Goal) -> BTreeMap<ShardId, Goal> {
    shards.iter().map(|shard| (*shard, goal.clone())).collect()
}

fn goal_of(nodes: impl IntoIterator<Item = NodeId>, want: Want) -> Goal {
    nodes.into_iter().map(|node| (node, want)).collect()
}

fn nodes_text(nodes: &[NodeId]) -> String {
    let all: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    format!("node{} {}", if all.len() == 1 { "" } else { "s" }, all.join(", "))
}

fn facts(nodes: &[NodeId], shards: &[ShardId]) -> Value {
    let (nodes, shards): (Vec<u64>, Vec<u32>) =
        (nodes.iter().map(|node| node.0).collect(), shards.iter().map(|shard| shard.0).collect());
    json!({"nodes": nodes, "shards": shards})
}

/// Adds `newcomers` to the member table, unless they are already listed with the same addresses.
fn introduce(
    session: &mut Session,
    progress: &mut Progress,
    newcomers: &[Newcomer],
) -> Result<Cluster, CtlError> {
    let cluster = session.look()?;
    for newcomer in newcomers {
        let Newcomer::Member(member) = newcomer else {
            check_member(&cluster, NodeId(newcomer.id()))?;
            continue;
        };
        let client = format!("{}:{}", member.client_host, member.client_port);
        let peer = format!("{}:{}", member.peer_host, member.peer_port);
        let known = cluster.nodes.get(&member.id).map(|node| &node.member);
        if known.is_some_and(|known| known.client == client && known.peer == peer) {
            continue;
        }
        progress.say(format!("adding node {} as a member", member.id));
        while let Some(error) =
            change_members(session, &[], &Request::AddMember { member: format!("{member:#}") })?
        {
            progress.say(error.to_string());
        }
    }
    let ids: Vec<NodeId> = newcomers.iter().map(|newcomer| NodeId(newcomer.id())).collect();
    loop {
        let cluster = session.look()?;
        // A leader whose member table lacks the new node would reject it or remove it again.
        let unaware = |id: &NodeId| Some((*id, cluster.unaware_leader(*id)?));
        let Some((id, leader)) = ids.iter().find_map(unaware) else { return Ok(cluster) };
        let missing = format!("node {leader} does not know yet that node {id} is a member");
        if session.left().is_zero() {
            return Err(session.timed_out(missing));
        }
        progress.say(missing);
        session.pause(RETRY_PAUSE);
    }
}

/// Asks a responding node that is not in `except` to change the member table. Returns `Some` with
/// the error if the request failed and can be retried.
fn change_members(
    session: &mut Session,
    except: &[NodeId],
    request: &Request,
) -> Result<Option<CallError>, CtlError> {
    loop {
        let cluster = session.look()?;
        let answers = |node: &&NodeId| !except.contains(node) && cluster.silence(**node).is_none();
        let contact = Some(&cluster.contact).filter(answers);
        let Some(node) = contact.or_else(|| cluster.nodes.keys().find(answers)) else {
            if session.left().is_zero() {
                return Err(CtlError::NoContact("all other nodes are unreachable".to_owned()));
            }
            session.pause(RETRY_PAUSE);
            continue;
        };
        let error = match session.ask(*node, request.clone()) {
            Ok(_) => return Ok(None),
            Err(error) => error,
        };
        retry(session, &error)?;
        return Ok(Some(error));
    }
}

/// Returns the goals of the chosen shards. They are computed from each new look at the cluster,
/// because shards may be created and deleted during a command.
fn goals_now(
    cluster: &Cluster,
    shards: Option<&Shards>,
    nodes: &[NodeId],
    want: Want,
) -> BTreeMap<ShardId, Goal> {
    same_goal(&chosen(cluster, shards), &goal_of(nodes.iter().copied(), want))
}

/// Returns a function that yields the goals as long as `nodes` are members. Another command may
/// remove them concurrently.
fn while_members(
    nodes: &[NodeId],
    shards: Option<&Shards>,
    want: Want,
) -> impl Fn(&Cluster) -> Result<BTreeMap<ShardId, Goal>, CtlError> {
    move |cluster| match nodes.iter().find(|node| !cluster.nodes.contains_key(node)) {
        Some(node) => Err(CtlError::Unfit(format!(
            "node {node} was removed from the cluster by a concurrent command; add it again if \
             you still need it"
        ))),
        None => Ok(goals_now(cluster, shards, nodes, want)),
    }
}

/// Pauses before a retry, or returns an error if the failure is permanent or the session has timed
/// out.
fn retry(session: &Session, error: &CallError) -> Result<(), CtlError> {
    match error.kind() {
        FailureKind::Refused | FailureKind::Invalid => Err(CtlError::Refused(error.to_string())),
        _ if session.left().is_zero() => Err(session.timed_out(error.to_string())),
        FailureKind::NotLeader | FailureKind::NotYet | FailureKind::Unknown => {
            session.pause(RETRY_PAUSE);
            Ok(())
        }
    }
}

fn add(
    session: &mut Session,
    progress: &mut Progress,
    newcomers: &[Newcomer],
    shards: Option<&Shards>,
    promote: bool,
) -> Result<Done, CtlError> {
    let cluster = introduce(session, progress, newcomers)?;
    check_shards(&cluster, shards)?;
    let nodes: Vec<NodeId> = newcomers.iter().map(|newcomer| NodeId(newcomer.id())).collect();
    let want = if promote { Want::Voter } else { Want::Member };
    let cluster = reach(session, progress, &while_members(&nodes, shards, want))?;
    let shards = chosen(&cluster, shards);
    let of = count_of(shards.len(), "shard");
    let text = match promote {
        true => format!("{}: voting in {of}", nodes_text(&nodes)),
        false => {
            let ids: Vec<String> = nodes.iter().map(ToString::to_string).collect();
            let next = format!("to make it a voter, run: coraclectl promote {}", ids.join(" "));
            format!("{}: replicating {of}; {next}", nodes_text(&nodes))
        }
    };
    Ok(Done::new(text, facts(&nodes, &shards)))
}

fn turn(
    session: &mut Session,
    progress: &mut Progress,
    on: &OnNodes,
    want: Want,
    what: &str,
) -> Result<Done, CtlError> {
    let cluster = session.look()?;
    check_shards(&cluster, on.shards.as_ref())?;
    let nodes: Vec<NodeId> = on.nodes.iter().copied().map(NodeId).collect();
    nodes.iter().try_for_each(|node| check_member(&cluster, *node))?;
    let cluster = reach(session, progress, &while_members(&nodes, on.shards.as_ref(), want))?;
    let shards = chosen(&cluster, on.shards.as_ref());
    let text = format!("{}: {what} {}", nodes_text(&nodes), count_of(shards.len(), "shard"));
    Ok(Done::new(text, facts(&nodes, &shards)))
}

fn remove(session: &mut Session, progress: &mut Progress, on: &OnNodes) -> Result<Done, CtlError> {
    let cluster = session.look()?;
    check_shards(&cluster, on.shards.as_ref())?;
    let nodes: Vec<NodeId> = on.nodes.iter().copied().map(NodeId).collect();
    check_known(session, &cluster, &nodes)?;
    let shards = chosen(&cluster, on.shards.as_ref());
    if on.shards.is_none() && nodes.iter().all(|node| is_gone(&cluster, *node)) {
        let text = format!("{}: removed already", nodes_text(&nodes));
        return Ok(Done::new(text, facts(&nodes, &shards)));
    }
    let goals = |now: &Cluster| Ok(goals_now(now, on.shards.as_ref(), &nodes, Want::Gone));
    reach(session, progress, &goals)?;
    let text = match &on.shards {
        Some(_) => format!("{}: out of {}", nodes_text(&nodes), count_of(shards.len(), "shard")),
        None => {
            take_out(session, progress, &nodes, &goals)?;
            format!("{}: removed; the process can be stopped", nodes_text(&nodes))
        }
    };
    Ok(Done::new(text, facts(&nodes, &shards)))
}

/// Returns whether `node` is absent from both the member table and all shards.
fn is_gone(cluster: &Cluster, node: NodeId) -> bool {
    !cluster.nodes.contains_key(&node) && !cluster.shards.values().any(|shard| shard.has(node))
}

/// Checks that the nodes to remove are or were members. Any other id is probably a typo.
fn check_known(session: &Session, cluster: &Cluster, nodes: &[NodeId]) -> Result<(), CtlError> {
    let is_unknown = |node: &&NodeId| !session.knows(**node) && is_gone(cluster, **node);
    let Some(node) = nodes.iter().find(is_unknown) else { return Ok(()) };
    let members: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    Err(CtlError::Unfit(format!(
        "there is no node {node} to remove: it has never been a member of the cluster; members: {}",
        nodes_text(&members)
    )))
}

/// Removes nodes from the member table after they have left all shards. The request goes to a node
/// that stays, because the departing nodes may not have seen their own removal yet. If they were
/// added back to a shard in the meantime, `goals` are applied again.
fn take_out(
    session: &mut Session,
    progress: &mut Progress,
    nodes: &[NodeId],
    goals: &Goals<'_>,
) -> Result<(), CtlError> {
    for node in nodes {
        progress.say(format!("removing node {node} from the cluster"));
        while let Some(error) =
            change_members(session, nodes, &Request::RemoveMember { id: node.0 })?
        {
            progress.say(error.to_string());
            reach(session, progress, goals)?;
        }
    }
    Ok(())
}

fn replace(
    session: &mut Session,
    progress: &mut Progress,
    old: NodeId,
    newcomer: &Newcomer,
) -> Result<Done, CtlError> {
    let new = NodeId(newcomer.id());
    if old == new {
        return Err(CtlError::Unfit(format!("node {old} cannot replace itself")));
    }
    let cluster = introduce(session, progress, std::slice::from_ref(newcomer))?;
    check_places(&cluster, cluster.shards.keys(), old, new)?;
    let goals = |cluster: &Cluster| {
        let place = |id| Ok((id, place_goal(cluster, id, old, new)));
        cluster.shard_ids().map(place).collect()
    };
    let cluster = reach(session, progress, &goals)?;
    take_out(session, progress, &[old], &goals)?;
    let shards: Vec<ShardId> = cluster.shard_ids().collect();
    let text = format!("node {new} has replaced node {old}, whose process can be stopped");
    Ok(Done::new(text, facts(&[old, new], &shards)))
}

/// Fails if both `old` and `new` vote in one of `shards`, because replacing `old` would leave that
/// shard with one voter fewer. A replacement in progress passes, since only one of the two is an
/// incoming voter.
fn check_places<'a>(
    cluster: &Cluster,
    shards: impl Iterator<Item = &'a ShardId>,
    old: NodeId,
    new: NodeId,
) -> Result<(), CtlError> {
    let both = |shard: &&Shard| shard.voters.contains(&old) && shard.voters.contains(&new);
    match shards.filter_map(|id| cluster.shards.get(id)).find(both) {
        Some(shard) => Err(CtlError::Unfit(format!(
            "node {new} votes in shard {0} already, as does node {old}; to reduce the number of \
             voters, run: coraclectl remove {old} --shards {0}",
            shard.id
        ))),
        None => Ok(()),
    }
}

/// Returns the goal of removing `old` and giving its role to `new`. If `old` is not in the shard,
/// the goal does not mention `new`.
fn place_goal(cluster: &Cluster, id: ShardId, old: NodeId, new: NodeId) -> Goal {
    let mut goal = goal_of([old], Want::Gone);
    if let Some(shard) = cluster.shards.get(&id).filter(|shard| shard.has(old)) {
        let votes = shard.voters.contains(&old) || shard.outgoing.contains(&old);
        goal.insert(new, if votes { Want::Voter } else { Want::Member });
    }
    goal
}

fn relocate(
    session: &mut Session,
    progress: &mut Progress,
    shards: &Shards,
    from: NodeId,
    to: NodeId,
) -> Result<Done, CtlError> {
    let cluster = session.look()?;
    check_shards(&cluster, Some(shards))?;
    check_member(&cluster, to)?;
    if from == to {
        return Err(CtlError::Unfit(format!("--from and --to are both node {from}")));
    }
    check_places(&cluster, shards.0.iter(), from, to)?;
    for id in &shards.0 {
        let shard = cluster.shards.get(id);
        if shard.is_some_and(|shard| !shard.has(from) && !shard.has(to)) {
            return Err(CtlError::Unfit(format!("node {from} does not have shard {id}")));
        }
    }
    let goals = |cluster: &Cluster| {
        Ok(shards.0.iter().map(|id| (*id, place_goal(cluster, *id, from, to))).collect())
    };
    reach(session, progress, &goals)?;
    let shards: Vec<ShardId> = shards.0.iter().copied().collect();
    let text = format!("moved {} from node {from} to node {to}", count_of(shards.len(), "shard"));
    Ok(Done::new(text, facts(&[from, to], &shards)))
}

fn transfer(
    session: &mut Session,
    progress: &mut Progress,
    shard: ShardId,
    to: Option<NodeId>,
) -> Result<Done, CtlError> {
    loop {
        let cluster = session.look_at(Listing::FixedAnd(&[shard.0]))?;
        check_shards(&cluster, Some(&Shards([shard].into())))?;
        let leader = cluster.shards.get(&shard).and_then(|shard| shard.leader);
        if let (Some(leader), Some(to)) = (leader, to)
            && leader == to
        {
            return Ok(led_by(shard, to));
        }
        let Some(leader) = leader else {
            progress.say(format!("shard {shard} has no leader that responds"));
            if session.left().is_zero() {
                return Err(session.timed_out(format!("shard {shard} has no leader that responds")));
            }
            session.pause(RETRY_PAUSE);
            continue;
        };
        let halted = |to| cluster.shards.get(&shard)?.halted.get(&to).map(String::as_str);
        if let Some((to, why)) =
            to.and_then(|to| Some((to, cluster.unwillingness(to).or(halted(to))?)))
        {
            let why = show::printable(why);
            return Err(CtlError::Unfit(format!("node {to} cannot lead shard {shard}: {why}")));
        }
        let request = Request::Transfer { shard: shard.0, to: to.map(|to| to.0) };
        let error = match session.ask(leader, request) {
            Ok(Answer::Transferred { leader }) => return Ok(led_by(shard, NodeId(leader))),
            Ok(_) => unexpected("the leader"),
            Err(error) => error,
        };
        progress.say(error.to_string());
        retry(session, &error)?;
    }
}

fn led_by(shard: ShardId, leader: NodeId) -> Done {
    let text = format!("node {leader} leads shard {shard}");
    Done::new(text, json!({"shard": shard.0, "leader": leader.0}))
}

fn spread(session: &mut Session, progress: &mut Progress) -> Result<Done, CtlError> {
    loop {
        let cluster = session.look()?;
        let transfers = plan::spread(&cluster);
        if transfers.is_empty() {
            let mut led: BTreeMap<String, usize> = BTreeMap::new();
            for leader in cluster.shards.values().filter_map(|shard| shard.leader) {
                *led.entry(leader.to_string()).or_default() += 1;
            }
            let each = led.iter().map(|(node, count)| format!("node {node} leads {count}"));
            let text = format!("leaders are balanced: {}", each.collect::<Vec<_>>().join(", "));
            return Ok(Done::new(text, json!({"led": led})));
        }
        let count = transfers.len();
        progress.say(format!("{} to be handed over", count_of(count, "shard")));
        let mut steps: BTreeMap<NodeId, Vec<(ShardId, Step)>> = BTreeMap::new();
        for (shard, from, to) in transfers {
            steps.entry(from).or_default().push((shard, Step::Transfer(to)));
        }
        let hindered = carry_out(session, &cluster, steps)?;
        if session.left().is_zero() {
            let first = hindered.first().map(|(shard, reason)| format!("shard {shard}: {reason}"));
            let missing = format!("{} to be handed over", count_of(count, "shard"));
            return Err(session.timed_out(first.unwrap_or(missing)));
        }
        if !hindered.is_empty() {
            session.pause(RETRY_PAUSE);
        }
    }
}

fn drain(session: &mut Session, node: NodeId) -> Result<Done, CtlError> {
    let cluster = session.look_at(Listing::Nothing)?;
    check_answers(&cluster, node)?;
    match session.ask(node, Request::Drain) {
        Ok(Answer::Drained { handed_over, kept }) if kept.is_empty() => {
            let count = usize::try_from(handed_over).unwrap_or(usize::MAX);
            let text = format!(
                "node {node} has handed over {} and will not lead again until it restarts or is undrained",
                count_of(count, "shard")
            );
            Ok(Done::new(text, json!({"node": node.0, "handed_over": handed_over})))
        }
        Ok(Answer::Drained { kept, .. }) => {
            let kept = shard_list(kept.into_iter().map(ShardId));
            Err(CtlError::Unfit(format!(
                "no other node could take over shards {kept} yet; check that another voter is up, \
                 has caught up and is not drained, and run the same command again"
            )))
        }
        Ok(_) => Err(CtlError::Refused(unexpected("the node").to_string())),
        Err(error) => Err(CtlError::Refused(error.to_string())),
    }
}

fn undrain(session: &mut Session, node: NodeId) -> Result<Done, CtlError> {
    let cluster = session.look_at(Listing::Nothing)?;
    check_answers(&cluster, node)?;
    let send = || session.connect_in_time(node)?.call(Request::Undrain {}, session.left());
    while let Err(error) = send() {
        retry(session, &error)?;
    }
    Ok(Done::new(format!("node {node} may lead again"), json!({"node": node.0})))
}

fn snapshot(
    session: &mut Session,
    progress: &mut Progress,
    shard: Option<ShardId>,
    node: Option<NodeId>,
) -> Result<Done, CtlError> {
    let cluster = session.look()?;
    let node = node.unwrap_or(cluster.contact);
    check_member(&cluster, node)?;
    let heard = match &cluster.nodes[&node].heard {
        Ok(heard) => heard,
        Err(reason) => return Err(CtlError::NoAnswer { node, reason: reason.clone() }),
    };
    let shards = match shard {
        Some(shard) => vec![shard],
        None => heard.replicas.iter().map(|replica| ShardId(replica.shard)).collect(),
    };
    let mut taken = BTreeMap::new();
    progress.say(format!("taking {}", count_of(shards.len(), "snapshot")));
    for shard in &shards {
        loop {
            let request = Request::Snapshot { shard: shard.0 };
            match session.ask(node, request) {
                Ok(Answer::Snapshot { index }) => {
                    taken.insert(shard.to_string(), index);
                    break;
                }
                Ok(_) => return Err(CtlError::Refused(unexpected("the node").to_string())),
                Err(error) => retry(session, &error)?,
            }
        }
    }
    let text = format!("node {node} has {}", count_of(taken.len(), "new snapshot"));
    Ok(Done::new(text, json!({"node": node.0, "last_index": taken})))
}

/// Returns the nodes whose settings the command applies to.
fn nodes_to_set(
    session: &mut Session,
    node: Option<NodeId>,
    all: bool,
) -> Result<Vec<NodeId>, CtlError> {
    let cluster = session.look()?;
    let nodes: BTreeSet<NodeId> = match all {
        true => cluster.nodes.keys().copied().collect(),
        false => [node.unwrap_or(cluster.contact)].into(),
    };
    nodes.iter().try_for_each(|node| check_answers(&cluster, *node))?;
    Ok(nodes.into_iter().collect())
}

fn set(session: &mut Session, nodes: &[NodeId], name: &str, value: &str) -> Result<Done, CtlError> {
    for node in nodes {
        let request = Request::Set { name: name.to_owned(), value: value.to_owned() };
        while let Err(error) = session.ask(*node, request.clone()) {
            retry(session, &error)?;
        }
    }
    let text = format!("{name} is {value} on {} until a restart", nodes_text(nodes));
    let ids: Vec<u64> = nodes.iter().map(|node| node.0).collect();
    Ok(Done::new(text, json!({"name": name, "value": value, "nodes": ids})))
}

fn settings(session: &mut Session, nodes: &[NodeId]) -> Result<Done, CtlError> {
    let mut rows = Vec::new();
    let mut all = BTreeMap::new();
    for node in nodes {
        let values = match session.ask(*node, Request::Settings) {
            Ok(Answer::Settings(values)) => values,
            Ok(_) => return Err(CtlError::Refused(unexpected("the node").to_string())),
            Err(error) => return Err(CtlError::Refused(error.to_string())),
        };
        for (name, value) in &values {
            let what =
                SETTINGS.iter().find(|(known, _)| known == name).map_or("", |(_, what)| what);
            rows.push(vec![node.to_string(), name.clone(), value.clone(), what.to_owned()]);
        }
        all.insert(node.to_string(), values);
    }
    let text = show::table(&["node", "setting", "value", "what it is"], &[0, 2], &rows);
    Ok(Done { text, json: json!({"nodes": all}) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle::admin::protocol::MemberInfo;

    use super::super::cluster::{Node, blank_status};
    use super::*;

    /// Returns a cluster with these members, none of which responds.
    fn cluster(members: &[u64]) -> Cluster {
        let member = |id: u64| {
            let (client, peer) = (format!("h:{id}"), format!("h:{id}"));
            MemberInfo {
                id,
                version: 0,
                removed: false,
                client,
                peer,
                admin: None,
                cores: None,
                up: false,
            }
        };
        let node =
            |id: &u64| (NodeId(*id), Node { member: member(*id), heard: Err(String::new()) });
        Cluster::new(&blank_status(), members.iter().map(node).collect())
    }

    /// `remove 9` must not report success if node 9 was never a member.
    #[test]
    fn a_node_that_never_was_is_not_removed() {
        let session = Session::new(Vec::new(), Duration::ZERO);
        let check = |nodes: &[u64]| {
            let nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
            check_known(&session, &cluster(&[1, 2]), &nodes)
        };
        assert_eq!(check(&[2]), Ok(()));
        let refused = check(&[2, 9]).unwrap_err().to_string();
        assert!(refused.contains("no node 9") && refused.contains("nodes 1, 2"), "{refused}");
    }

    #[test]
    fn a_command_for_a_node_ends_when_others_remove_it() {
        let goals = same_goal(&[ShardId(0)], &goal_of([NodeId(2)], Want::Voter));
        let nodes = [NodeId(2)];
        let shards = "0".parse().unwrap();
        let goals_of = while_members(&nodes, Some(&shards), Want::Voter);
        assert_eq!(goals_of(&cluster(&[1, 2])), Ok(goals.clone()));
        let ended = goals_of(&cluster(&[1])).unwrap_err().to_string();
        assert!(
            ended.contains("node 2 was removed from the cluster by a concurrent command"),
            "{ended}"
        );
    }
}
