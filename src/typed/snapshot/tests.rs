//! Tests of snapshots that take several steps, and of what may happen between the steps.
#![allow(clippy::unwrap_used)]

use std::mem::needs_drop;
use std::sync::{Mutex, mpsc};

use coracle_shard::{memory, snapshot_chunks};
use coracle_wal::AlignedBuf;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value as Json;

use super::*;

/// A state whose `Serialize` holds a lock for several steps, and then reaches `last`.
#[derive(Default, Serialize, Deserialize)]
struct State<T> {
    numbers: Mutex<Vec<u32>>,
    last: T,
}

impl<T: Default + Serialize + DeserializeOwned + 'static> Machine for State<T> {
    type Command = ();
    type Query = ();
    type Reply = ();
    type Error = ();

    fn apply(&mut self, _: &mut crate::typed::Context<Self>, (): ()) -> Result<(), ()> {
        Ok(())
    }

    fn query(&self, _: &crate::typed::Tables, (): ()) -> Result<(), ()> {
        Ok(())
    }
}

impl<T: Default + Serialize + DeserializeOwned + 'static> crate::typed::ReplayHints for State<T> {
    fn memory_bytes(&self) -> u64 {
        // Only the numbers are counted.
        let last = if needs_drop::<T>() { memory::unknown_size() } else { 0 };
        self.numbers.try_lock().unwrap().len() as u64 + last
    }
}

fn large<T: Default>(last: T) -> Shared<State<T>> {
    let state = Rc::new(State { numbers: Mutex::new((0..20_000).collect()), last });
    Shared { state, ..Shared::default() }
}

fn replayed() -> Choices {
    Choices { is_replayed: true, ..Choices::default() }
}

fn hinted<M: crate::typed::ReplayHints>() -> Choices {
    Choices { hints: Some(crate::typed::Hints::of::<M>()), ..replayed() }
}

fn on_thread(job: Job) {
    std::thread::spawn(job).join().unwrap();
}

fn chunks_at_once(state: &Shared<impl Machine>) -> Vec<Vec<u8>> {
    snapshot_chunks(state.snapshot_at_once(None).unwrap()).unwrap()
}

fn chunks_in_steps(state: &mut Shared<impl Machine>) -> Result<Vec<Vec<u8>>, SnapshotError> {
    snapshot_chunks(state.snapshot_in_steps(replayed(), None, on_thread).unwrap())
}

#[test]
fn the_shard_waits_for_the_encoding_but_not_for_the_check() {
    let hints = hinted::<State<u8>>();
    let (mut state, (sender, jobs)) = (large(0_u8), mpsc::channel());
    let (expected, size) = (chunks_at_once(&state), state.memory_bytes(hints));
    let mut stream =
        state.snapshot_in_steps(hints, None, move |job| sender.send(job).unwrap()).unwrap();
    let mut buf = AlignedBuf::zeroed(4096);
    let mut chunk = ChunkSink::new(&mut buf);
    for _ in 0..3 {
        assert_eq!(state.memory_bytes(hints), size);
        assert!(stream.is_behind() && stream.holds_queries());
        assert!(stream.fill(&mut chunk).unwrap() && chunk.pause().is_none());
    }
    assert!(!stream.is_behind() && !stream.holds_queries());
    assert!(stream.fill(&mut chunk).unwrap() && chunk.is_empty() && chunk.pause().is_some());
    state.last = 1;
    on_thread(jobs.try_recv().unwrap());
    assert_eq!(snapshot_chunks(stream).unwrap(), expected);
}

#[test]
fn an_encoding_does_not_change_what_is_known_of_the_size() {
    fn size_while_encoding<M: crate::typed::ReplayHints>(mut state: Shared<M>) -> (u64, bool) {
        let _stream = state.snapshot_in_steps(hinted::<M>(), None, on_thread).unwrap();
        assert!(state.is_encoding());
        memory::measure(|| state.memory_bytes(hinted::<M>()))
    }
    assert_eq!(size_while_encoding(large(0_u8)), (20_000, false));
    assert_eq!(size_while_encoding(large(String::new())), (20_000, true));
}

#[test]
fn a_small_state_needs_no_other_thread() {
    let mut state = Shared::<State<u8>>::default();
    let stream = state.snapshot_in_steps(replayed(), None, drop).unwrap();
    assert!(!stream.is_behind());
    assert_eq!(snapshot_chunks(stream).unwrap(), chunks_at_once(&state));
}

#[test]
fn a_long_string_at_great_depth_is_stored_unchanged() {
    let text = Json::String("x".repeat(600_001));
    let mut state = large((0..2000).fold(text, |inner, _| Json::Array(vec![inner])));
    assert!(chunks_in_steps(&mut state).unwrap() == chunks_at_once(&state));
}

#[test]
fn a_call_that_does_not_wait_completes_the_encoding() {
    let mut state = large(0_u8);
    let expected = chunks_at_once(&state);
    let first = state.snapshot_in_steps(replayed(), None, on_thread).unwrap();
    assert!(state.numbers.try_lock().is_ok());
    let second = state.snapshot_in_steps(replayed(), None, on_thread).unwrap();
    state.last = 1;
    assert_eq!(snapshot_chunks(first).unwrap(), expected);
    assert_eq!(snapshot_chunks(second).unwrap(), expected);
}

#[test]
fn an_abandoned_encoding_releases_the_state_without_unwinding() {
    let mut state = large(0_u8);
    drop(state.snapshot_in_steps(replayed(), None, on_thread).unwrap());
    assert!(!state.is_encoding());
    let stream = state.snapshot_in_steps(replayed(), None, on_thread).unwrap();
    state.cancel_encoding();
    assert!(!state.is_encoding() && snapshot_chunks(stream).is_err());
    assert!(state.numbers.try_lock().is_ok());
}

#[test]
fn a_state_that_could_not_be_restored_fails_its_stream() {
    #[derive(Default, Serialize, Deserialize)]
    struct Lossy {
        #[serde(skip_serializing)]
        _count: u64,
    }
    let error = chunks_in_steps(&mut large(Lossy::default())).unwrap_err();
    assert!(error.to_string().contains("_count"), "{error}");
}

/// Its `Serialize` panics unless version 2 is in effect.
#[derive(Default, Deserialize)]
struct Versioned;

impl Serialize for Versioned {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        assert_eq!(versions::in_effect(), 2);
        serializer.serialize_unit()
    }
}

#[test]
fn the_encoding_and_the_check_see_the_version_of_the_snapshot() {
    let mut state = large(Versioned);
    let stream =
        versions::with_version(2, || state.snapshot_in_steps(replayed(), None, on_thread)).unwrap();
    snapshot_chunks(stream).unwrap();
}

#[test]
fn a_panic_reaches_the_caller_and_releases_the_state() {
    let mut state = large(Versioned);
    assert!(contain_panic(|| chunks_in_steps(&mut state)).is_err());
    assert!(!state.is_encoding());
}

#[test]
fn no_step_ends_inside_a_name_that_is_written_under_a_lock() {
    static INTERNED: Mutex<&str> = Mutex::new("name");
    fn resolve<S: Serializer>(_: &str, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&INTERNED.lock().unwrap())
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Name(#[serde(serialize_with = "resolve")] String);

    let mut encoding = Encoding::new(Rc::new(vec![Name::default(); 20_000])).unwrap();
    assert!(encoding.step().is_none() && INTERNED.try_lock().is_ok());
}

#[test]
fn a_large_state_gets_the_text_form() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Peer {
        Address(std::net::IpAddr),
    }
    let mut state = large(Some(Peer::Address([192, 0, 2, 1].into())));
    let chunks = chunks_in_steps(&mut state).unwrap();
    assert!(chunks == chunks_at_once(&state));
    assert!(format::needs_text(&chunks.concat()));
}
