//! A simulated Redis client that sends pipelines, follows `MOVED`, reconnects, and checks every
//! reply.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use coracle_base::ShardId;
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_resp::resp::{encode_command, parse};
use coracle_server::limits::REPLY_SHORT_BYTES_MAX;
use fastrand::Rng;
use futures_util::future::{Either, select, try_join};

use super::Users;
use super::history::{Call, Origin, Watched};
use super::model::{Reply, brief, show};
use super::script::{Command, Kind, Operation, Script, Session};
use crate::checks::hash_bytes;
use crate::env::SimEnv;
use crate::members::CLIENT_PORT;
use crate::net::{SimReader, SimWriter};

/// Errors after which a write may or may not take effect.
const UNKNOWN: [&str; 2] = ["UNKNOWN", "IOERR"];

/// Errors that guarantee that the command had no effect.
const NOT_DONE: [&str; 11] = [
    "MOVED",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "NOSPACE",
    "OOM",
    "UPGRADE",
    "EXECABORT",
    "CROSSSLOT",
    "NOSESSION",
    "SESSION",
    "ERR request too large",
];

struct Connection {
    id: u32,
    reader: SimReader,
    writer: SimWriter,
    /// Commands sent so far.
    sent: u32,
}

struct Client<'a> {
    users: &'a Users,
    env: SimEnv,
    rng: Rng,
    /// Open connections, by address.
    connections: BTreeMap<String, Connection>,
    /// The leader's address for each shard.
    leaders: Vec<Option<String>>,
    sessions: Vec<Option<Session>>,
    /// The keys that the current pipeline watches.
    watched: Vec<Watched>,
    watch_failed: bool,
    /// Whether a command on keys of the current pipeline has succeeded.
    succeeded: bool,
}

/// Runs one client; see [`Users::start`].
pub async fn work(users: &Users, env: SimEnv, rng: Rng, rounds: u32, end: Duration) {
    let shards = users.settings.shards;
    let mut client = Client {
        users,
        env,
        rng,
        connections: BTreeMap::new(),
        leaders: vec![None; shards as usize],
        sessions: vec![None; shards as usize],
        watched: Vec::new(),
        watch_failed: false,
        succeeded: false,
    };
    for _ in 0..rounds {
        if !users.next_round(&mut client.rng, end).await {
            break;
        }
        client.round(|script, shard| script.round(shard)).await;
    }
    while !client.round(|script, shard| script.probe(shard)).await {
        users.next_round(&mut client.rng, end).await;
    }
}

impl Client<'_> {
    /// Sends one pipeline. Returns true if a command on keys succeeded.
    async fn round(&mut self, draw: fn(Script<'_>, ShardId) -> Vec<Command>) -> bool {
        let users = self.users;
        let shard = ShardId(self.rng.u32(..users.settings.shards));
        let address = self.leaders[shard.0 as usize].take().unwrap_or_else(|| {
            let node = self.rng.usize(..users.settings.cores.len());
            format!("n{}:{}", node + 1, CLIENT_PORT + self.rng.u16(..users.settings.cores[node]))
        });
        let Ok(mut connection) = self.connection(&address).await else { return false };
        self.leaders[shard.0 as usize] = Some(address.clone());
        let commands = {
            let history = &mut *users.history.borrow_mut();
            let (rng, sessions) = (&mut self.rng, &mut self.sessions);
            draw(Script { mix: &users.mix, rng, history, sessions, commands: Vec::new() }, shard)
        };
        (self.watched, self.watch_failed, self.succeeded) = (Vec::new(), false, false);
        // Occasionally disconnect while commands are in flight.
        let hangs_up = self.rng.u8(..25) == 0;
        let timeout = if hangs_up { users.mix.pause(&mut self.rng) } else { users.timeout() };
        let is_complete = {
            let exchange = pin!(self.exchange(&mut connection, &commands));
            matches!(select(exchange, users.world.sleep(timeout)).await, Either::Left((Ok(()), _)))
        };
        if is_complete {
            self.connections.insert(address, connection);
        } else {
            users.world.count("resp.connection_lost");
            users
                .world
                .story(|| format!("connection {}: closed with replies missing", connection.id));
            self.leaders[shard.0 as usize].take_if(|_| !hangs_up);
        }
        self.succeeded
    }

    async fn connection(&mut self, address: &str) -> io::Result<Connection> {
        if let Some(connection) = self.connections.remove(address) {
            return Ok(connection);
        }
        let (reader, writer) = self.env.connect(address, self.users.timeout()).await?;
        let id = self.users.connections.replace(self.users.connections.get() + 1);
        self.users.world.story(|| format!("connection {id}: open to {address}"));
        Ok(Connection { id, reader, writer, sent: 0 })
    }

    /// Sends the commands without waiting for replies, and checks the replies as they arrive.
    async fn exchange(
        &mut self,
        connection: &mut Connection,
        commands: &[Command],
    ) -> io::Result<()> {
        let Connection { id, reader, writer, sent } = connection;
        let (users, id, first) = (self.users, *id, *sent);
        let calls = RefCell::new(Vec::new());
        let sending = async {
            for part in commands.chunk_by(|_, next| next.pause.is_zero()) {
                users.world.sleep(part[0].pause).await;
                let mut bytes = Vec::new();
                for command in part {
                    let origin = Origin { connection: id, number: *sent };
                    *sent += 1;
                    calls.borrow_mut().push(send(users, origin, command, &mut bytes));
                }
                writer.write_all(&mut vec![bytes.into()]).await?;
            }
            Ok(())
        };
        let receiving = async {
            let mut received = BytesMut::new();
            for (at, command) in commands.iter().enumerate() {
                let reply = next_reply(users, reader, &mut received).await?;
                let number = first + at as u32;
                users.world.story(|| {
                    format!(
                        "connection {id}: reply {number}: {}",
                        show(std::slice::from_ref(&reply))
                    )
                });
                let call = calls.borrow()[at];
                self.check(command, call, reply);
            }
            Ok(())
        };
        try_join(sending, receiving).await.map(|((), ())| ())
    }

    fn check(&mut self, command: &Command, call: Call, reply: Reply) {
        let (world, shard) = (&self.users.world, command.shard.0 as usize);
        match (&command.kind, reply) {
            (_, Reply::Error(text)) => self.failed(command, &text),
            (Kind::Plain(operation), reply) => self.done(call, operation, &[reply], &[]),
            (Kind::Exec(_), Reply::Nil) if self.watch_failed || !self.watched.is_empty() => {
                world.count("resp.watch_aborted");
                command
                    .write()
                    .into_iter()
                    .for_each(|id| self.users.history.borrow_mut().refused(id));
            }
            (Kind::Exec(_), Reply::Array(_)) if self.watch_failed => {
                self.fail("watch", format!("EXEC succeeded after a failed WATCH: {call:?}"));
            }
            (Kind::Exec(operation), Reply::Array(replies)) => {
                let watched = std::mem::take(&mut self.watched);
                world.count(if watched.is_empty() {
                    "resp.transactions"
                } else {
                    "resp.watch_held"
                });
                self.done(call, operation, &replies, &watched);
            }
            (Kind::Once(id), Reply::Array(reply)) if reply.len() == 2 => {
                let is_duplicate = reply[1] == Reply::Integer(1);
                world.count(if is_duplicate { "resp.once_duplicate" } else { "resp.once" });
                self.done(call, &Operation::Write(*id), &reply[..1], &[]);
                // Half of the time, keep the request for resending, as if its reply had been lost.
                if let Some(session) = self.sessions[shard].as_mut().filter(|_| self.rng.bool()) {
                    session.repeat = None;
                }
            }
            (Kind::Watch(key), Reply::Simple(_)) => {
                let since = *self.users.history.borrow().window(call).end();
                self.watched.push(Watched { key: *key, since });
            }
            (Kind::OpenSession, Reply::Array(fields)) if fields.len() >= 2 => {
                let id = fields[1].text().unwrap_or_default().into();
                self.sessions[shard] = Some(Session { id, request: 0, repeat: None });
            }
            (Kind::Queue | Kind::Flush, Reply::Simple(_)) => {}
            (_, reply) => self.unexpected(command, &show(&[reply])),
        }
    }

    fn done(&mut self, call: Call, operation: &Operation, replies: &[Reply], watched: &[Watched]) {
        let mut history = self.users.history.borrow_mut();
        self.succeeded = true;
        self.users.tally.borrow_mut().replied += 1;
        match operation {
            Operation::Write(id) => {
                self.users.world.count("resp.writes");
                history.written(call, *id, replies, watched);
            }
            Operation::Read(steps) => {
                self.users.world.count("resp.reads");
                let latest = history.read(call, steps, replies, watched);
                // This read follows the `WATCH`, so each watch began no later than the read's
                // position.
                self.watched
                    .iter_mut()
                    .for_each(|watched| watched.since = watched.since.min(latest));
            }
        }
    }

    fn failed(&mut self, command: &Command, error: &str) {
        let (users, shard) = (self.users, command.shard.0 as usize);
        let is_one_of = |codes: &[&str]| codes.iter().any(|code| error.starts_with(code));
        if is_one_of(&NOT_DONE) {
            users.tally.borrow_mut().refused += 1;
            command.write().into_iter().for_each(|id| users.history.borrow_mut().refused(id));
        } else if is_one_of(&UNKNOWN) {
            users.tally.borrow_mut().unknown += 1;
        } else {
            self.unexpected(command, error);
        }
        if let Kind::Watch(_) = command.kind {
            users.world.count("resp.watch_failed");
            self.watch_failed = true;
        }
        if error.starts_with("MOVED") {
            users.world.count("resp.moved");
            self.leaders[shard] = error.rsplit(' ').next().map(str::to_owned);
        } else if is_one_of(&["CLUSTERDOWN", "IOERR"]) {
            self.leaders[shard] = None;
        } else if error.starts_with("NOSESSION") {
            self.sessions[shard] = None;
        }
    }

    fn unexpected(&self, command: &Command, reply: &str) {
        self.fail("reply", format!("{} was answered {reply}", words(command)));
    }

    fn fail(&self, invariant: &'static str, message: String) {
        self.users.history.borrow_mut().fail(invariant, message);
    }
}

/// Appends a command to `bytes` and records it as sent.
fn send(users: &Users, origin: Origin, command: &Command, bytes: &mut Vec<u8>) -> Call {
    let Origin { connection, number } = origin;
    users.world.story(|| format!("connection {connection}: command {number}: {}", words(command)));
    encode_command(bytes, &Vec::from_iter(command.args.iter().map(|arg| &arg[..])));
    let mut history = users.history.borrow_mut();
    if let Kind::Flush = command.kind {
        history.send_flush();
    }
    history.send(command.shard, Some(origin), command.write())
}

async fn next_reply(
    users: &Users,
    reader: &mut SimReader,
    received: &mut BytesMut,
) -> io::Result<Reply> {
    loop {
        let parsed = parse(received).map_err(|error| {
            users.history.borrow_mut().fail("reply", error.to_string());
            io::Error::other(error)
        })?;
        if let Some((reply, length)) = parsed {
            let reply = reply.into_owned();
            users.world.trace(length as u64, hash_bytes(&received[..length.min(64)]));
            if length > REPLY_SHORT_BYTES_MAX {
                users.world.count("resp.long_replies");
            }
            received.advance(length);
            return Ok(reply);
        }
        received.reserve(8 << 10);
        if reader.read(received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

fn words(command: &Command) -> String {
    command.args.iter().map(|arg| brief(arg)).collect::<Vec<_>>().join(" ")
}
