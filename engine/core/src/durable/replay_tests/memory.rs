//! [`MemoryDriver`]: replays a log on a machine in memory.

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, Payloads};
use coracle_raft::{Entry, EntryKind};
use coracle_shard::apply::EntryFormat;
use coracle_shard::host::HostedMachine;
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::replies::RunReplies;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::wrappers::{Sessions, Timers};
use coracle_shard::{Apply, ApplyRun, Restore, StateMachine};
use coracle_wal::AlignedBuf;

use super::generator::{Logged, Setup, payloads_of, runs_of};
use super::mixer::Mixer;
use super::transcript::{Part, Transcript, queries};
use super::{Driver, SHARD};

fn to_apply(entry: &Entry) -> Apply<'_> {
    Apply { shard: SHARD, index: entry.index, term: entry.term, payload: &entry.payload }
}

pub(super) struct MemoryDriver {
    setup: Setup,
    machine: HostedMachine,
}

impl MemoryDriver {
    pub(super) fn new(setup: Setup) -> Self {
        let (mixer, layers) = (Mixer::new(setup), setup.layers());
        let inner: Box<dyn StateMachine> = match setup.timers {
            None => Box::new(mixer),
            Some(Layer::Timers) => Box::new(Timers::new(mixer)),
            Some(_) => Box::new(Timers::over_old_log(mixer)),
        };
        let machine = match setup.sessions {
            None => HostedMachine::new(inner),
            Some(_) if !setup.is_wrapped => {
                HostedMachine::with_format(inner, EntryFormat::sessions(setup.since), &layers[1..])
            }
            Some(Layer::Sessions) => HostedMachine::new(Box::new(Sessions::new(inner))),
            Some(_) => HostedMachine::new(Box::new(Sessions::over_old_log(inner))),
        };
        if setup.uses_services {
            machine.offer_feed(Some(setup.retention));
        }
        Self { setup, machine }
    }

    fn apply_run(&self, mut left: &[Logged], replies: &mut Vec<(LogIndex, Bytes)>) {
        let (machine, payloads, scratch) = (&self.machine, payloads_of(left), &mut BytesMut::new());
        let mut run = ApplyRun::new(SHARD, left[0].entry.term, left[0].entry.index, &payloads);
        while let Some(next) = left.first() {
            let (entry, mut packed) = (to_apply(&next.entry), RunReplies::default());
            let count = left.iter().take_while(|it| it.is_answered == next.is_answered).count();
            if count > 1 {
                let packed = next.is_answered.then_some(&mut packed);
                machine.apply_run(&mut run, count as u64, packed, scratch).unwrap();
            }
            if run.next_index() == entry.index {
                run.next();
                machine.apply(entry, next.is_answered, scratch).unwrap();
            }
            let (taken, rest) = left.split_at((run.next_index().0 - entry.index.0) as usize);
            // A reply that was not packed belongs to the last entry.
            let (packed, unpacked) = (packed.take(), scratch.split().freeze());
            if next.is_answered {
                let all = packed.iter().flat_map(Payloads::iter_shared).chain([unpacked]);
                replies.extend(taken.iter().map(|it| it.entry.index).zip(all));
            }
            left = rest;
        }
    }

    fn snapshot(&self) -> Vec<Vec<u8>> {
        let mut stream = self.machine.snapshot().unwrap().unwrap();
        let (mut buffer, mut chunks) =
            (AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX), Vec::new());
        loop {
            let mut chunk = ChunkSink::new(&mut buffer);
            let has_more = stream.fill(&mut chunk).unwrap().unwrap();
            chunks.push(chunk.bytes().to_vec());
            if !has_more {
                return chunks;
            }
        }
    }
}

impl Driver for MemoryDriver {
    fn apply(&mut self, entries: &[Logged], now_ms: u64) -> Vec<(LogIndex, Bytes)> {
        if self.setup.uses_services {
            self.machine.note_clock(now_ms);
        }
        let mut replies = Vec::new();
        for run in runs_of(entries) {
            match run[0].entry.kind {
                EntryKind::Normal => self.apply_run(run, &mut replies),
                _ => self.machine.apply_noop(to_apply(&run[0].entry)).unwrap(),
            }
        }
        replies
    }

    fn observe(&mut self, last: &Logged, transcript: &mut Transcript) {
        let (machine, mut reply) = (&self.machine, BytesMut::new());
        if self.setup.uses_services {
            machine.note_clock(last.now_ms);
            transcript.add_feed(machine.feed());
        }
        transcript.add_snapshot(self.snapshot());
        transcript.add_value("digest", &machine.digest().map(u64::from));
        transcript.add_value("memory", &machine.memory_bytes().unwrap());
        for request in queries() {
            machine.query(&request, &mut reply).unwrap();
            transcript.add(Part::Rest, reply.split().freeze());
        }
        for payload in &last.probes {
            machine.read(payload, &mut reply).unwrap();
            transcript.add(Part::Rest, reply.split().freeze());
        }
        transcript.add_admission(machine, &last.probes);
        transcript.add_hook(last, machine.hook_times(), |call| machine.call_hook((call, 64)));
    }

    fn restart(&mut self) {
        let chunks = self.snapshot();
        *self = Self::new(self.setup);
        self.machine.restore(Restore::Begin).unwrap().unwrap();
        for chunk in chunks.iter().filter(|it| !it.is_empty()) {
            self.machine.restore(Restore::Chunk(chunk)).unwrap().unwrap();
        }
        self.machine.restore(Restore::End).unwrap().unwrap();
    }
}
