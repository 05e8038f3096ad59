//! Tests of kinds whose leader runs each command once, and logs its outcome.

use std::assert_matches;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, UNIX_EPOCH};

use coracle::effects::EffectError;
use coracle::error::ClientError;
use coracle::logs::WhenFull;
use coracle::memory::MemoryLimit;
use coracle::testing::MemoryCluster;
use coracle::{
    Address, App, Context, Emits, Error, Kind, Machine, Node, NodeId, Retention, Returned, Shard,
    ShardSpec, Start, Table, TableChanges, TableList, Tables, tables,
};
use futures_executor::block_on;
use serde::ser::Error as _;
use serde::{Deserialize, Serialize, Serializer};

use self::Step::*;
use crate::embedding::cluster::{Cluster, quick_elections, until};
use crate::support::wait::{self, SOON};

const ROWS: Table<u32, String> = Table::new("rows");
const CODES: Table<u32, Code> = Table::new("codes");
const TOKENS: Table<u32, u64> = Table::new("tokens");
const HOUR: Duration = Duration::from_secs(3600);

/// The releases of [`Script`] whose declarations differ. Only the last has a new version.
const FIRST: u8 = 0;
const RETYPED: u8 = 1;
const EXTENDED: u8 = 2;
const CONVERTING: u8 = 3;

/// A rule that a test changes as a release would, without another type to compile. Each test has its own.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Fee {
    Id,
    Term,
    Timer,
    Release,
    Replay,
    Slow,
}

/// The amount of each fee, and how often `apply` has charged it.
static FEES: [[AtomicU64; 2]; 6] = [const { [const { AtomicU64::new(0) }; 2] }; 6];

impl Fee {
    /// Without an amount, the command that charges it panics.
    fn set(self, amount: u64) {
        FEES[self as usize][0].store(amount, SeqCst);
    }

    fn charge(self) -> u64 {
        let [amount, runs] = &FEES[self as usize];
        runs.fetch_add(1, SeqCst);
        assert!(amount.load(SeqCst) > 0, "the fee is missing");
        amount.load(SeqCst)
    }

    /// Returns the number of runs since the last call.
    fn take_runs(self) -> u64 {
        FEES[self as usize][1].swap(0, SeqCst)
    }
}

/// A value whose type can become stricter and keep its shape.
#[derive(Serialize, Deserialize)]
#[serde(try_from = "u32")]
struct Code(u32);

const OLD_CODE: u32 = 1313;
static REFUSES_OLD_CODE: AtomicBool = AtomicBool::new(false);

impl TryFrom<u32> for Code {
    type Error = &'static str;

    fn try_from(code: u32) -> Result<Self, Self::Error> {
        let is_refused = code == OLD_CODE && REFUSES_OLD_CODE.load(SeqCst);
        if is_refused { Err("it is too old") } else { Ok(Self(code)) }
    }
}

/// Returns another number at each call.
fn fresh_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, SeqCst)
}

#[derive(Default, Serialize, Deserialize)]
struct Script<const RELEASE: u8 = FIRST> {
    sum: u64,
    notes: HashMap<u32, String>,
    lines: Vec<String>,
    fragile: Fragile,
}

/// A value that cannot be encoded if it is true.
#[derive(Default, Deserialize)]
struct Fragile(bool);

impl Serialize for Fragile {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0 {
            Err(S::Error::custom("it is spoilt"))
        } else {
            serializer.serialize_bool(false)
        }
    }
}

static HANGS: AtomicBool = AtomicBool::new(true);

#[derive(Clone, Serialize, Deserialize)]
enum Step {
    Add(u64),
    Charge(Fee),
    /// Inserts a row of this length.
    Insert(u32, usize),
    Remove(u32),
    /// Gives row 0 the sum as its length, modulo 100.
    Mirror,
    /// Puts a note of this length into the fields.
    Note(u32, usize),
    /// Turns the first note in the order of the hash map into a line.
    TakeNote,
    KeepCode,
    ReadCode,
    /// Adds the shard's name as a line, and sets the sum to the time in seconds.
    Sign,
    Emit(u32),
    /// Emits this many events.
    Burst(u32),
    /// Makes the fields impossible to encode.
    Spoil,
    /// Waits while [`HANGS`] is set.
    Hang,
    Sleep(Duration),
    Later(Duration, Vec<Step>),
    Tell(String, Vec<Step>),
    Fail,
    Panic,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct State {
    sum: u64,
    /// The key and the length of each row.
    rows: Vec<(u32, usize)>,
    lines: Vec<String>,
}

impl<const RELEASE: u8> Emits for Script<RELEASE> {
    type Event = u32;
}

impl<const RELEASE: u8> Machine for Script<RELEASE> {
    const VERSION: u32 = if RELEASE == CONVERTING { 2 } else { 1 };
    const TABLES: TableList = match RELEASE {
        RETYPED => tables![Table::<u32, Option<String>>::new("rows"), CODES],
        EXTENDED => tables![ROWS, CODES, Table::<u32, u32>::new("extra")],
        CONVERTING => tables![ROWS, CODES, TOKENS],
        _ => tables![ROWS, CODES],
    };
    type Command = Vec<Step>;
    type Query = ();
    type Reply = State;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, steps: Vec<Step>) -> Result<State, String> {
        for step in steps {
            match step {
                Add(amount) => self.sum += amount,
                Charge(fee) => self.sum += fee.charge(),
                Insert(key, length) => cx.insert(ROWS, &key, &"x".repeat(length))?,
                Remove(key) => _ = cx.remove(ROWS, &key)?,
                Mirror => cx.insert(ROWS, &0, &"x".repeat(self.sum as usize % 100))?,
                Note(key, length) => _ = self.notes.insert(key, "x".repeat(length)),
                TakeNote => {
                    let key = *self.notes.keys().next().ok_or("there is no note")?;
                    self.lines.extend(self.notes.remove(&key));
                }
                KeepCode => cx.insert(CODES, &0, &Code(OLD_CODE))?,
                ReadCode => self.sum += cx.get(CODES, &0).map_or(0, |code| code.0.into()),
                Sign => {
                    self.lines.push(cx.name());
                    self.sum = cx.now().duration_since(UNIX_EPOCH).unwrap().as_secs();
                }
                Emit(event) => cx.emit(&event)?,
                Burst(count) => {
                    for event in 0..count {
                        cx.emit(&event)?;
                    }
                }
                Spoil => self.fragile = Fragile(true),
                Hang => {
                    while HANGS.load(SeqCst) {
                        std::thread::sleep(Duration::from_millis(10));
                    }
                }
                Sleep(time) => std::thread::sleep(time),
                Later(delay, steps) => _ = cx.after(delay, &steps)?,
                Tell(target, steps) => cx.send(Address::<Self>::new(target), &steps)?,
                Fail => return Err("it fails".into()),
                Panic => panic!("it is broken"),
            }
        }
        self.query(cx, ())
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<State, String> {
        let rows = tables.range(ROWS, ..).map(|(key, value)| (key, value.len())).collect();
        Ok(State { sum: self.sum, rows, lines: self.lines.clone() })
    }

    fn returned(&mut self, _: &mut Context<Self>, message: Returned) -> Result<(), String> {
        self.lines.push(format!("{}: {:?}", message.target(), message.cause()));
        Ok(())
    }

    fn change_tables(changes: &mut TableChanges) {
        if RELEASE == CONVERTING {
            let second = changes.version(2).convert(ROWS, ROWS, |old| old + "x");
            second.fill(TOKENS, ROWS, |key, _| [(key, fresh_number())]);
        }
    }

    fn migrate(&mut self, cx: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
        self.sum = fresh_number();
        self.lines.extend(cx.range(TOKENS, ..).map(|(_, token)| token.to_string()));
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Place {
    Memory,
    Disk,
}

impl Place {
    fn kind<const RELEASE: u8>(self) -> Kind {
        match self {
            Self::Memory => Kind::of::<Script<RELEASE>>(),
            Self::Disk => Kind::on_disk::<Script<RELEASE>>(),
        }
    }
}

fn app(kind: Kind) -> App {
    App::new().kind("script", kind)
}

/// Three nodes whose time stands still, and their shard named `one`.
struct Fixture {
    place: Place,
    cluster: MemoryCluster,
    shard: Shard<Script>,
}

fn in_memory_and_on_disk(test: impl Fn(&Fixture)) {
    for place in [Place::Memory, Place::Disk] {
        let cluster = MemoryCluster::for_app(&app(place.kind::<FIRST>())).unwrap();
        cluster.pause_time().unwrap();
        let shard = cluster.client().with_timeout(4 * SOON).create("one", "script").wait().unwrap();
        let fixture = Fixture { place, cluster, shard };
        test(&fixture);
        fixture.assert_replicas_agree();
    }
}

impl Fixture {
    fn write(&self, steps: impl Into<Vec<Step>>) -> Result<State, Error<String>> {
        self.shard.write(&steps.into()).wait()
    }

    fn state(&self) -> State {
        self.shard.read(&()).wait().unwrap()
    }

    fn leader(&self) -> NodeId {
        self.cluster.leader(self.shard.id()).unwrap()
    }

    fn create_second(&self) -> Shard<Script> {
        self.cluster.client().create("two", "script").wait().unwrap()
    }

    /// Takes no snapshot, so each node applies its log again.
    fn restart_all(&self) {
        for node in self.cluster.nodes() {
            self.cluster.restart(node).unwrap();
        }
    }

    fn upgrade_all(&self, kind: Kind) {
        for node in self.cluster.nodes() {
            self.cluster.upgrade(node, &app(kind.clone())).unwrap();
        }
    }

    fn await_state(&self, what: &str, is_reached: impl Fn(&State) -> bool) -> State {
        until(what, || Some(self.state()).filter(&is_reached))
    }

    fn await_issue(&self, text: &str) {
        let issues = || format!("{:?}", self.cluster.issues(self.leader()).unwrap());
        until(text, || Some(issues()).filter(|issues| issues.contains(text)));
    }

    #[track_caller]
    fn assert_replicas_agree(&self) {
        let verification = self.cluster.verify(self.shard.id()).unwrap();
        assert!(verification.is_consistent(), "{verification:?}");
    }
}

#[track_caller]
fn assert_rejected(result: Result<State, Error<String>>, text: &str) {
    assert_matches!(result, Err(Error::NotApplied(ClientError::Rejected(it))) if it.contains(text));
}

#[test]
fn an_error_or_a_panic_undoes_everything() {
    in_memory_and_on_disk(|it| {
        let before = it.write([Add(7), Insert(1, 1), Insert(2, 2)]).unwrap();
        let effects = |last| {
            let (timer, message) = (Later(HOUR, vec![Add(1)]), Tell("one".into(), vec![Add(1)]));
            [Add(1), Remove(1), Insert(2, 9), Insert(3, 3), Emit(1), timer, message, last]
        };
        assert_eq!(it.write(effects(Fail)), Err(Error::Refused("it fails".into())));
        assert_rejected(it.write(effects(Panic)), "it is broken");
        it.cluster.advance(2 * HOUR).unwrap();
        it.cluster.deliver().unwrap();
        assert_eq!(it.state(), before);
        assert_eq!(it.write([Emit(2)]), Ok(before), "the next command sees nothing of them");
        let events = it.shard.read_feed(Start::First).wait().unwrap();
        assert_eq!(Vec::from_iter(events.iter().map(|event| event.value)), [2]);
    });
}

#[test]
fn a_panic_does_not_use_up_a_request_id() {
    in_memory_and_on_disk(|it| {
        let request = || it.shard.write_with_id("order", &vec![Add(1), Charge(Fee::Id)]).wait();
        Fee::Id.set(0);
        assert_rejected(request(), "the fee is missing");
        for amount in [10, 20] {
            Fee::Id.set(amount);
            assert_eq!(request().unwrap().sum, 11);
        }
        assert_eq!(it.state().sum, 11);
    });
}

#[test]
fn a_producer_learns_of_an_error_and_of_a_panic_and_goes_on() {
    in_memory_and_on_disk(|it| {
        let mut producer = it.shard.producer();
        for steps in [vec![Add(1)], vec![Add(10), Panic], vec![Add(100), Fail], vec![Add(1000)]] {
            producer.blocking_write(&steps).unwrap();
        }
        let error = producer.blocking_flush().unwrap_err();
        let ClientError::CommandsRefused { count: 2, first_error, .. } = error.cause else {
            panic!("{error}")
        };
        assert!(first_error.contains("has panicked: it is broken"), "{first_error}");
        assert_eq!(it.state().sum, 1001);
    });
}

#[test]
fn a_gauge_counts_panics_but_not_errors() {
    for place in [Place::Memory, Place::Disk] {
        let mut cluster = Cluster::new(1, 0);
        let client = cluster.start_app(&app(place.kind::<FIRST>()));
        let shard = client.create::<Script>("one", "script").wait().unwrap();
        for step in [Fail, Fail, Fail, Panic, Panic] {
            shard.write(&vec![step]).wait().unwrap_err();
        }
        until("a count of two", || {
            let cores = block_on(cluster.node(0).metrics());
            let kinds = cores.iter().flat_map(|core| core.kinds.values());
            kinds.flat_map(|it| it.gauges.iter()).find(|it| *it == ("coracle_failed_commands", 2.0))
        });
    }
}

#[test]
fn outcomes_that_are_in_flight_when_the_term_changes_count_at_most_once() {
    in_memory_and_on_disk(|it| {
        const CALLS: u64 = 500;
        Fee::Term.set(1);
        let mut sum = it.write([Mirror]).unwrap().sum;
        // After three changes of the leader, one leads again that has had to drop its outcomes.
        for _ in 0..4 {
            until("a leader that drops an outcome", || {
                let (leader, steps) = (it.leader(), vec![Charge(Fee::Term), Mirror]);
                let calls = Vec::from_iter((0..CALLS).map(|_| it.shard.write(&steps)));
                it.cluster.isolate(leader).unwrap();
                for call in calls {
                    sum += 1;
                    assert_eq!(call.wait().unwrap().sum, sum);
                }
                it.cluster.heal().unwrap();
                Some(Fee::Term.take_runs()).filter(|runs| *runs > CALLS)
            });
        }
        assert_eq!(it.state(), State { sum, rows: vec![(0, sum as usize % 100)], lines: vec![] });
    });
}

#[test]
fn an_outcome_of_nearly_8_mib_takes_effect_as_a_whole() {
    in_memory_and_on_disk(|it| {
        const LENGTH: usize = 1_040_000;
        let large = |first| (first..first + 8).map(|key| Insert(key, LENGTH)).chain([Add(1)]);
        let expected = |sum: u64| {
            let rows = (0..8 * sum as u32).map(|key| (key, LENGTH)).collect();
            State { sum, rows, lines: Vec::new() }
        };
        assert_eq!(it.write(Vec::from_iter(large(0))), Ok(expected(1)));
        it.write([Later(HOUR, large(8).collect())]).unwrap();
        it.restart_all();
        it.cluster.advance(HOUR).unwrap();
        assert_eq!(it.await_state("the timer", |state| *state != expected(1)), expected(2));

        let leader = it.leader();
        it.cluster.stop(leader).unwrap();
        assert_eq!(it.state(), expected(2));
        it.cluster.restart(leader).unwrap();
    });
}

#[test]
fn a_producer_gets_past_large_outcomes_within_a_batch() {
    in_memory_and_on_disk(|it| {
        let mut producer = it.shard.producer();
        for number in 1..=3000 {
            let large = (0..2).filter(|_| number % 1400 == 0).map(|key| Insert(key, 1_000_000));
            producer.blocking_write(&large.chain([Add(1)]).collect()).unwrap();
        }
        producer.blocking_flush().unwrap();
        assert_eq!(it.state().sum, 3000);
    });
}

#[test]
fn a_busy_leader_takes_snapshots_and_answers_queries_from_whole_commands() {
    in_memory_and_on_disk(|it| {
        let (shard, acknowledged) = (it.shard.clone(), &AtomicU64::new(0));
        it.write([Mirror]).unwrap();
        std::thread::scope(|scope| {
            // The writer ends with this closure, even if that panics.
            let (_sender, reader) = mpsc::channel::<()>();
            scope.spawn(move || {
                let write = || shard.write(&vec![Add(1), Mirror]);
                let mut calls = VecDeque::from_iter((0..200).map(|_| write()));
                while let Some(call) = calls.pop_front() {
                    acknowledged.store(call.wait().unwrap().sum, SeqCst);
                    if reader.try_recv() == Err(TryRecvError::Empty) {
                        calls.push_back(write());
                    }
                }
            });
            it.cluster.snapshot(it.shard.id()).unwrap();
            let mut seen = 0;
            for _ in 0..20 {
                seen = until("another write", || {
                    let (least, State { sum, rows, .. }) = (acknowledged.load(SeqCst), it.state());
                    assert!(sum >= least.max(seen), "{sum} follows {least} and {seen}");
                    assert_eq!(rows, [(0, sum as usize % 100)]);
                    Some(sum).filter(|sum| *sum > seen)
                });
            }
        });
    });
}

#[test]
fn a_timer_that_panics_is_reported_and_waits_for_a_release_while_others_go_on() {
    in_memory_and_on_disk(|it| {
        Fee::Timer.set(0);
        let broken = Later(HOUR, vec![Add(10), Charge(Fee::Timer)]);
        it.write([broken, Later(2 * HOUR, vec![Add(100)])]).unwrap();
        it.cluster.advance(2 * HOUR).unwrap();
        assert_eq!(it.await_state("the later timer", |state| state.sum > 0).sum, 100);
        it.await_issue("the fee is missing");

        Fee::Timer.set(1);
        it.upgrade_all(it.place.kind::<FIRST>());
        for _ in 0..2 {
            it.cluster.advance(HOUR).unwrap();
            assert_eq!(it.await_state("the first timer", |state| state.sum > 100).sum, 111);
        }
    });
}

#[test]
fn a_message_that_panics_its_target_returns() {
    in_memory_and_on_disk(|it| {
        let target = it.create_second();
        it.write([vec![Add(1), Panic], vec![Add(10)]].map(|steps| Tell("two".into(), steps)))
            .unwrap();
        it.cluster.deliver().unwrap();
        assert_eq!(it.state().lines, ["two: Refused"]);
        assert_eq!(target.read(&()).wait().unwrap().sum, 10);
    });
}

#[test]
fn a_row_that_the_program_cannot_read_fails_only_its_commands() {
    in_memory_and_on_disk(|it| {
        it.write([KeepCode]).unwrap();
        REFUSES_OLD_CODE.store(true, SeqCst);
        let result = it.write([Add(1), ReadCode]);
        assert_matches!(result, Err(Error::NotApplied(ClientError::Undecodable(_))));
        it.await_issue("codes");
        assert_eq!(it.write([Add(10)]).unwrap().sum, 10);

        REFUSES_OLD_CODE.store(false, SeqCst);
        assert_eq!(it.write([ReadCode]).unwrap().sum, 10 + u64::from(OLD_CODE));
    });
}

#[test]
fn a_new_rule_applies_only_to_new_commands_because_no_follower_and_no_restart_runs_any() {
    in_memory_and_on_disk(|it| {
        for (amount, sum) in [(1, 1), (10, 11), (100, 111)] {
            Fee::Release.set(amount);
            it.restart_all();
            assert_eq!(it.write([Charge(Fee::Release)]).unwrap().sum, sum);
            it.assert_replicas_agree();
            assert_eq!(Fee::Release.take_runs(), 1);
        }
    });
}

#[test]
fn a_changed_type_or_list_of_tables_without_a_new_version_is_refused_and_named() {
    in_memory_and_on_disk(|it| {
        let (before, node) = (it.write([Insert(1, 1)]).unwrap(), NodeId(3));
        for (kind, change) in [
            (it.place.kind::<RETYPED>(), r#"the rows in the table "rows""#),
            (it.place.kind::<EXTENDED>(), r#"`TABLES`, or the keys of the table "extra""#),
        ] {
            let error = it.cluster.upgrade(node, &app(kind)).unwrap_err().to_string();
            assert!(error.contains(change) && error.contains("`VERSION`"), "{error}");
            it.cluster.upgrade(node, &app(it.place.kind::<FIRST>())).unwrap();
        }
        assert_eq!(it.state(), before);
    });
}

/// Stores its command as a row, and refuses 13 afterwards. Replies with the number of commands that it has seen.
#[derive(Default, Serialize, Deserialize)]
struct Draft<const RELEASE: u8> {
    #[serde(skip)]
    seen: u32,
}

const DRAFTS: Table<u8, u64> = Table::new("drafts");

impl<const RELEASE: u8> Machine for Draft<RELEASE> {
    const VERSION: u32 = if RELEASE == CONVERTING { 2 } else { 1 };
    const TABLES: TableList = match RELEASE {
        RETYPED => tables![Table::<u8, String>::new("drafts")],
        _ => tables![DRAFTS],
    };
    /// This type has no shape.
    type Command = serde_json::Value;
    type Query = ();
    type Reply = u32;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, number: serde_json::Value) -> Result<u32, String> {
        self.seen += 1;
        cx.insert(DRAFTS, &0, &number.as_u64().unwrap())?;
        if number == 13 { Err("unlucky".into()) } else { Ok(self.seen) }
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u32, String> {
        Ok(0)
    }

    fn change_tables(changes: &mut TableChanges) {
        if RELEASE == CONVERTING {
            changes.version(2).convert(DRAFTS, DRAFTS, |old| 100 / (old - 13));
        }
    }
}

fn drafts<const RELEASE: u8>() -> App {
    app(Kind::of::<Draft<RELEASE>>())
}

#[test]
fn a_refused_command_leaves_no_trace_in_a_skipped_field_or_in_a_rehearsal() {
    let cluster = MemoryCluster::for_app(&drafts::<FIRST>()).unwrap();
    let shard = cluster
        .client()
        .with_timeout(4 * SOON)
        .create::<Draft<FIRST>>("one", "script")
        .wait()
        .unwrap();
    assert!(shard.write(&13.into()).wait().is_err());
    assert_eq!(shard.write(&20.into()).wait(), Ok(1));

    for node in [NodeId(1), NodeId(2)] {
        cluster.upgrade(node, &drafts::<CONVERTING>()).unwrap();
    }
    cluster.stop(NodeId(3)).unwrap();
    assert_eq!(shard.write(&13.into()).wait(), Err(Error::Refused("unlucky".into())));
    cluster.upgrade(NodeId(3), &drafts::<CONVERTING>()).unwrap();
    assert_eq!(cluster.version_in_effect(shard.id()), Ok(2));
}

#[test]
fn a_changed_row_is_refused_although_the_command_has_no_shape() {
    let cluster = MemoryCluster::for_app(&drafts::<FIRST>()).unwrap();
    let shard = cluster
        .client()
        .with_timeout(4 * SOON)
        .create::<Draft<FIRST>>("one", "script")
        .wait()
        .unwrap();
    assert!(
        shard.write(&13.into()).wait().is_err(),
        "the table stays empty, so only its type can tell"
    );
    let error = cluster.upgrade(NodeId(3), &drafts::<RETYPED>()).unwrap_err().to_string();
    assert!(error.contains("`VERSION`"), "{error}");
}

#[test]
fn a_new_shard_does_not_adopt_the_types_that_the_other_shards_refuse() {
    in_memory_and_on_disk(|it| {
        let node = NodeId(3);
        it.write([Insert(1, 1)]).unwrap();
        it.cluster.upgrade(node, &app(it.place.kind::<RETYPED>())).unwrap_err();
        // The first leaders of new shards are on different nodes.
        let create = |name| it.cluster.client().create::<Script>(name, "script").wait().unwrap();
        let shards = ["two", "three", "four"].map(create);
        for shard in &shards {
            shard.write(&vec![Insert(1, 1)]).wait().unwrap();
        }
        it.cluster.upgrade(node, &app(it.place.kind::<FIRST>())).unwrap();
        for shard in shards {
            assert!(it.cluster.verify(shard.id()).unwrap().is_consistent());
        }
    });
}

#[test]
fn a_new_version_does_not_rehearse_a_table_whose_type_is_unchanged() {
    /// Counts how often a row is decoded.
    #[derive(Serialize, Deserialize)]
    struct Counted(#[serde(deserialize_with = "count")] u32);
    static DECODED: AtomicU64 = AtomicU64::new(0);
    fn count<'de, D: serde::Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
        u32::deserialize(from).inspect(|row| _ = DECODED.fetch_add(u64::from(*row == 500), SeqCst))
    }
    const COUNTED: Table<u32, Counted> = Table::new("counted");

    #[derive(Default, Serialize, Deserialize)]
    struct Rows<const VERSION: u32> {}
    impl<const VERSION: u32> Machine for Rows<VERSION> {
        const VERSION: u32 = VERSION;
        const TABLES: TableList = tables![COUNTED];
        type Command = ();
        type Query = ();
        type Reply = u32;
        type Error = String;

        fn apply(&mut self, cx: &mut Context<Self>, (): ()) -> Result<u32, String> {
            for key in 0..1000 {
                cx.insert(COUNTED, &key, &Counted(key))?;
            }
            self.query(cx, ())
        }

        fn query(&self, _: &Tables, (): ()) -> Result<u32, String> {
            Ok(coracle::versions::in_effect())
        }
    }

    let mut cluster = Cluster::new(1, 0);
    let client = cluster.start_app(&app(Kind::on_disk::<Rows<1>>()));
    client.create::<Rows<1>>("one", "script").wait().unwrap().write(&()).wait().unwrap();
    cluster.stop_all();
    DECODED.store(0, SeqCst);
    let client = cluster.start_app(&app(Kind::on_disk::<Rows<2>>()));
    let shard = client.shard::<Rows<2>>("one").wait().unwrap();
    until("the switch", || shard.read(&()).wait().ok().filter(|version| *version == 2));
    assert_eq!(DECODED.load(SeqCst), 0);
}

#[test]
fn a_migration_and_a_fill_count_once_although_each_run_has_another_result() {
    in_memory_and_on_disk(|it| {
        it.write(Vec::from_iter((0..10).map(|key| Insert(key, 0)))).unwrap();
        it.upgrade_all(it.place.kind::<CONVERTING>());
        assert_eq!(it.cluster.version_in_effect(it.shard.id()), Ok(2));
        let migrated = it.state();
        let converted = migrated.rows.iter().filter(|(_, length)| *length > 0);
        assert!(migrated.sum > 0 && converted.count() == 10, "{migrated:?}");
        assert_eq!(migrated.lines.len(), 10);
        it.assert_replicas_agree();
        it.restart_all();
        assert_eq!(it.state(), migrated);
    });
}

/// The limit does not count rows on disk.
#[test]
fn a_full_node_refuses_only_the_commands_that_add_data() {
    const LENGTH: usize = 100 << 10;
    let (mut cluster, app) = (Cluster::new(1, 0), app(Place::Memory.kind::<FIRST>()));
    let client = cluster
        .start_all(|config| Node::for_app(config, &app).memory_limit(MemoryLimit::new(1 << 20)));
    let shard = client.create::<Script>("one", "script").wait().unwrap();
    let write = |steps: &[Step]| shard.write(&steps.to_vec()).wait();
    let grow = |key| write(&[Add(1), Insert(key, LENGTH)]);
    let count = (0..20).find(|key| grow(*key).is_err()).unwrap();
    assert_eq!(grow(count), Err(Error::NotApplied(ClientError::OutOfMemory)));

    for steps in [&[Insert(0, LENGTH)][..], &[Insert(count, LENGTH), Remove(0)]] {
        let state = write(steps).unwrap();
        assert_eq!((state.sum, state.rows.len()), (count.into(), count as usize));
    }
    write(&Vec::from_iter((0..=count).map(Remove))).unwrap();
    until("room", || grow(0).ok());
}

#[test]
fn a_producer_at_the_memory_limit_learns_which_of_its_commands_are_applied() {
    let (mut cluster, app) = (Cluster::new(1, 0), app(Place::Memory.kind::<FIRST>()));
    let client = cluster
        .start_all(|config| Node::for_app(config, &app).memory_limit(MemoryLimit::new(1 << 20)));
    let shard = client.create::<Script>("one", "script").wait().unwrap();
    let mut producer = shard.producer();
    let sent = (0..20).try_for_each(|key| producer.blocking_write(&vec![Insert(key, 100 << 10)]));
    let error = sent.and_then(|()| producer.blocking_flush()).unwrap_err();
    assert_eq!(error.cause, ClientError::OutOfMemory);
    assert_eq!(shard.read(&()).wait().unwrap().rows.len() as u64, error.acknowledged);
}

#[test]
fn a_command_that_takes_the_fields_above_1_mib_fails() {
    in_memory_and_on_disk(|it| {
        it.write([Note(1, 1_000_000)]).unwrap();
        assert_rejected(it.write([Add(1), Insert(1, 1), Note(2, 50_000)]), "`Kind::replayed`");
        assert_eq!(it.write([Note(2, 1)]), Ok(State::default()));
    });
}

#[test]
fn a_command_can_shrink_the_large_fields_of_a_kind_that_was_replayed() {
    in_memory_and_on_disk(|it| {
        it.upgrade_all(it.place.kind::<FIRST>().replayed());
        it.write([Note(1, 2_000_000)]).unwrap();
        it.upgrade_all(it.place.kind::<FIRST>());
        assert_rejected(it.write([Add(1)]), "`Kind::replayed`");
        assert_eq!(it.write([Note(1, 1)]), Ok(State::default()));
    });
}

#[test]
fn a_command_that_leaves_fields_which_cannot_be_saved_fails() {
    in_memory_and_on_disk(|it| {
        assert_rejected(it.write([Add(1), Insert(1, 1), Spoil]), "it is spoilt");
        assert_eq!(it.write([]), Ok(State::default()));
    });
}

#[test]
fn a_feed_that_refuses_at_its_limit_exceeds_it_by_at_most_one_command() {
    in_memory_and_on_disk(|it| {
        let retention = Retention::new().max_bytes(10_000).when_full(WhenFull::Refuse);
        it.shard.set_retention(retention).wait().unwrap();
        let calls = Vec::from_iter((0..20).map(|_| it.shard.write(&vec![Burst(10_000), Add(1)])));
        let mut results = calls.into_iter().map(|call| call.wait().map(|state| state.sum));
        assert_eq!(results.next(), Some(Ok(1)));
        for result in results {
            assert_eq!(result, Err(Error::NotApplied(ClientError::LogFull)));
        }
    });
}

#[test]
fn a_new_feed_gets_its_limit_before_a_burst_of_events_has_ended() {
    const LIMIT: u64 = 1 << 20;
    /// Emits an event of the given size.
    #[derive(Default, Serialize, Deserialize)]
    struct Statements {}
    impl Emits for Statements {
        type Event = String;
    }
    impl Machine for Statements {
        type Command = usize;
        type Query = ();
        type Reply = ();
        type Error = String;

        fn apply(&mut self, cx: &mut Context<Self>, bytes: usize) -> Result<(), String> {
            Ok(cx.emit(&"x".repeat(bytes))?)
        }

        fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
            Ok(())
        }
    }

    let kind = Kind::of::<Statements>().retention(Retention::new().max_bytes(LIMIT));
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app(kind)).unwrap();
    let client = cluster.client().with_timeout(4 * SOON);
    let shard = client.create::<Statements>("one", "script").wait().unwrap();
    let mut producer = shard.producer();
    for _ in 0..100 {
        producer.blocking_write(&500_000).unwrap();
    }
    producer.blocking_flush().unwrap();
    // The commands are one batch, so only a withdrawal lets another entry get between them.
    let [first, last] = [0, 99].map(|position| producer.index_of(position).unwrap());
    assert!(last - first > 99 && shard.feed_info().wait().unwrap().bytes <= LIMIT);
}

#[test]
fn a_command_that_hangs_on_disk_is_given_up_and_leaves_no_trace() {
    let mut cluster = Cluster::new(5, 0).with(quick_elections);
    let client = cluster.start_app(&app(Place::Disk.kind::<FIRST>()));
    let shard =
        client.create::<Script>("one", ShardSpec::new("script").replicas(5)).wait().unwrap();
    let shard = shard.with_timeout(4 * SOON);
    shard.write(&vec![Add(1)]).wait().unwrap();
    let result = shard.write(&vec![Add(10), Hang]).wait();
    let next = shard.write(&vec![Add(100)]).wait();
    HANGS.store(false, SeqCst);
    assert_matches!(result, Err(Error::Unknown(cause)) if cause.to_string().contains("not sent again"));
    assert_eq!(next.unwrap().sum, 101);
}

#[test]
fn a_timer_that_takes_longer_than_its_first_leader_waits_is_finished_by_another() {
    let mut cluster = Cluster::new(3, 0).with(quick_elections);
    let client = cluster.start_app(&app(Place::Disk.kind::<FIRST>())).with_timeout(4 * SOON);
    let shard = client.create::<Script>("one", "script").wait().unwrap();
    // That is 12 election timeouts.
    let slow = vec![Sleep(Duration::from_millis(4800)), Add(1)];
    shard.write(&vec![Later(Duration::from_millis(100), slow)]).wait().unwrap();
    wait::until("the timer", 4 * SOON, || match shard.read(&()).wait() {
        Ok(State { sum: 1, .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_timer_that_is_too_slow_for_any_leader_fails_and_lets_the_next_one_fire() {
    let mut cluster = Cluster::new(3, 0).with(quick_elections);
    let client = cluster.start_app(&app(Place::Memory.kind::<FIRST>())).with_timeout(4 * SOON);
    let shard = client.create::<Script>("one", "script").wait().unwrap();
    Fee::Slow.set(10);
    let slow = vec![Charge(Fee::Slow), Sleep(Duration::from_secs(3))];
    let [first, second] = [500, 600].map(Duration::from_millis);
    shard.write(&vec![Later(first, slow), Later(second, vec![Add(1)])]).wait().unwrap();
    // A leader that is lucky in the elections may finish the slow one after all.
    wait::until("the second timer", 4 * SOON, || match shard.read(&()).wait() {
        Ok(State { sum: 1 | 11, .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert!(Fee::Slow.take_runs() <= 3, "it has held up a replica twice");
}

#[derive(Serialize, Deserialize)]
struct Seeded(u64);

impl Default for Seeded {
    fn default() -> Self {
        Self(fresh_number())
    }
}

impl Machine for Seeded {
    type Command = ();
    type Query = ();
    type Reply = ();
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<(), ()> {
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), ()> {
        Ok(())
    }
}

#[test]
fn a_machine_whose_replicas_would_start_with_different_states_is_refused() {
    let error = MemoryCluster::for_app(&app(Kind::of::<Seeded>())).unwrap_err().to_string();
    assert!(error.contains("Seeded` has another `Default` state each time"), "{error}");
}

#[test]
fn a_command_may_depend_on_the_order_of_a_hash_map() {
    in_memory_and_on_disk(|it| {
        it.write(Vec::from_iter((0..50).map(|key| Note(key, key as usize)))).unwrap();
        let state = it.write(vec![TakeNote; 10]).unwrap();
        it.assert_replicas_agree();
        it.restart_all();
        assert_eq!(it.state(), state);
    });
}

#[test]
fn the_time_the_name_and_messages_need_no_declaration() {
    in_memory_and_on_disk(|it| {
        let target = it.create_second();
        let first = it.write([Sign]).unwrap();
        assert_eq!(first.lines, ["one"]);
        it.cluster.advance(HOUR).unwrap();
        it.write([Tell("two".into(), vec![Sign])]).unwrap();
        it.cluster.deliver().unwrap();
        let State { sum, lines, .. } = target.read(&()).wait().unwrap();
        assert_eq!((sum, lines), (first.sum + HOUR.as_secs(), vec!["two".to_owned()]));
    });
}

#[test]
fn a_kind_without_messages_cannot_send() {
    in_memory_and_on_disk(|it| {
        it.upgrade_all(it.place.kind::<FIRST>().without_messages());
        let result = it.write([Tell("one".into(), vec![Add(1)])]);
        assert_matches!(result, Err(Error::Refused(error)) if error.contains("without_messages"));
    });
}

#[test]
fn a_release_can_change_to_and_from_a_replayed_kind() {
    in_memory_and_on_disk(|it| {
        Fee::Replay.set(1);
        let (once, mut sum) = (it.place.kind::<FIRST>(), 0);
        for (kind, runs) in [(once.clone().replayed(), 3), (once, 1)] {
            for node in it.cluster.nodes() {
                it.write([Add(1), Mirror, Later(HOUR, vec![Add(1)])]).unwrap();
                it.cluster.upgrade(node, &app(kind.clone())).unwrap();
                it.cluster.advance(HOUR).unwrap();
                sum += 2;
                assert_eq!(it.await_state("the timer", |state| state.sum >= sum).sum, sum);
            }
            // A comparison also waits until the followers have applied all commands.
            it.assert_replicas_agree();
            Fee::Replay.take_runs();
            sum = it.write([Charge(Fee::Replay)]).unwrap().sum;
            it.assert_replicas_agree();
            assert_eq!(Fee::Replay.take_runs(), runs);
        }
    });
}
