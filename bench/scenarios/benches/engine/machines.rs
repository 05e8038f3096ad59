//! The state machines and commands that the benchmarks share.

use bytes::{BufMut, Bytes, BytesMut};
use coracle::batch::Payloads;
use coracle::{Apply, ApplyRun, LogIndex, ShardId, StateMachine, Term};
use coracle_server::kv::op::{Encoder, Expiry, Head, Read, SetIf, SetReply, Write};
use coracle_server::resp::Protocol;

/// The value of every key, and the command of a [`Counter`].
pub const VALUE: &[u8] = &[1; 128];
/// Number of commands in a run.
pub const RUN: u64 = 512;
/// Number of different keys in [`sets`]. A debug build only tests the benchmarks, and needs few.
pub const KEYS: u64 = if cfg!(debug_assertions) { 4 * RUN } else { 128 * RUN };

/// A state machine that does almost nothing, so that a benchmark measures the code around it. It
/// counts the commands that are not empty, and answers every query with the count.
#[derive(Default)]
pub struct Counter {
    pub count: u64,
}

impl StateMachine for Counter {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.count += u64::from(!entry.payload.is_empty());
        reply.put_u64(self.count);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, _: &mut BytesMut) {
        self.count += run.filter(|(_, payload)| !payload.is_empty()).count() as u64;
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.put_u64(self.count);
    }
}

/// Gives entries to a state machine at consecutive indexes, as a replica does.
#[derive(Default)]
pub struct Applier {
    applied: u64,
    reply: BytesMut,
}

impl Applier {
    /// Applies one entry, and returns its reply.
    pub fn one(&mut self, machine: &mut dyn StateMachine, payload: &Bytes) -> &[u8] {
        self.applied += 1;
        self.reply.clear();
        let entry =
            Apply { shard: ShardId(0), index: LogIndex(self.applied), term: Term(1), payload };
        machine.apply(entry, &mut self.reply);
        &self.reply
    }

    /// Applies each entry with a call of `apply`.
    pub fn one_by_one(&mut self, machine: &mut dyn StateMachine, payloads: &Payloads) {
        for payload in payloads.iter_shared() {
            self.one(machine, &payload);
        }
    }

    /// Applies all entries with one call of `apply_run`.
    pub fn as_run(&mut self, machine: &mut dyn StateMachine, payloads: &Payloads) {
        let mut run = ApplyRun::new(ShardId(0), Term(1), LogIndex(self.applied + 1), payloads);
        self.reply.clear();
        machine.apply_run(&mut run, &mut self.reply);
        self.applied += payloads.len() as u64;
    }
}

/// Returns a `SET` for each of [`KEYS`] keys, in runs of [`RUN`].
pub fn sets() -> Vec<Payloads> {
    let mut encoder = encoder();
    let mut set = |number| {
        encoder.write(&Write::Set {
            key: format!("key:{number:012}").as_bytes(),
            value: VALUE,
            expiry: Expiry::Never,
            when: SetIf::Always,
            reply: SetReply::Status,
        })
    };
    (0..KEYS / RUN).map(|run| (run * RUN..(run + 1) * RUN).map(&mut set).collect()).collect()
}

/// Asserts that a shard of the key-value server has [`KEYS`] keys.
pub fn assert_has_all_keys(shard: &dyn StateMachine) {
    let mut reply = BytesMut::new();
    shard.query(&encoder().read(&Read::Size), &mut reply);
    assert_eq!(reply, format!(":{KEYS}\r\n"));
}

fn encoder() -> Encoder {
    let mut encoder = Encoder::default();
    encoder.set_head(Head { protocol: Protocol::Resp2, stale: false, now_ms: 1 });
    encoder
}
