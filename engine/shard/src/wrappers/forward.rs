//! Passes entries through a wrapper to the state machine inside it.

use bytes::BytesMut;

use crate::limits::SESSION_RUN_ENTRIES_MAX;
use crate::machine::contract::StateMachine;
use crate::machine::run::ApplyRun;

/// Gives `apply` an empty buffer, even if an application's wrapper has begun the `reply`.
#[inline]
pub(crate) fn with_empty(reply: &mut BytesMut, apply: impl FnOnce(&mut BytesMut)) {
    let before = (!reply.is_empty()).then(|| std::mem::take(reply));
    apply(reply);
    if let Some(before) = before {
        let own = std::mem::replace(reply, before);
        reply.unsplit(own);
    }
}

/// Implements [`StateMachine::apply_run`] for a layer.
///
/// `header_bytes` returns the length of the layer's header if an entry only concerns the `inner`
/// machine. Consecutive entries of that kind reach it as a run. The layer applies all others one by
/// one.
pub(crate) fn forward_run<L: StateMachine, M: StateMachine>(
    layer: &mut L,
    inner: impl Fn(&mut L) -> &mut M,
    header_bytes: impl Fn(&[u8]) -> Option<usize>,
    run: &mut ApplyRun<'_>,
    scratch: &mut BytesMut,
) {
    while let Some(header) = run.peek().next().map(&header_bytes) {
        let entries = run.peek().take(SESSION_RUN_ENTRIES_MAX);
        let count = entries.take_while(|entry| header_bytes(entry) == header).count();
        let (taken, ()) = match header {
            Some(bytes) => run.narrow(count, bytes, |run| inner(layer).apply_run(run, scratch)),
            None => run.narrow(count, 0, |run| run.apply_each(layer, scratch)),
        };
        scratch.clear();
        if taken < count {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::RefCell;
    use std::rc::Rc;

    use bytes::Bytes;
    use coracle_base::{LogIndex, Payloads, ShardId, Term};

    use super::*;
    use crate::limits::LONG_PART_BYTES_MAX;
    use crate::machine::buffered::{BufferedSnapshot, snapshot_chunks};
    use crate::machine::contract::{Apply, SnapshotError, SnapshotStream};
    use crate::machine::layers::session::{self};
    use crate::machine::layers::timers::{Entry, TimerId};
    use crate::wrappers::long::{LongEntries, parts};
    use crate::wrappers::register::{Content, Register};
    use crate::wrappers::{Sessions, Timers};

    /// Stores its entries as its state, and records the entries of each `apply_run` call.
    struct Journal {
        state: Vec<u8>,
        runs: Rc<RefCell<Vec<String>>>,
        /// Maximum number of entries that one `apply_run` call consumes.
        take_max: usize,
    }

    impl Journal {
        fn keep(&mut self, index: LogIndex, payload: &[u8]) {
            self.state.extend(format!("{index}:{payload:?}").bytes());
        }
    }

    impl StateMachine for Journal {
        fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
            self.keep(entry.index, entry.payload);
        }

        fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
            assert!(scratch.is_empty());
            scratch.extend_from_slice(b"left over");
            let taken = run.take(self.take_max).inspect(|(index, it)| self.keep(*index, it));
            let text = taken.map(|(_, payload)| String::from_utf8_lossy(payload)).collect();
            self.runs.borrow_mut().push(text);
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}

        fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
            Ok(Box::new(BufferedSnapshot::new(self.state.clone())))
        }
    }

    /// Applies the entries of each term with `apply_run`, and returns the groups in which they
    /// reached the inner machine. After each call the state must equal the result of `apply`,
    /// however few entries the inner machine consumes.
    fn runs<L: StateMachine>(wrap: fn(Journal) -> L, terms: &[&[Bytes]]) -> Vec<String> {
        let state = |layer: &mut L| snapshot_chunks(layer.snapshot().unwrap()).unwrap().concat();
        let runs = Rc::<RefCell<Vec<String>>>::default();
        for take_max in [0, 1, usize::MAX] {
            runs.take();
            let make = || wrap(Journal { state: Vec::new(), runs: runs.clone(), take_max });
            let (mut layer, mut model, mut index) = (make(), make(), LogIndex(1));
            for (entries, term) in terms.iter().zip((1..).map(Term)) {
                let payloads: Payloads = entries.iter().collect();
                let mut run = ApplyRun::new(ShardId(0), term, index, &payloads);
                for payload in *entries {
                    let entry = Apply { shard: ShardId(0), index, term, payload };
                    if run.next_index() == index {
                        assert!(state(&mut layer) == state(&mut model), "before {index}");
                        layer.apply_run(&mut run, &mut BytesMut::new());
                    }
                    if run.next_index() == index {
                        assert!(state(&mut layer) == state(&mut model), "nothing was taken");
                        run.next();
                        layer.apply(entry, &mut BytesMut::new());
                    }
                    model.apply(entry, &mut BytesMut::new());
                    index = index.next();
                }
                assert!(state(&mut layer) == state(&mut model), "after term {term}");
            }
        }
        runs.take()
    }

    fn bare(text: &'static str) -> Bytes {
        text.into()
    }

    #[test]
    fn timers_forward_the_entries_between_their_own() {
        let plain = |text| Entry::Plain(bare(text)).encode();
        let set = Entry::Set { at_ms: 1, payload: bare("later") }.encode();
        let fire = Entry::Fire { timer: TimerId(3), now_ms: 1 }.encode();
        let entries =
            [plain("a"), plain("b"), set, plain(""), plain("c"), bare("d"), bare(""), fire];
        assert_eq!(runs(Timers::new, &[&entries]), ["ab", "c"]);
        assert_eq!(runs(Timers::over_old_log, &[&entries]), ["ab", "c", "d"]);
        let nested = entries.map(|entry| session::Entry::Plain(entry).encode());
        assert_eq!(runs(|it| Sessions::new(Timers::new(it)), &[&nested]), ["ab", "c"]);
    }

    #[test]
    fn a_register_forwards_the_entries_between_its_own() {
        let write = Content::default().replacement(b"value");
        let entries = [bare("a"), bare("b"), write.clone(), write.slice(..3), bare(""), bare("c")];
        assert_eq!(runs(Register::new, &[&entries]), ["ab", "c"]);
    }

    #[test]
    fn long_entries_forward_short_ones_and_drop_the_parts_of_an_earlier_term() {
        let whole = parts(&bare("whole"), 1).next().unwrap();
        let begun = parts(&vec![0; LONG_PART_BYTES_MAX + 1].into(), 2).next().unwrap();
        let first = [bare("a"), bare("b"), whole, begun, bare("c")];
        assert_eq!(runs(LongEntries::new, &[&first, &[bare("d"), bare("e")]]), ["ab", "c", "de"]);
    }
}
