//! [`Mixer`]: a state machine whose state and replies depend on everything that it sees.

use std::time::{Duration, UNIX_EPOCH};

use bytes::{Buf, Bytes, BytesMut};
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::hook::{HookCall, HookTimes, LeaderHook};
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::schema::rechecked_by_apply;
use coracle_shard::machine::versions::{Schema, scope};
use coracle_shard::services::effects;
use coracle_shard::services::effects::{Savepoint, TimerId};
use coracle_shard::{
    Apply, BufferedSnapshot, Restore, SnapshotError, SnapshotStream, StateMachine,
};

use super::generator::{Check, START_MS, Setup};
use super::saw;

/// The first bytes of commands, repeated to make them more frequent.
///
/// A command sets a `t`imer, `c`ancels one, `e`mits events, `u`ndoes its effects, `d`eletes data or
/// needs `v`ersion 2. Or its reply is `l`arge, is `n`othing, or looks like that to a `m`alformed
/// entry.
pub(super) const OPERATIONS: &[u8] = b"ttttcceeeeeuuddvvlnnmxxx";

pub(super) fn frees_space(command: &[u8]) -> bool {
    command.starts_with(b"d")
}

fn check(command: &[u8]) -> Result<u32, String> {
    match command.first() {
        Some(b'!') => Err("it is unreadable".to_owned()),
        Some(b'v') => Ok(2),
        _ => Ok(1),
    }
}

#[derive(Clone, Copy)]
pub(super) struct Mixer {
    pub(super) setup: Setup,
    hash: u64,
    last_timer: u64,
}

impl Mixer {
    pub(super) fn new(setup: Setup) -> Self {
        Self { setup, hash: 0, last_timer: 0 }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        [self.hash.to_le_bytes(), self.last_timer.to_le_bytes()].concat()
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.setup.has_deadline.then_some(START_MS + self.hash % 20_000)
    }

    pub(super) fn expire(&mut self) {
        saw("expired data");
        self.mix_context();
        self.emit();
    }

    fn mix(&mut self, number: u64) {
        self.hash = (self.hash ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ 1;
    }

    fn mix_context(&mut self) {
        let now = effects::now().map(|it| it.duration_since(UNIX_EPOCH).unwrap());
        self.mix(now.map_or(0, |it| it.as_millis() as u64));
        self.mix(versions::in_effect().into());
        self.mix(scope::is_timer().into());
        self.mix(effects::history().0);
    }

    fn set_timer(&mut self, delay_ms: u64) {
        let command = [OPERATIONS[(self.hash % OPERATIONS.len() as u64) as usize], self.hash as u8];
        let timer = effects::after(Duration::from_millis(delay_ms), &command);
        self.last_timer = timer.map_or(0, |it| it.0);
        self.mix(self.last_timer);
    }

    fn cancel_timer(&mut self) {
        if effects::cancel(TimerId(self.last_timer)) {
            saw("a cancelled timer");
            self.mix(1);
        }
    }

    fn emit(&mut self) {
        // A machine that runs on the core promises to emit nothing.
        if self.setup.uses_services && !self.setup.runs_on_core {
            let is_taken = effects::emit(self.hash.to_le_bytes()).is_ok();
            self.mix(is_taken.into());
        }
    }
}

impl StateMachine for Mixer {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        assert!(reply.is_empty(), "entry {} found an earlier reply in its buffer", entry.index);
        self.mix(entry.shard.0.into());
        self.mix(entry.index.0);
        self.mix(entry.term.0);
        self.mix(Digest::of(entry.payload).into());
        self.mix_context();
        if scope::is_timer() {
            saw("a fired timer");
        }
        match entry.payload[..] {
            [b't', delay, ..] => self.set_timer(8 * u64::from(delay)),
            [b'c', ..] => self.cancel_timer(),
            [b'e', count, ..] => (0..=count % 2).for_each(|_| self.emit()),
            [b'u', ..] => {
                saw("undone effects");
                let savepoint = Savepoint::here();
                self.cancel_timer();
                self.set_timer(0);
                self.emit();
                savepoint.roll_back();
            }
            [b'l', size, ..] => {
                saw("a large reply");
                // The last two end a run of replies, and the last replaces the journal with a base.
                reply.resize([300, 300, 5000, 17_000, 66_000][usize::from(size % 5)], b'l');
            }
            [b'n', ..] => return,
            [b'm', ..] => return reply.extend_from_slice(&[0xd8]),
            _ => {}
        }
        reply.extend_from_slice(b"=");
        reply.extend_from_slice(&self.hash.to_le_bytes());
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(request);
        reply.extend_from_slice(&self.encode());
        reply.extend_from_slice(&versions::in_effect().to_le_bytes());
    }

    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(b"read");
        self.query(payload, reply);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        frees_space(payload)
    }

    fn memory_bytes(&self) -> u64 {
        self.hash % 1000
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(BufferedSnapshot::new(self.encode())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Restore::Chunk(mut chunk) = part {
            (self.hash, self.last_timer) = (chunk.get_u64_le(), chunk.get_u64_le());
            assert!(chunk.is_empty(), "the machine got a chunk that is not its own");
        }
        Ok(())
    }

    fn schema(&self) -> Schema {
        let schema = match self.setup.check {
            Check::Never => Schema::new(4),
            Check::BeforeApply => Schema::new(4).check(check),
            Check::InApply => rechecked_by_apply(Schema::new(4).check(check)),
        };
        if self.setup.uses_services { schema.with_time() } else { schema }
    }

    fn migrate(&mut self, version: u32) {
        saw("a switch");
        self.mix(version.into());
        self.mix_context();
        self.set_timer(100);
        self.emit();
    }

    fn digest(&self) -> Option<Digest> {
        Some(self.hash.into())
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        if self.setup.has_deadline { Some(self) } else { None }
    }
}

impl LeaderHook for Mixer {
    fn times(&self) -> HookTimes {
        HookTimes::NEVER.or_at(self.deadline_ms())
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        vec![format!("hook {} {}", call.unix_ms, versions::in_effect()).into()]
    }
}
