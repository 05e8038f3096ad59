//! Draws the pipelines that RESP clients send.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_server::limits::REPLY_SHORT_BYTES_MAX;
use fastrand::Rng;

use super::history::History;
use super::model::{Key, Names, Step, WriteId};
use crate::settings::{Settings, one_of};

/// The command mix of a run. A run with few kinds of commands finds more races between them than a
/// run with all kinds.
pub struct Mix {
    pub names: Names,
    shards: u32,
    /// Maximum number of commands in a plain pipeline.
    pipeline_max: u32,
    /// Fractions of the pipelines that use `WATCH` and `FLUSHALL`, respectively.
    watches: f64,
    flushes: f64,
    /// Fractions of transactions, session writes and reads among the commands of a plain pipeline.
    transactions: f64,
    once: f64,
    reads: f64,
    /// Fractions of the written values that are long and that expire, respectively.
    long: f64,
    expiring: f64,
    long_bytes: usize,
    /// Whether keys are also set conditionally, and have their deadlines changed.
    pub is_varied: bool,
    /// Maximum pause, roughly the duration of a few commits.
    pause_us_max: u64,
    /// The time from one round to the next.
    pub period_ms: u64,
}

impl Mix {
    pub fn draw(rng: &mut Rng, settings: &Settings, is_varied: bool) -> Self {
        let (watches, flushes) = one_of(rng, &[(0.0, 0.0), (0.0, 0.0), (0.3, 0.05), (0.5, 0.4)]);
        Self {
            names: Names::new(settings.shards),
            shards: settings.shards,
            pipeline_max: one_of(rng, &[2, 4, 10]),
            watches,
            flushes,
            transactions: one_of(rng, if is_varied { &[0.15, 0.4] } else { &[0.0, 0.15] }),
            once: one_of(rng, &[0.0, 0.2]),
            reads: one_of(rng, &[0.3, 0.6]),
            long: one_of(rng, &[0.0, 0.7]),
            expiring: one_of(rng, &[0.0, 0.3, 0.7]),
            long_bytes: settings.value_bytes_max,
            is_varied,
            pause_us_max: 2000 + 3000 * settings.flush_ms_max,
            period_ms: settings.burst_ms.max(1),
        }
    }

    pub fn pause(&self, rng: &mut Rng) -> Duration {
        Duration::from_micros(rng.u64(..self.pause_us_max))
    }

    fn key(&self, rng: &mut Rng) -> Key {
        one_of(rng, &[Key::A, Key::A, Key::B])
    }

    /// Returns a read whose reply is long if a value is long. Repeating keys produces a long reply
    /// from values that are cheap to store.
    fn long_read(&self) -> Step {
        let times = REPLY_SHORT_BYTES_MAX / self.long_bytes.max(1000);
        Step::MGet([[Key::A, Key::B].repeat(times), Key::ALL.to_vec()].concat())
    }

    fn read(&self, rng: &mut Rng) -> Step {
        if rng.f64() < self.long / 10.0 {
            return self.long_read();
        }
        match rng.u8(..6) {
            // Reading all keys at once identifies the shard's state almost uniquely.
            0..3 => Step::MGet(Key::ALL.to_vec()),
            3 => Step::Get(Key::Counter),
            _ => Step::Get(self.key(rng)),
        }
    }

    fn set(&self, rng: &mut Rng, key: Key, id: WriteId) -> Step {
        let bytes = if rng.f64() < self.long { self.long_bytes } else { 0 };
        let ttl_ms = self.ttl_ms(rng);
        Step::Set(key, id.value(bytes), (rng.f64() < self.expiring).then_some(ttl_ms))
    }

    /// Returns a time to live that ends during this round, or so shortly before the next that the
    /// server may not have noticed yet.
    fn ttl_ms(&self, rng: &mut Rng) -> u64 {
        let jitter_ms = rng.u64(1..=self.pause_us_max / 500);
        if rng.bool() { jitter_ms } else { self.period_ms.saturating_sub(jitter_ms).max(1) }
    }

    /// Returns a step of a transaction that writes.
    fn queued(&self, rng: &mut Rng, id: WriteId) -> Step {
        if !self.is_varied || rng.bool() {
            return if rng.bool() { self.read(rng) } else { self.write(rng, id) };
        }
        let key = self.key(rng);
        match rng.u8(..6) {
            0 => Step::ExpireAt(key, 1),
            1 | 2 => Step::Persist(key),
            _ => Step::Expire(key, self.ttl_ms(rng)),
        }
    }

    /// Returns a write that always changes the state and has its id in its value.
    fn store(&self, rng: &mut Rng, id: WriteId) -> Step {
        let key = self.key(rng);
        if rng.bool() { self.set(rng, key, id) } else { Step::Append(key, id.value(0)) }
    }

    fn write(&self, rng: &mut Rng, id: WriteId) -> Step {
        match rng.u8(..8) {
            0 => Step::Del(self.key(rng), id),
            1 | 2 => Step::Incr(id),
            3 if self.is_varied => Step::SetNx(self.key(rng), id.value(0)),
            _ => self.store(rng, id),
        }
    }
}

/// The effect of a command or transaction on keys.
#[derive(Clone, Debug)]
pub enum Operation {
    Read(Vec<Step>),
    Write(WriteId),
}

/// How the reply to a command is checked.
#[derive(Clone, Debug)]
pub enum Kind {
    Plain(Operation),
    Exec(Operation),
    Once(WriteId),
    Watch(Key),
    /// `MULTI`, or a command that is queued.
    Queue,
    Flush,
    OpenSession,
}

#[derive(Clone, Debug)]
pub struct Command {
    pub shard: ShardId,
    pub args: Vec<Bytes>,
    pub kind: Kind,
    /// If nonzero, the preceding commands are sent separately, and this one follows after the
    /// pause.
    pub pause: Duration,
}

impl Command {
    pub fn write(&self) -> Option<WriteId> {
        match self.kind {
            Kind::Plain(Operation::Write(id))
            | Kind::Exec(Operation::Write(id))
            | Kind::Once(id) => Some(id),
            _ => None,
        }
    }
}

/// A client's session with a shard.
#[derive(Clone, Debug)]
pub struct Session {
    pub id: Bytes,
    /// The number of the latest request.
    pub request: u64,
    /// The latest request, while it still has to be resent.
    pub repeat: Option<WriteId>,
}

/// A pipeline that is being drawn.
pub struct Script<'a> {
    pub mix: &'a Mix,
    pub rng: &'a mut Rng,
    pub history: &'a mut History,
    /// The session for each shard.
    pub sessions: &'a mut [Option<Session>],
    pub commands: Vec<Command>,
}

impl Script<'_> {
    /// Draws one round of commands, most of them for `shard`.
    pub fn round(mut self, shard: ShardId) -> Vec<Command> {
        let choice = self.rng.f64();
        if choice < self.mix.watches {
            self.watch(shard);
        } else if choice < self.mix.watches + self.mix.flushes {
            self.push(shard, vec!["FLUSHALL".into()], Kind::Flush);
            self.read(shard);
        } else if self.rng.u8(..5) < 2 {
            // Send only reads, so that no preceding write restricts how the server executes them.
            if self.rng.f64() < self.mix.long / 2.0 {
                (0..3).for_each(|_| self.read_step(shard, self.mix.long_read()));
            }
            (0..self.rng.u32(2..=4)).for_each(|_| self.read(shard));
        } else {
            if self.rng.bool() {
                // A write after a read makes the server send the next reads through the log.
                self.read(shard);
                self.write(shard, Mix::write);
            }
            for _ in 0..self.rng.u32(1..=self.mix.pipeline_max) {
                let other = ShardId(self.rng.u32(..self.mix.shards));
                let shard = if self.rng.u8(..5) == 0 { other } else { shard };
                self.any(shard);
            }
        }
        self.commands
    }

    /// Draws a single read.
    pub fn probe(mut self, shard: ShardId) -> Vec<Command> {
        self.read(shard);
        self.commands
    }

    fn any(&mut self, shard: ShardId) {
        if self.rng.f64() < self.mix.transactions {
            self.transaction(shard);
        } else if self.rng.f64() < self.mix.once {
            self.once(shard);
        } else if self.rng.f64() < self.mix.reads {
            self.read(shard);
        } else {
            self.write(shard, Mix::write);
        }
    }

    fn push(&mut self, shard: ShardId, args: Vec<Bytes>, kind: Kind) {
        let pauses = self.rng.u8(..10) == 0;
        let pause = if pauses { self.mix.pause(self.rng) } else { Duration::ZERO };
        self.commands.push(Command { shard, args, kind, pause });
    }

    fn read(&mut self, shard: ShardId) {
        let step = self.mix.read(self.rng);
        self.read_step(shard, step);
    }

    fn read_step(&mut self, shard: ShardId, step: Step) {
        let args = self.mix.names.command(shard, &step);
        self.push(shard, args, Kind::Plain(Operation::Read(vec![step])));
    }

    fn write(&mut self, shard: ShardId, draw: impl FnOnce(&Mix, &mut Rng, WriteId) -> Step) {
        let id = self.history.new_write(shard, |id| vec![draw(self.mix, self.rng, id)]);
        let args = self.mix.names.command(shard, &self.history.steps(id)[0]);
        self.push(shard, args, Kind::Plain(Operation::Write(id)));
    }

    fn transaction(&mut self, shard: ShardId) {
        let (mix, rng) = (self.mix, &mut *self.rng);
        let count = rng.u32(1..=3);
        let (steps, operation) = if rng.u8(..4) == 0 {
            let steps: Vec<Step> = (0..count).map(|_| mix.read(rng)).collect();
            (steps.clone(), Operation::Read(steps))
        } else {
            let id = self.history.new_write(shard, |id| {
                let mut steps = Vec::new();
                for _ in 0..count {
                    steps.push(mix.queued(rng, id));
                }
                // This write ensures that the state shows whether the transaction was applied.
                steps.push(mix.store(rng, id));
                steps
            });
            (self.history.steps(id).to_vec(), Operation::Write(id))
        };
        self.push(shard, vec!["MULTI".into()], Kind::Queue);
        for step in &steps {
            self.push(shard, mix.names.command(shard, step), Kind::Queue);
        }
        self.push(shard, vec!["EXEC".into()], Kind::Exec(operation));
    }

    /// Adds a check-and-set. The transaction is sent regardless of the reply to `WATCH`.
    fn watch(&mut self, shard: ShardId) {
        let key = self.mix.key(self.rng);
        if self.rng.u8(..3) > 0 {
            self.write(shard, |mix, rng, id| mix.set(rng, key, id));
        }
        let mut args = vec!["WATCH".into(), self.mix.names.of(shard, key)];
        if self.rng.u8(..16) == 0 {
            args.push("a key of another slot".into());
        }
        self.push(shard, args, Kind::Watch(key));
        self.read_step(shard, Step::Get(key));
        let multi = self.commands.len();
        self.transaction(shard);
        if self.rng.bool() {
            self.commands[multi].pause = self.mix.pause(self.rng);
        }
    }

    fn once(&mut self, shard: ShardId) {
        let (mix, rng) = (self.mix, &mut *self.rng);
        let Some(session) = &mut self.sessions[shard.0 as usize] else {
            let args = vec!["SESSION".into(), "OPEN".into(), mix.names.of(shard, Key::A)];
            return self.push(shard, args, Kind::OpenSession);
        };
        let id = *session.repeat.get_or_insert_with(|| {
            session.request += 1;
            let step = |id| vec![if rng.bool() { Step::Incr(id) } else { mix.store(rng, id) }];
            self.history.new_write(shard, step)
        });
        let request = Bytes::from(session.request.to_string());
        let mut args = vec!["ONCE".into(), session.id.clone(), request.clone(), request];
        args.extend(mix.names.command(shard, &self.history.steps(id)[0]));
        self.push(shard, args, Kind::Once(id));
    }
}
