//! Checks client replies against the log order as they arrive, without a search.
//!
//! *Position* `n` of a shard is its state after `n` entries. A write has the position of the entry
//! that carries its id. A read gets the earliest position that explains its reply and is not before
//! any operation that must precede it: those answered before the read was sent, and earlier
//! commands on its connection. These operations already have positions, and the earliest choice
//! leaves the most room for later reads, so a read without a position is a real violation.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use coracle_base::{LogIndex, ShardId};

use super::model::{Key, Reply, State, Step, WriteId, show};

/// A violation.
#[derive(Clone, Debug)]
pub struct Wrong {
    pub invariant: &'static str,
    pub message: String,
}

/// A command's connection, and its sequence number on that connection.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub connection: u32,
    pub number: u32,
}

/// A request that was sent.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    shard: ShardId,
    /// `None` if the request is not ordered with other requests in flight.
    origin: Option<Origin>,
    /// The latest log position that any client had observed when the request was sent.
    floor: usize,
}

/// A key that a connection watches.
#[derive(Clone, Copy, Debug)]
pub struct Watched {
    pub key: Key,
    /// The latest position at which the watch can have begun.
    pub since: usize,
}

/// A command or transaction that changes keys.
struct Write {
    shard: ShardId,
    steps: Vec<Step>,
    /// Set only if the write was sent exactly once.
    origin: Option<Origin>,
    sent: u32,
    refused: u32,
    /// The position and replies of the write, once it is applied.
    applied: Option<(usize, Vec<Reply>)>,
    /// The index of the entry that applied it.
    index: Option<LogIndex>,
    /// Whether its client has abandoned it, and has read the shard since.
    is_settled: bool,
}

struct Shard {
    index: LogIndex,
    /// The state at each position.
    states: Vec<State>,
    /// The latest log position that any client has observed in a reply.
    seen: usize,
    flushes: u32,
}

/// The commands of one connection to one shard.
#[derive(Default)]
struct Lane {
    /// The position of the last answered command.
    floor: usize,
    /// The number and the position of each write that was applied.
    writes: Vec<(u32, usize)>,
}

/// The logs of all shards, and the requests to them.
pub struct History {
    shards: Vec<Shard>,
    writes: Vec<Write>,
    lanes: BTreeMap<(u32, ShardId), Lane>,
    /// The writes in sessions whose outcome a client was not told, by its connection.
    abandoned: BTreeMap<(u32, ShardId), Vec<WriteId>>,
    /// `FLUSHALL` commands sent.
    flushes: u32,
    wrong: Option<Wrong>,
}

impl History {
    pub fn new(shards: u32) -> Self {
        let shard =
            |_| Shard { index: LogIndex(0), states: vec![State::default()], seen: 0, flushes: 0 };
        let shards = (0..shards).map(shard).collect();
        let (writes, lanes, abandoned) = Default::default();
        Self { shards, writes, lanes, abandoned, flushes: 0, wrong: None }
    }

    /// Stores a violation if it is the first.
    pub fn fail(&mut self, invariant: &'static str, message: String) {
        self.wrong.get_or_insert(Wrong { invariant, message });
    }

    pub fn take_wrong(&mut self) -> Option<Wrong> {
        self.wrong.take()
    }

    /// Registers a write, whose steps must carry its id.
    pub fn new_write(
        &mut self,
        shard: ShardId,
        steps: impl FnOnce(WriteId) -> Vec<Step>,
    ) -> WriteId {
        let id = WriteId(self.writes.len() + 1);
        let steps = steps(id);
        self.writes.push(Write {
            shard,
            steps,
            origin: None,
            sent: 0,
            refused: 0,
            applied: None,
            index: None,
            is_settled: false,
        });
        id
    }

    pub fn steps(&self, id: WriteId) -> &[Step] {
        &self.writes[id.0 - 1].steps
    }

    /// Records that a request is sent. `write` is set for a write, including a repeated one.
    pub fn send(&mut self, shard: ShardId, origin: Option<Origin>, write: Option<WriteId>) -> Call {
        if let Some(id) = write {
            let write = &mut self.writes[id.0 - 1];
            write.sent += 1;
            write.origin = origin.filter(|_| write.sent == 1);
        }
        Call { shard, origin, floor: self.shard(shard).seen }
    }

    /// Records that a `FLUSHALL` is sent.
    pub fn send_flush(&mut self) {
        self.flushes += 1;
    }

    fn shard(&self, shard: ShardId) -> &Shard {
        &self.shards[shard.0 as usize]
    }

    /// Returns true if no replica has applied this entry before.
    pub fn is_new(&self, shard: ShardId, index: LogIndex) -> bool {
        index > self.shard(shard).index
    }

    /// Returns the position of the last entry.
    pub fn position(&self, shard: ShardId) -> usize {
        self.shard(shard).states.len() - 1
    }

    /// Returns the state after the last entry.
    pub fn state(&self, shard: ShardId) -> &State {
        self.shard(shard).states.last().expect("there is the empty state")
    }

    /// Records a new entry that carries `id` and led to the state `after`. Returns true if it was a
    /// flush.
    pub fn apply(
        &mut self,
        shard: ShardId,
        index: LogIndex,
        id: Option<WriteId>,
        after: State,
    ) -> bool {
        let before = self.state(shard).at(after.time_ms);
        let is_flush = id.is_none() && after != before && after.values.iter().all(Option::is_none);
        // An increment adds its write ID to the counter, so the difference identifies the write.
        let amount = usize::try_from(after.counter() - before.counter()).unwrap_or(0);
        let is_known = |id: &WriteId| {
            self.writes.get(id.0.wrapping_sub(1)).is_some_and(|write| write.shard == shard)
        };
        let id = id.or(Some(WriteId(amount))).filter(is_known);
        let own = &mut self.shards[shard.0 as usize];
        own.index = index;
        own.states.push(after.clone());
        own.flushes += u32::from(is_flush);
        let is_explained = is_flush && own.flushes <= self.flushes;
        match id {
            Some(id) => self.apply_write(id, &before, &after),
            None if after == before || is_explained => {}
            None => {
                let message =
                    format!("shard {shard} went from {before} to {after} without a request");
                self.fail("effect", message);
            }
        }
        is_flush
    }

    fn apply_write(&mut self, id: WriteId, before: &State, after: &State) {
        let write = &mut self.writes[id.0 - 1];
        let mut expected = before.clone();
        let replies = expected.run(&write.steps);
        // The entry had no effect: it is an aborted transaction, or a duplicate that its session
        // rejected.
        if after == before && (expected != *before || write.applied.is_some()) {
            return;
        }
        if *after != expected {
            let message = format!("{id} turned {before} into {after} instead of {expected}");
            return self.fail("effect", message);
        }
        let position = self.shards[write.shard.0 as usize].states.len() - 1;
        write.index = Some(self.shards[write.shard.0 as usize].index);
        if let Some((first, _)) = write.applied.replace((position, replies)) {
            return self.fail("once", format!("{id} was applied at {first} and at {position}"));
        }
        if write.is_settled {
            return self.fail("effect", format!("{id} was applied after the read that checked it"));
        }
        if let Some(Origin { connection, number }) = write.origin {
            let lane = self.lanes.entry((connection, write.shard)).or_default();
            let is_late = lane.writes.last().is_some_and(|(last, _)| *last > number);
            lane.writes.push((number, position));
            if is_late {
                let message =
                    format!("{id} was applied after a later write of connection {connection}");
                self.fail("order", message);
            }
        }
        self.check_refusals(id);
    }

    /// Checks a write that was acknowledged without a reply.
    pub fn acknowledged(&mut self, id: WriteId) {
        if self.writes[id.0 - 1].applied.is_none() {
            self.fail("effect", format!("{id} was acknowledged, but not applied"));
        }
    }

    /// Checks the log index that a client has learned for a write.
    pub fn located(&mut self, id: WriteId, index: LogIndex) {
        let actual = self.writes[id.0 - 1].index;
        if actual != Some(index) {
            self.fail("reply", format!("{id} was reported at {index}, but applied at {actual:?}"));
        }
    }

    /// Records that the client with this `connection` was told that the outcome of a write is unknown.
    pub fn abandon(&mut self, connection: u32, id: WriteId) {
        self.abandoned.entry((connection, self.writes[id.0 - 1].shard)).or_default().push(id);
    }

    /// Returns the writes that a read of that client must settle if it begins now.
    pub fn abandoned(&self, connection: u32, shard: ShardId) -> Vec<WriteId> {
        self.abandoned.get(&(connection, shard)).cloned().unwrap_or_default()
    }

    /// Makes `read`, which has been answered, follow those of the `abandoned` writes that are applied. The others
    /// must never be.
    pub fn settle(&mut self, read: &mut Call, abandoned: &[WriteId]) {
        for id in abandoned {
            let write = &mut self.writes[id.0 - 1];
            write.is_settled = true;
            if let Some((position, _)) = write.applied {
                read.floor = read.floor.max(position);
            }
        }
    }

    /// Records that one attempt of a write was refused without effect.
    pub fn refused(&mut self, id: WriteId) {
        self.writes[id.0 - 1].refused += 1;
        self.check_refusals(id);
    }

    fn check_refusals(&mut self, id: WriteId) {
        let write = &self.writes[id.0 - 1];
        if write.applied.is_some() && write.refused == write.sent {
            self.fail(
                "effect",
                format!("{id} was applied, but its client was told that it was not"),
            );
        }
    }

    /// Checks a write that succeeded with `replies` while the keys in `watched` were watched.
    pub fn written(&mut self, call: Call, id: WriteId, replies: &[Reply], watched: &[Watched]) {
        let Some((position, expected)) = &self.writes[id.0 - 1].applied else {
            return self
                .fail("effect", format!("{id} was answered [{}], but not applied", show(replies)));
        };
        let position = *position;
        if replies != expected {
            let message =
                format!("{id} was answered {} instead of {}", show(replies), show(expected));
            return self.fail("reply", message);
        }
        let time_ms = self.shard(call.shard).states[position].time_ms;
        self.check_watches(call.shard, watched, position - 1, time_ms);
        self.answered(call, position);
    }

    /// Returns the positions that real time and connection order allow for a read that is answered
    /// now.
    pub fn window(&self, call: Call) -> RangeInclusive<usize> {
        let (mut first, mut last) = (call.floor, self.position(call.shard));
        if let Some(origin) = call.origin
            && let Some(lane) = self.lanes.get(&(origin.connection, call.shard))
        {
            first = first.max(lane.floor);
            let later = lane.writes.partition_point(|(number, _)| *number < origin.number);
            if let Some((_, position)) = lane.writes[..later].last() {
                first = first.max(*position);
            }
            if let Some((_, position)) = lane.writes.get(later) {
                last = position - 1;
            }
        }
        first..=last
    }

    /// Checks a read that succeeded with `replies`. `watched` applies to transactions. Returns the
    /// latest position that the read can have.
    pub fn read(
        &mut self,
        call: Call,
        steps: &[Step],
        replies: &[Reply],
        watched: &[Watched],
    ) -> usize {
        let (window, states) = (self.window(call), &self.shard(call.shard).states);
        let fits = |position: &usize| states[*position].clone().run(steps) == replies;
        let Some(first) = window.clone().find(fits) else {
            let (invariant, found) = match (call.floor..states.len()).find(fits) {
                Some(position) => ("order", format!("that is the state at {position}")),
                None => ("reply", format!("no state since {} matches", call.floor)),
            };
            let (Call { shard, origin, .. }, replies) = (call, show(replies));
            let message = format!(
                "{steps:?} of {origin:?} on shard {shard} was answered {replies}: {found}, and the read belongs at \
                 {window:?}"
            );
            self.fail(invariant, message);
            return *window.end();
        };
        let (last, time_ms) = (window.rev().find(fits).unwrap_or(first), states[first].time_ms);
        self.check_watches(call.shard, watched, first, time_ms);
        self.answered(call, first);
        last
    }

    /// Checks that no watched key changed before a transaction that ran on the state at `position`,
    /// at log time `time_ms`.
    fn check_watches(
        &mut self,
        shard: ShardId,
        watched: &[Watched],
        position: usize,
        time_ms: u64,
    ) {
        for &Watched { key, since } in watched.iter().filter(|watched| watched.since <= position) {
            let states = &self.shard(shard).states[since..=position];
            let last = states[states.len() - 1].at(time_ms);
            let changed =
                states.iter().chain([&last]).find(|state| state.get(key) != states[0].get(key));
            if let Some(changed) = changed {
                let message = format!(
                    "EXEC succeeded after {position} on shard {shard}, although {key:?} was watched since {since} and the \
                     state went from {} to {changed}",
                    states[0]
                );
                self.fail("watch", message);
            }
        }
    }

    fn answered(&mut self, call: Call, position: usize) {
        let seen = &mut self.shards[call.shard.0 as usize].seen;
        *seen = position.max(*seen);
        if let Some(origin) = call.origin {
            let lane = self.lanes.entry((origin.connection, call.shard)).or_default();
            lane.floor = lane.floor.max(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0);
    const GET: &[Step] = &[Step::Get(Key::A)];

    fn on(connection: u32, number: u32) -> Option<Origin> {
        Some(Origin { connection, number })
    }

    /// Sends a write that appends to these keys.
    fn append(history: &mut History, origin: Option<Origin>, keys: &[Key]) -> (WriteId, Call) {
        let steps = |id: WriteId| keys.iter().map(|key| Step::Append(*key, id.value(0))).collect();
        let id = history.new_write(SHARD, steps);
        (id, history.send(SHARD, origin, Some(id)))
    }

    /// Applies the first `steps` steps of a write, and returns their replies.
    fn apply(history: &mut History, id: WriteId, steps: usize) -> Vec<Reply> {
        let mut state = history.state(SHARD).clone();
        let replies = state.run(&history.steps(id)[..steps]);
        history.apply(SHARD, LogIndex(1), Some(id), state);
        replies
    }

    fn violated(history: &mut History) -> Option<&'static str> {
        history.take_wrong().map(|wrong| wrong.invariant)
    }

    #[test]
    fn reads_in_flight_together_may_go_back_only_on_different_connections() {
        for (connection, expected) in [(1, Some("order")), (2, None)] {
            let history = &mut History::new(1);
            let first = history.send(SHARD, on(1, 0), None);
            let second = history.send(SHARD, on(connection, 1), None);
            let (id, _) = append(history, None, &[Key::A]);
            apply(history, id, 1);
            history.read(first, GET, &history.state(SHARD).clone().run(GET), &[]);
            history.read(second, GET, &[Reply::Nil], &[]);
            assert_eq!(violated(history), expected);
            let later = history.send(SHARD, on(3, 0), None);
            history.read(later, GET, &[Reply::Nil], &[]);
            assert_eq!(violated(history), Some("reply"), "a newer state was seen before it began");
        }
    }

    #[test]
    fn nothing_overtakes_a_write_of_its_connection_or_is_overtaken_by_one() {
        let history = &mut History::new(1);
        let read = history.send(SHARD, on(1, 0), None);
        let (first, _) = append(history, on(1, 1), &[Key::A]);
        let (second, _) = append(history, on(1, 2), &[Key::A]);
        apply(history, second, 1);
        assert_eq!(violated(history), None);
        history.read(read, GET, &history.state(SHARD).clone().run(GET), &[]);
        assert_eq!(violated(history), Some("order"));
        apply(history, first, 1);
        assert_eq!(violated(history), Some("order"));
    }

    #[test]
    fn a_transaction_is_applied_whole_or_not_at_all() {
        for (steps, expected) in [(0, None), (1, Some("effect")), (2, None)] {
            let history = &mut History::new(1);
            let (id, _) = append(history, None, &[Key::A, Key::B]);
            apply(history, id, steps);
            assert_eq!(violated(history), expected);
        }
    }

    #[test]
    fn a_write_is_applied_once_if_it_succeeds_and_never_if_it_is_refused() {
        let history = &mut History::new(1);
        let (id, call) = append(history, None, &[Key::A]);
        history.written(call, id, &[Reply::Integer(9)], &[]);
        assert_eq!(violated(history), Some("effect"));
        history.refused(id);
        assert_eq!(violated(history), None);
        apply(history, id, 1);
        assert_eq!(violated(history), Some("effect"));
        apply(history, id, 1);
        assert_eq!(violated(history), Some("once"));
    }

    #[test]
    fn a_transaction_fails_if_its_watched_key_has_changed() {
        for (key, expected) in [(Key::A, Some("watch")), (Key::B, None)] {
            let history = &mut History::new(1);
            let (other, _) = append(history, None, &[Key::A]);
            let (id, call) = append(history, None, &[Key::B]);
            apply(history, other, 1);
            let replies = apply(history, id, 1);
            history.written(call, id, &replies, &[Watched { key, since: 0 }]);
            assert_eq!(violated(history), expected);
        }
    }
}
