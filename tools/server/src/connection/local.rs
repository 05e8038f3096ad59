//! Commands that the connection answers itself.

use coracle::service::Env;
use futures_util::FutureExt;

use super::clients::{self, client_name};
use super::context::{CommandResult, Context, Step};
use super::router::Router;
use super::{client_info, denials, users};
use crate::cluster::{ClusterCommand, Topology, cluster_reply, slot_of};
use crate::commands::info::REDIS_VERSION;
use crate::commands::{self, AclError, CommandError, Sub, config, integer, introspect, is, quoted};
use crate::fan_out::FanOut;
use crate::kv::op::Inspect;
use crate::limits::SLOTS;
use crate::refusal;
use crate::resp::{Args, Protocol, Writer, parse_i64};

/// Handles `HELLO`.
pub(super) fn hello<E: Env>(cx: &mut Context<E>, args: Args<'_>) -> CommandResult {
    let mut protocol = cx.client.protocol.get();
    if let Some(version) = args.get(1) {
        protocol = match parse_i64(version).ok_or(CommandError::ProtocolNotAnInteger)? {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err(CommandError::NoProtocol),
        };
    }
    let (mut name, mut credentials) = (None, None);
    let mut rest = args.from(2).iter();
    while let Some(option) = rest.next() {
        let refused = || CommandError::HelloOption(quoted(option));
        if is(option, "setname") {
            name = Some(client_name(rest.next().ok_or_else(refused)?)?);
        } else if is(option, "auth") {
            credentials = Some(rest.next().zip(rest.next()).ok_or_else(refused)?);
        } else {
            return Err(refused());
        }
    }
    if let Some((user, password)) = credentials
        && let Some(first) = users::log_in(cx, &args[0], user, password)?
    {
        return Ok(first);
    }
    if cx.client.login.is_missing() {
        return Err(AclError::NotLoggedIn.into());
    }
    cx.client.protocol.set(protocol);
    if let Some(name) = name {
        cx.client.name.replace(name);
    }
    let (id, role) = (cx.client.id, role(cx));
    cx.answer(|out| {
        out.map(7);
        out.text("server");
        out.text("redis");
        out.text("version");
        out.text(REDIS_VERSION);
        out.text("proto");
        out.integer(protocol.number().into());
        out.text("id");
        out.integer(id.cast_signed());
        out.text("mode");
        out.text("cluster");
        out.text("role");
        out.text(role);
        out.text("modules");
        out.array(0);
    })
}

/// Requests snapshots of all replicas on this core without waiting for them. `INFO` and
/// `LASTSAVE` report their progress.
pub(super) fn background_save<E: Env>(cx: &mut Context<E>, args: Args<'_>) -> CommandResult {
    match args.get(1) {
        None => {}
        // `SCHEDULE` has no effect, because a running snapshot never blocks the request.
        Some(option) if args.len() == 2 && is(option, "schedule") => {}
        Some(_) => return Err(CommandError::Syntax),
    }
    for shard in cx.server.shards(true) {
        if let Some(Err(why)) = cx.server.core.snapshot(shard).now_or_never() {
            return Err(CommandError::BackgroundSave(why.to_string()));
        }
    }
    cx.answer(|out| out.simple("Background saving started"))
}

fn role<E: Env>(cx: &Context<E>) -> &'static str {
    let topology = Topology::of(&cx.server.core.view());
    let myself = topology.myself.map(|place| &topology.nodes[place]);
    if myself.is_none_or(|node| node.is_master()) { "master" } else { "replica" }
}

/// Handles a subcommand.
pub(super) fn subcommand<E: Env>(
    cx: &mut Context<E>,
    router: &mut Router,
    sub: Sub,
    args: Args<'_>,
) -> CommandResult {
    match sub {
        Sub::ClientId => {
            let id = cx.client.id;
            cx.answer(|out| out.integer(id.cast_signed()))
        }
        Sub::ClientInfo => {
            let line = client_info::line(cx, &cx.client);
            cx.answer(|out| out.verbatim(&line))
        }
        Sub::ClientList => clients::list(cx, args),
        Sub::ClientGetname => {
            let name = cx.client.name.borrow().clone();
            cx.answer(|out| if name.is_empty() { out.null() } else { out.text(&name) })
        }
        Sub::ClientSetname => {
            let name = client_name(&args[2])?;
            cx.client.name.replace(name);
            cx.answer(|out| out.ok())
        }
        Sub::ClientSetinfo => clients::set_info(cx, &args[2], &args[3]),
        Sub::ClientKill => clients::kill(cx, args),
        Sub::ClientReply => clients::reply(cx, &args[2]),
        Sub::ClientNoEvict | Sub::ClientNoTouch => {
            let on = match &args[2] {
                mode if is(mode, "on") => true,
                mode if is(mode, "off") => false,
                _ => return Err(CommandError::Syntax),
            };
            if sub == Sub::ClientNoEvict {
                cx.client.no_evict.set(on);
            }
            cx.answer(|out| out.ok())
        }
        Sub::ClusterSlots => cluster(cx, ClusterCommand::Slots),
        Sub::ClusterShards => cluster(cx, ClusterCommand::Shards),
        Sub::ClusterNodes => cluster(cx, ClusterCommand::Nodes),
        Sub::ClusterInfo => cluster(cx, ClusterCommand::Info),
        Sub::ClusterMyid => cluster(cx, ClusterCommand::MyId),
        Sub::ClusterLinks => cluster(cx, ClusterCommand::Links),
        Sub::ClusterKeyslot => cx.answer(|out| out.integer(slot_of(&args[2]).into())),
        Sub::ClusterCountkeysinslot => {
            let slot = integer(&args[2])?;
            let slot = valid_slot(slot).ok_or(CommandError::InvalidSlot)?;
            Ok(Step::FanOut(FanOut::CountInSlot(slot)))
        }
        Sub::ClusterGetkeysinslot => {
            let (slot, count) = (integer(&args[2])?, integer(&args[3])?);
            match (valid_slot(slot), u64::try_from(count)) {
                (Some(slot), Ok(count)) => Ok(Step::FanOut(FanOut::KeysInSlot(slot, count))),
                _ => Err(CommandError::InvalidSlotOrCount),
            }
        }
        Sub::ClusterCountFailureReports => {
            known_node(cx, &args[2])?;
            cx.answer(|out| out.integer(0))
        }
        Sub::ClusterReplicas | Sub::ClusterSlaves => replicas(cx, &args[2]),
        Sub::CommandCount => cx.answer(|out| out.count(commands::all().len())),
        Sub::CommandDocs => cx.answer(|out| introspect::docs(args.from(2), out)),
        Sub::CommandInfo => cx.answer(|out| introspect::info(args.from(2), out)),
        Sub::CommandList => {
            let filter = introspect::ListFilter::read(args.from(2))?;
            cx.answer(|out| introspect::list(&filter, out))
        }
        Sub::CommandGetkeys => {
            let keys = introspect::keys(args.from(2))?;
            cx.answer(|out| {
                out.array(keys.len());
                keys.iter().for_each(|key| out.bulk(key));
            })
        }
        Sub::ConfigGet => {
            let server = cx.server.clone();
            cx.answer(|out| config::get(args.from(2), &server.settings, out))
        }
        Sub::ConfigSet => {
            config::set(args.from(2), &cx.server.settings)?;
            cx.server.publish_clients();
            cx.answer(|out| out.ok())
        }
        Sub::ConfigResetstat => {
            cx.server.stats.reset();
            cx.server.command_stats.reset();
            cx.answer(|out| out.ok())
        }
        Sub::ConfigRewrite => Err(CommandError::NoConfigFile),
        Sub::SessionOpen | Sub::SessionKeepalive | Sub::SessionClose => {
            router.session(cx, sub, args)
        }
        Sub::ObjectEncoding => Ok(router.inspect(cx, Inspect::Encoding, &args[2])),
        Sub::ObjectRefcount => Ok(router.inspect(cx, Inspect::References, &args[2])),
        Sub::ObjectFreq => Ok(router.inspect(cx, Inspect::Frequency, &args[2])),
        Sub::ObjectIdletime => Ok(router.inspect(cx, Inspect::IdleTime, &args[2])),
        Sub::MemoryUsage => match (args.len(), args.get(3)) {
            (3, _) => Ok(router.inspect(cx, Inspect::Memory, &args[2])),
            // `SAMPLES` has no effect, because values have no elements to sample.
            (5, Some(option)) if is(option, "samples") => {
                let samples = integer(&args[4])?;
                if samples < 0 {
                    return Err(CommandError::Syntax);
                }
                Ok(router.inspect(cx, Inspect::Memory, &args[2]))
            }
            _ => Err(CommandError::Syntax),
        },
        Sub::SlowlogGet => {
            let count = args.get(2).map_or(Some(10), parse_i64);
            let count = match count.ok_or(CommandError::SlowCount)? {
                -1 => usize::MAX,
                count => usize::try_from(count).map_err(|_| CommandError::SlowCount)?,
            };
            let server = cx.server.clone();
            cx.answer(|out| server.command_stats.slow_entries(count, out))
        }
        Sub::SlowlogLen => {
            let length = cx.server.command_stats.slow_len();
            cx.answer(|out| out.count(length))
        }
        Sub::SlowlogReset => {
            cx.server.command_stats.slow_reset();
            cx.answer(|out| out.ok())
        }
        Sub::LatencyLatest | Sub::LatencyHistory => cx.answer(|out| out.array(0)),
        Sub::LatencyReset => cx.answer(|out| out.integer(0)),
        Sub::AclWhoami => {
            let name = cx.client.login.name();
            cx.answer(|out| out.text(&name))
        }
        Sub::AclCat if denials::is_log(args) => denials::log(cx, args),
        Sub::AclCat => users::categories(cx, args),
        Sub::AclUsers | Sub::AclList | Sub::AclGetuser | Sub::AclDryrun => {
            users::read(cx, sub, args)
        }
        Sub::AclSetuser | Sub::AclDeluser => users::change(cx, sub, args),
        Sub::AclHelp
        | Sub::ObjectHelp
        | Sub::MemoryHelp
        | Sub::SlowlogHelp
        | Sub::LatencyHelp
        | Sub::ClientHelp
        | Sub::ClusterHelp
        | Sub::CommandHelp
        | Sub::ConfigHelp
        | Sub::SessionHelp => cx.answer(|out| introspect::help(&args[0], out)),
    }
}

fn cluster<E: Env>(cx: &mut Context<E>, command: ClusterCommand) -> CommandResult {
    let server = cx.server.clone();
    let shows_slots =
        matches!(command, ClusterCommand::Slots | ClusterCommand::Shards | ClusterCommand::Nodes);
    if shows_slots && server.is_finding_leaders() {
        return cx.answer(|out| out.error(refusal::FINDING_LEADERS));
    }
    cx.answer(|out| cluster_reply(command, &server.core.view(), out))
}

fn known_node<E: Env>(cx: &Context<E>, id: &[u8]) -> Result<(Topology, usize), CommandError> {
    let topology = Topology::of(&cx.server.core.view());
    let place = topology.nodes.iter().position(|node| node.id.as_bytes() == id);
    let place = place.ok_or_else(|| CommandError::UnknownNode(quoted(id)))?;
    Ok((topology, place))
}

fn replicas<E: Env>(cx: &mut Context<E>, id: &[u8]) -> CommandResult {
    let (topology, place) = known_node(cx, id)?;
    if !topology.nodes[place].is_master() {
        return Err(CommandError::NotAMaster);
    }
    let lines = topology.replica_lines(place);
    cx.answer(|out| {
        out.array(lines.len());
        lines.iter().for_each(|line| out.text(line));
    })
}

/// Writes the `ROLE` reply: this core's role and its master or replicas. The offset is always 0
/// because shard logs have no common offset.
pub(super) fn role_reply(topology: &Topology, out: &mut Writer<'_>) {
    let node = topology.myself.map(|place| &topology.nodes[place]);
    if let Some(master) = node.and_then(|node| node.replicates) {
        let master = &topology.nodes[master];
        out.array(5);
        out.text("slave");
        out.text(&master.host);
        out.integer(master.port.into());
        out.text(if master.up { "connected" } else { "connect" });
        return out.integer(0);
    }
    let replicas = node.map_or(&[][..], |node| &node.replicas);
    out.array(3);
    out.text("master");
    out.integer(0);
    out.array(replicas.len());
    for replica in replicas.iter().map(|place| &topology.nodes[*place]) {
        out.array(3);
        out.text(&replica.host);
        out.text(&replica.port.to_string());
        out.text("0");
    }
}

fn valid_slot(slot: i64) -> Option<u16> {
    u16::try_from(slot).ok().filter(|slot| *slot < SLOTS)
}
