//! Commands that the connection answers itself.

use std::time::Duration;

use coracle_engine::env::Env;
use futures_util::FutureExt;

use super::acl::AclError;
use super::cluster::{ClusterCommand, Topology, cluster_reply, slot_of};
use super::commands::{self, CommandError, Local, Sub, config, introspect, quoted};
use super::fan::FanRequest;
use super::kv::op::Inspect;
use super::limits::{CLIENT_NAME_BYTES_MAX, SLOTS};
use super::refusal;
use super::resp::{Args, Protocol, Writer, parse_i64};
use super::session::{Session, Step};
use super::watch::Watching;

/// Result of a locally answered command.
pub(super) type Answered = Result<Step, CommandError>;

/// The Redis version whose behavior this server emulates. Clients use it to detect features.
pub(super) const REDIS_VERSION: &str = "7.0.15";

impl<E: Env> Session<E> {
    pub(super) fn answer(&mut self, write: impl FnOnce(&mut Writer<'_>)) -> Answered {
        self.reply(write);
        Ok(Step::Next)
    }

    pub(super) fn local(&mut self, local: Local, args: Args<'_>) -> Answered {
        match local {
            Local::Ping => match args.len() {
                1 => {
                    self.push_reply(bytes::Bytes::from_static(b"+PONG\r\n"));
                    Ok(Step::Next)
                }
                2 => self.answer(|out| out.bulk(&args[1])),
                _ => Err(CommandError::WrongArity("ping".to_owned())),
            },
            Local::Echo => self.answer(|out| out.bulk(&args[1])),
            Local::Hello => self.hello(args),
            Local::Select => match parse_i64(&args[1]) {
                Some(0) => self.answer(|out| out.ok()),
                Some(_) => Err(CommandError::Select),
                None => Err(CommandError::NotAnInteger),
            },
            Local::Auth => self.auth(args),
            Local::Time => {
                let now = Duration::from_millis(self.now_ms);
                self.answer(|out| {
                    out.array(2);
                    out.text(&now.as_secs().to_string());
                    out.text(&now.subsec_micros().to_string());
                })
            }
            Local::Quit => {
                self.reply(|out| out.ok());
                Ok(Step::Close)
            }
            Local::Reset => {
                self.end_transaction();
                self.client.protocol.set(Protocol::Resp2);
                self.client.readonly.set(false);
                self.client.name.take();
                self.client.login.reset(&self.server.users.borrow());
                self.answer(|out| out.simple("RESET"))
            }
            Local::Multi => self.multi(),
            Local::Exec => self.exec(),
            Local::Discard => self.discard(),
            Local::Unwatch => {
                self.server.watches.reset(&self.client, Watching::Nothing);
                self.answer(|out| out.ok())
            }
            Local::Asking => self.answer(|out| out.ok()),
            Local::Role => {
                let topology = Topology::of(&self.server.core.view());
                self.answer(|out| role_reply(&topology, out))
            }
            Local::BgSave => self.background_save(args),
            Local::LastSave => {
                let seconds = self.server.core.counters().snapshot_oldest_ms / 1000;
                self.answer(|out| out.integer(seconds.cast_signed()))
            }
            Local::ReadOnly | Local::ReadWrite => {
                self.client.readonly.set(local == Local::ReadOnly);
                self.answer(|out| out.ok())
            }
        }
    }

    fn hello(&mut self, args: Args<'_>) -> Answered {
        let mut protocol = self.client.protocol.get();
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
            if option.eq_ignore_ascii_case(b"setname") {
                name = Some(client_name(rest.next().ok_or_else(refused)?)?);
            } else if option.eq_ignore_ascii_case(b"auth") {
                credentials = Some(rest.next().zip(rest.next()).ok_or_else(refused)?);
            } else {
                return Err(refused());
            }
        }
        if let Some((user, password)) = credentials
            && let Some(first) = self.log_in(user, password)?
        {
            return Ok(first);
        }
        if self.client.login.is_missing() {
            return Err(AclError::NotLoggedIn.into());
        }
        self.client.protocol.set(protocol);
        if let Some(name) = name {
            self.client.name.replace(name);
        }
        let (id, role) = (self.client.id, self.role());
        self.answer(|out| {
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
    fn background_save(&mut self, args: Args<'_>) -> Answered {
        match args.get(1) {
            None => {}
            // `SCHEDULE` has no effect, because a running snapshot never blocks the request.
            Some(option) if args.len() == 2 && option.eq_ignore_ascii_case(b"schedule") => {}
            Some(_) => return Err(CommandError::Syntax),
        }
        for shard in self.server.shards(true) {
            if let Some(Err(why)) = self.server.core.snapshot(shard).now_or_never() {
                return Err(CommandError::BackgroundSave(why.to_string()));
            }
        }
        self.answer(|out| out.simple("Background saving started"))
    }

    fn role(&self) -> &'static str {
        let topology = Topology::of(&self.server.core.view());
        let myself = topology.myself.map(|place| &topology.nodes[place]);
        if myself.is_none_or(|node| node.is_master()) { "master" } else { "replica" }
    }

    pub(super) fn subcommand(&mut self, sub: Sub, args: Args<'_>) -> Answered {
        match sub {
            Sub::ClientId => {
                let id = self.client.id;
                self.answer(|out| out.integer(id.cast_signed()))
            }
            Sub::ClientInfo => {
                let line = self.client_line(&self.client);
                self.answer(|out| out.verbatim(&line))
            }
            Sub::ClientList => self.client_list(args),
            Sub::ClientGetname => {
                let name = self.client.name.borrow().clone();
                self.answer(|out| if name.is_empty() { out.null() } else { out.text(&name) })
            }
            Sub::ClientSetname => {
                let name = client_name(&args[2])?;
                self.client.name.replace(name);
                self.answer(|out| out.ok())
            }
            Sub::ClientSetinfo => self.client_setinfo(&args[2], &args[3]),
            Sub::ClientKill => self.client_kill(args),
            Sub::ClientReply => self.client_reply(&args[2]),
            Sub::ClientNoEvict | Sub::ClientNoTouch => {
                let on = match &args[2] {
                    mode if mode.eq_ignore_ascii_case(b"on") => true,
                    mode if mode.eq_ignore_ascii_case(b"off") => false,
                    _ => return Err(CommandError::Syntax),
                };
                if sub == Sub::ClientNoEvict {
                    self.client.no_evict.set(on);
                }
                self.answer(|out| out.ok())
            }
            Sub::ClusterSlots => self.cluster(ClusterCommand::Slots),
            Sub::ClusterShards => self.cluster(ClusterCommand::Shards),
            Sub::ClusterNodes => self.cluster(ClusterCommand::Nodes),
            Sub::ClusterInfo => self.cluster(ClusterCommand::Info),
            Sub::ClusterMyid => self.cluster(ClusterCommand::MyId),
            Sub::ClusterLinks => self.cluster(ClusterCommand::Links),
            Sub::ClusterKeyslot => self.answer(|out| out.integer(slot_of(&args[2]).into())),
            Sub::ClusterCountkeysinslot => {
                let slot = parse_i64(&args[2]).ok_or(CommandError::NotAnInteger)?;
                let slot = valid_slot(slot).ok_or(CommandError::InvalidSlot)?;
                Ok(Step::Fan(FanRequest::CountInSlot(slot)))
            }
            Sub::ClusterGetkeysinslot => {
                let number = |text| parse_i64(text).ok_or(CommandError::NotAnInteger);
                let (slot, count) = (number(&args[2])?, number(&args[3])?);
                match (valid_slot(slot), u64::try_from(count)) {
                    (Some(slot), Ok(count)) => Ok(Step::Fan(FanRequest::KeysInSlot(slot, count))),
                    _ => Err(CommandError::InvalidSlotOrCount),
                }
            }
            Sub::ClusterCountFailureReports => {
                self.known_node(&args[2])?;
                self.answer(|out| out.integer(0))
            }
            Sub::ClusterReplicas | Sub::ClusterSlaves => self.replicas(&args[2]),
            Sub::CommandCount => self.answer(|out| out.count(commands::all().len())),
            Sub::CommandDocs => self.answer(|out| introspect::docs(args.from(2), out)),
            Sub::CommandInfo => self.answer(|out| introspect::info(args.from(2), out)),
            Sub::CommandList => {
                let filter = introspect::ListFilter::read(args.from(2))?;
                self.answer(|out| introspect::list(&filter, out))
            }
            Sub::CommandGetkeys => {
                let keys = introspect::keys(args.from(2))?;
                self.answer(|out| {
                    out.array(keys.len());
                    keys.iter().for_each(|key| out.bulk(key));
                })
            }
            Sub::ConfigGet => {
                let server = self.server.clone();
                self.answer(|out| config::get(args.from(2), &server.settings, out))
            }
            Sub::ConfigSet => {
                config::set(args.from(2), &self.server.settings)?;
                self.answer(|out| out.ok())
            }
            Sub::ConfigResetstat => {
                self.server.stats.reset();
                self.server.record.reset();
                self.answer(|out| out.ok())
            }
            Sub::ConfigRewrite => Err(CommandError::NoConfigFile),
            Sub::SessionOpen | Sub::SessionKeepalive | Sub::SessionClose => {
                self.client_session(sub, args)
            }
            Sub::ObjectEncoding => Ok(self.inspect(Inspect::Encoding, &args[2])),
            Sub::ObjectRefcount => Ok(self.inspect(Inspect::References, &args[2])),
            Sub::ObjectFreq => Ok(self.inspect(Inspect::Frequency, &args[2])),
            Sub::ObjectIdletime => Ok(self.inspect(Inspect::IdleTime, &args[2])),
            Sub::MemoryUsage => match (args.len(), args.get(3)) {
                (3, _) => Ok(self.inspect(Inspect::Memory, &args[2])),
                // `SAMPLES` has no effect, because values have no elements to sample.
                (5, Some(option)) if option.eq_ignore_ascii_case(b"samples") => {
                    let samples = parse_i64(&args[4]).ok_or(CommandError::NotAnInteger)?;
                    if samples < 0 {
                        return Err(CommandError::Syntax);
                    }
                    Ok(self.inspect(Inspect::Memory, &args[2]))
                }
                _ => Err(CommandError::Syntax),
            },
            Sub::SlowlogGet => {
                let count = args.get(2).map_or(Some(10), parse_i64);
                let count = match count.ok_or(CommandError::SlowCount)? {
                    -1 => usize::MAX,
                    count => usize::try_from(count).map_err(|_| CommandError::SlowCount)?,
                };
                let server = self.server.clone();
                self.answer(|out| server.record.slow_entries(count, out))
            }
            Sub::SlowlogLen => {
                let length = self.server.record.slow_len();
                self.answer(|out| out.count(length))
            }
            Sub::SlowlogReset => {
                self.server.record.slow_reset();
                self.answer(|out| out.ok())
            }
            Sub::LatencyLatest | Sub::LatencyHistory => self.answer(|out| out.array(0)),
            Sub::LatencyReset => self.answer(|out| out.integer(0)),
            Sub::AclWhoami => {
                let name = self.client.login.name();
                self.answer(|out| out.text(&name))
            }
            Sub::AclCat => self.acl_categories(args),
            Sub::AclUsers | Sub::AclList | Sub::AclGetuser | Sub::AclDryrun => {
                self.acl_read(sub, args)
            }
            Sub::AclSetuser | Sub::AclDeluser => self.acl_change(sub, args),
            Sub::AclHelp
            | Sub::ObjectHelp
            | Sub::MemoryHelp
            | Sub::SlowlogHelp
            | Sub::LatencyHelp
            | Sub::ClientHelp
            | Sub::ClusterHelp
            | Sub::CommandHelp
            | Sub::ConfigHelp
            | Sub::SessionHelp => self.answer(|out| introspect::help(&args[0], out)),
        }
    }

    fn cluster(&mut self, command: ClusterCommand) -> Answered {
        let server = self.server.clone();
        let shows_slots = matches!(
            command,
            ClusterCommand::Slots | ClusterCommand::Shards | ClusterCommand::Nodes
        );
        if shows_slots && server.is_finding_leaders() {
            return self.answer(|out| out.error(refusal::FINDING_LEADERS));
        }
        self.answer(|out| cluster_reply(command, &server.core.view(), out))
    }

    fn known_node(&self, id: &[u8]) -> Result<(Topology, usize), CommandError> {
        let topology = Topology::of(&self.server.core.view());
        let place = topology.nodes.iter().position(|node| node.id.as_bytes() == id);
        let place = place.ok_or_else(|| CommandError::UnknownNode(quoted(id)))?;
        Ok((topology, place))
    }

    fn replicas(&mut self, id: &[u8]) -> Answered {
        let (topology, place) = self.known_node(id)?;
        if !topology.nodes[place].is_master() {
            return Err(CommandError::NotAMaster);
        }
        let lines = topology.replica_lines(place);
        self.answer(|out| {
            out.array(lines.len());
            lines.iter().for_each(|line| out.text(line));
        })
    }
}

/// Writes the `ROLE` reply: this core's role and its master or replicas. The offset is always 0
/// because shard logs have no common offset.
fn role_reply(topology: &Topology, out: &mut Writer<'_>) {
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

/// Returns `text` as a string if it is short enough and has no spaces or control characters.
pub(super) fn printable(text: &[u8]) -> Option<String> {
    let fits = text.len() <= CLIENT_NAME_BYTES_MAX && text.iter().all(u8::is_ascii_graphic);
    fits.then(|| String::from_utf8_lossy(text).into_owned())
}

fn client_name(text: &[u8]) -> Result<String, CommandError> {
    printable(text).ok_or(CommandError::ClientName)
}
