//! [`Transcript`]: the results of one log.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_shard::feed::limits::READ_BYTES;
use coracle_shard::feed::{Feed, Next, Question, Read, Reply, Start};
use coracle_shard::host::HostedMachine;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::hook::{HookCall, HookTimes};
use coracle_shard::services::DueTimers;
use futures_executor::block_on;

use super::generator::Logged;
use super::{SHARD, saw};

/// Returns a query for the machine, and two for its feed.
pub(super) fn queries() -> Vec<Bytes> {
    vec!["query".into(), Question::Info.encode(), Question::Locate(Start::Last).encode()]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Replies,
    Feed,
    Snapshots,
    Rest,
}

#[derive(Default)]
pub(super) struct Transcript {
    /// The entry that the next lines belong to.
    pub(super) index: LogIndex,
    pub(super) lines: Vec<(LogIndex, Part, Bytes)>,
}

impl Transcript {
    /// Returns the digest of each [`Part`].
    pub(super) fn digests(&self) -> [u64; 4] {
        let mut digests = [Digest::default(); 4];
        for (index, part, bytes) in &self.lines {
            let digest = &mut digests[*part as usize];
            *digest = digest.and(index.0.to_le_bytes()).and(bytes);
        }
        digests.map(u64::from)
    }

    pub(super) fn add(&mut self, part: Part, bytes: Bytes) {
        self.lines.push((self.index, part, bytes));
    }

    pub(super) fn add_value(&mut self, name: &str, value: &dyn Debug) {
        self.add(Part::Rest, format!("{name}: {value:?}").into());
    }

    pub(super) fn add_snapshot(&mut self, chunks: Vec<Vec<u8>>) {
        for chunk in chunks.into_iter().filter(|it| !it.is_empty()) {
            self.add(Part::Snapshots, chunk.into());
        }
    }

    /// Adds all that a reader gets.
    pub(super) fn add_feed(&mut self, feed: &Feed) {
        let mut read = Read::new(Read::FIRST, READ_BYTES, Duration::ZERO);
        while let Next::Fetch(retained, from) = block_on(feed.next(&read, async {})) {
            let records = retained.read(from, READ_BYTES).unwrap().unwrap();
            let Some(Reply::Entries(entries)) = Reply::decode(records.clone(), from) else {
                panic!("the feed is unreadable at {from}");
            };
            saw("a feed with entries");
            read.from = entries.next_index();
            self.add(Part::Feed, records);
        }
    }

    /// Adds the answers that decide whether `payloads` may enter the log.
    pub(super) fn add_admission(&mut self, machine: &HostedMachine, payloads: &[Bytes]) {
        for it in payloads {
            let answers = (machine.check(it), machine.frees_space(it), machine.memory_growth(it));
            self.add_value("admission", &answers);
        }
    }

    /// Adds the hook's schedule, and what it proposes when it is due.
    pub(super) fn add_hook(
        &mut self,
        last: &Logged,
        times: HookTimes,
        hook: impl Fn(HookCall) -> (Vec<Bytes>, Option<DueTimers>),
    ) {
        self.add_value("schedule", &(times.every, times.at_unix_ms));
        let (term, interval) = (last.entry.term, times.every.is_some());
        // The clock lags at first. The last call makes the sessions forget that, as a restart does.
        for unix_ms in [last.now_ms - 6000, last.now_ms - 3000, last.now_ms + 1500] {
            let call = HookCall { shard: SHARD, term, unix_ms, interval };
            if call.is_for(times) {
                let (payloads, timers) = hook(call);
                self.add_value("due", &timers.map(|it| (unix_ms, it.commands, it.last_id)));
                for payload in payloads {
                    saw("a proposal of the hook");
                    self.add(Part::Rest, payload);
                }
            }
        }
    }
}
