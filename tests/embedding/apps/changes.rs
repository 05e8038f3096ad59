//! Makes each ordinary change to a program, in memory and on disk. It works, or it is reported while
//! the old program can still serve everything.

use std::time::Duration;

use coracle::effects::EffectError;
use coracle::status::MachineIssue;
use coracle::testing::{MemoryCluster, rehearse};
use coracle::versions::in_effect;
use coracle::{
    App, Context, Emits, Kind, Machine, NodeId, Shard, Start, Table, TableChanges, TableList,
    Tables, tables,
};
use futures_executor::block_on;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use Outcome::{IsReported, Works};

use crate::embedding::cluster::Cluster;

const DELAY: Duration = Duration::from_secs(60);

/// A type that holds a number.
trait Value: Serialize + DeserializeOwned + Send + 'static {
    fn of(number: u32) -> Self;
    fn number(&self) -> u32;
}

/// Defines types whose numbers are written and read by the same pattern.
macro_rules! values {
    ($($name:ident $variants:tt $number:ident => [$($value:tt)*];)*) => {$(
        #[derive(Serialize, Deserialize)]
        enum $name $variants

        impl Value for $name {
            fn of(number: u32) -> Self {
                let $number = number.to_string().parse().unwrap();
                Self::$($value)*
            }

            #[allow(irrefutable_let_patterns)]
            fn number(&self) -> u32 {
                let Self::$($value)* = self else { panic!("another part has changed") };
                $number.to_string().parse().unwrap()
            }
        }
    )*};
}

values! {
    Old { Paid { sum: u32, tip: u8 }, Void } sum => [Paid { sum, tip: 1 }];
    NewField { Paid { sum: u32, tip: u8, #[serde(default)] fee: u8, tax: Option<u8> }, Void }
        sum => [Paid { sum, tip: 1, fee: 0, tax: None }];
    RequiredField { Paid { sum: u32, tip: u8, fee: u8 }, Void } sum => [Paid { sum, tip: 1, fee: 0 }];
    EarlyField { Paid { sum: u32, tip: u8, #[serde(default)] fee: u8 }, Void }
        sum => [Paid { sum, tip: 1, fee: 1 }];
    LostField { Paid { sum: u32 }, Void } sum => [Paid { sum }];
    RenamedField { Paid { #[serde(default)] total: u32, tip: u8 }, Void } total => [Paid { total, tip: 1 }];
    AliasedField { Paid { #[serde(alias = "sum")] total: u32, tip: u8 }, Void }
        total => [Paid { total, tip: 1 }];
    WiderField { Paid { sum: u64, tip: Option<u8> }, Void } sum => [Paid { sum, tip: Some(1) }];
    RetypedField { Paid { sum: String, tip: u8 }, Void } sum => [Paid { sum, tip: 1 }];
    NewVariant { Open, Paid { sum: u32, tip: u8 }, Void } sum => [Paid { sum, tip: 1 }];
    UnusedVariant { Paid { sum: u32, tip: u8 } } sum => [Paid { sum, tip: 1 }];
    LostVariant { Void(u32) } sum => [Void(sum)];
    RenamedVariant { Done { sum: u32, tip: u8 }, Void } sum => [Done { sum, tip: 1 }];
    AliasedVariant { #[serde(alias = "Paid")] Done { sum: u32, tip: u8 }, Void } sum => [Done { sum, tip: 1 }];
    RetypedVariant { Paid(u32), Void } sum => [Paid(sum)];
    WrittenNone { Paid { sum: u32, tax: Option<u8> } } sum => [Paid { sum, tax: None }];
    SkippedNone { Paid { sum: u32, #[serde(skip_serializing_if = "Option::is_none")] tax: Option<u8> } }
        sum => [Paid { sum, tax: None }];
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Place {
    Fields,
    Table,
    Timer,
    Event,
}

const PLACES: &[Place] = &[Place::Fields, Place::Table, Place::Timer, Place::Event];

#[derive(Serialize, Deserialize)]
enum Command<T> {
    Keep(Place, u32),
    Fire(T),
}

/// Keeps numbers as values of `T`, and replies with their sum.
#[derive(Serialize, Deserialize)]
struct Ledger<T, const VERSION: u32 = 2> {
    values: Vec<T>,
    fired: u32,
}

impl<T, const VERSION: u32> Default for Ledger<T, VERSION> {
    fn default() -> Self {
        Self { values: Vec::new(), fired: 0 }
    }
}

const fn rows<T>() -> Table<u32, T> {
    Table::new("rows")
}

impl<T: Value, const VERSION: u32> Emits for Ledger<T, VERSION> {
    type Event = T;
}

impl<T: Value, const VERSION: u32> Machine for Ledger<T, VERSION> {
    const VERSION: u32 = VERSION;
    const TABLES: TableList = tables![rows::<T>()];
    type Command = Command<T>;
    type Query = ();
    type Reply = u32;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command<T>) -> Result<u32, String> {
        match command {
            Command::Keep(Place::Fields, it) => self.values.push(T::of(it)),
            Command::Keep(Place::Table, it) => cx.insert(rows(), &it, &T::of(it))?,
            Command::Keep(Place::Timer, it) => {
                cx.after(DELAY, &Command::Fire(T::of(it))).map(drop)?
            }
            Command::Keep(Place::Event, it) => cx.emit(&T::of(it))?,
            Command::Fire(value) => self.fired += value.number(),
        }
        Ok(0)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<u32, String> {
        let rows = tables.range(rows::<T>(), ..).map(|it| it.1.number());
        Ok(self.fired + rows.chain(self.values.iter().map(T::number)).sum::<u32>())
    }
}

const ROWS: Table<u32, Old> = rows();
const NUMBERS: Table<u32, u32> = rows();
const RENAMED: Table<u32, Old> = Table::new("renamed");
const BY_TEXT: Table<String, Old> = Table::new("rows");

/// Defines a second release of a [`Ledger`] that uses only its table. It uses `$old` until its
/// version is in effect, and then `$new`.
macro_rules! release {
    ($tables:tt, $old:ident => $new:ident $(, $change:ident $arguments:tt)* $(; $migrate:expr)?) => {{
        #[derive(Default, Serialize, Deserialize)]
        struct Release(Ledger<Old>);

        impl Machine for Release {
            const VERSION: u32 = 2;
            const TABLES: TableList = tables! $tables;
            type Command = Command<Old>;
            type Query = ();
            type Reply = u32;
            type Error = String;

            fn change_tables(changes: &mut TableChanges) {
                let _ = changes.version(2)$(.$change $arguments)*;
            }

            $(fn migrate(&mut self, cx: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
                let migrate: fn(&mut Context<Self>) -> _ = $migrate;
                migrate(cx)
            })?

            fn apply(&mut self, cx: &mut Context<Self>, command: Command<Old>) -> Result<u32, String> {
                let Command::Keep(_, it) = command else { return Ok(0) };
                if in_effect() == 1 { keep(cx, $old, it)? } else { keep(cx, $new, it)? }
                Ok(0)
            }

            fn query(&self, tables: &Tables, (): ()) -> Result<u32, String> {
                Ok(if in_effect() == 1 { sum(tables, $old) } else { sum(tables, $new) })
            }
        }
        app::<Release>()
    }};
}

impl Value for u32 {
    fn of(number: u32) -> Self {
        number
    }

    fn number(&self) -> u32 {
        *self
    }
}

fn keep<K: coracle::Key + std::str::FromStr, V: Value>(
    cx: &mut Context<impl Machine>,
    table: Table<K, V>,
    number: u32,
) -> Result<(), EffectError> {
    cx.insert(table, &number.to_string().parse::<K>().ok().unwrap(), &V::of(number))
}

fn sum(tables: &Tables, table: Table<impl coracle::Key, impl Value>) -> u32 {
    tables.range(table, ..).map(|it| it.1.number()).sum()
}

fn app<M: Machine + Send>() -> App {
    App::new().kind("memory", Kind::of::<M>()).kind("disk", Kind::on_disk::<M>())
}

fn replayed<M: Machine + Send>() -> App {
    let [memory, disk] = [Kind::of::<M>(), Kind::on_disk::<M>()].map(Kind::replayed);
    App::new().kind("memory", memory).kind("disk", disk)
}

enum Outcome {
    /// The sum in the end. The shard gets 1, 2 and 4 before its switch, and then 8.
    Works(u32),
    /// A part of each shard's report.
    IsReported(&'static str),
}

/// Has a shard in memory and one on disk for each place.
struct Rollout {
    cluster: MemoryCluster,
    shards: Vec<(Place, Shard<Ledger<Old, 1>>)>,
}

impl Rollout {
    fn start(places: &[Place]) -> Self {
        Self::with(places, &app::<Ledger<Old, 1>>())
    }

    fn with(places: &[Place], first: &App) -> Self {
        let cluster = MemoryCluster::for_app(first).unwrap();
        cluster.pause_time().unwrap();
        let create = |place, kind| cluster.client().create(format!("{place:?} {kind}"), kind);
        let calls =
            places.iter().flat_map(|it| ["memory", "disk"].map(|of| (*it, create(*it, of))));
        let shards = calls.map(|(place, call)| (place, call.wait().unwrap())).collect();
        Self { cluster, shards }
    }

    fn write(&self, number: u32) {
        for (place, shard) in &self.shards {
            shard.write(&Command::Keep(*place, number)).wait().unwrap();
        }
    }

    fn run(&self, nodes: u64, app: &App) {
        (1..=nodes).for_each(|node| self.cluster.upgrade(NodeId(node), app).unwrap());
    }

    fn snapshot(&self) {
        self.shards.iter().for_each(|(_, shard)| self.cluster.snapshot(shard.id()).unwrap());
    }

    /// Checks that node 1 reports each shard.
    fn expect_reports(&self, cause: &str) {
        let issues = self.cluster.issues(NodeId(1)).unwrap();
        for (place, it) in &self.shards {
            let failed = issues.iter().find_map(|issue| match issue {
                MachineIssue::RehearsalFailed { shard, reason, .. } if *shard == it.id() => {
                    Some(reason.clone())
                }
                _ => None,
            });
            let report = self.cluster.status(NodeId(1), it.id()).unwrap().halted.or(failed);
            assert!(report.as_ref().is_some_and(|it| it.contains(cause)), "{place:?}: {report:?}");
        }
    }

    fn expect_version(&self, version: u32) {
        for (place, shard) in &self.shards {
            assert_eq!(self.cluster.version_in_effect(shard.id()), Ok(version), "{place:?}");
            assert!(self.cluster.verify(shard.id()).unwrap().is_consistent(), "{place:?}");
        }
    }

    /// Checks the sum of each shard, with a reader that takes events as `T`.
    fn expect_sum<T: Value>(&self, expected: u32) {
        self.cluster.advance(DELAY).unwrap();
        for (place, shard) in &self.shards {
            let mut sum = shard.read(&()).wait().unwrap();
            if *place == Place::Event {
                let reader = self.cluster.client().shard::<Ledger<T>>(shard.id()).wait().unwrap();
                let mut events = reader.follow(Start::First).wait().unwrap();
                let next = |_| block_on(events.next()).unwrap().unwrap().value.number();
                sum += (0..expected.count_ones()).map(next).sum::<u32>();
            }
            assert_eq!(sum, expected, "{place:?}");
        }
    }

    fn go_back(&self, sum: u32) {
        self.run(3, &app::<Ledger<Old, 1>>());
        self.write(4);
        self.expect_version(1);
        self.expect_sum::<Old>(sum + 4);
    }
}

fn check<T: Value>(places: &[Place], new: &App, outcome: Outcome) {
    let rollout = Rollout::start(places);
    rollout.write(1);
    match outcome {
        Works(sum) => {
            rollout.run(2, new);
            rollout.write(2);
            rollout.run(2, &app::<Ledger<Old, 1>>());
            rollout.write(4);
            rollout.expect_version(1);
            rollout.run(3, new);
            rollout.expect_version(2);
            rollout.write(8);
            rollout.expect_sum::<T>(sum);
        }
        IsReported(cause) => {
            rollout.snapshot();
            for node in rollout.cluster.nodes() {
                rollout.cluster.upgrade(node, new).unwrap_err();
            }
            rollout.expect_reports(cause);
            rollout.go_back(1);
        }
    }
}

macro_rules! changes {
    ($($test:ident: $type:ident $outcome:expr;)*) => {$(
        #[test]
        fn $test() {
            check::<$type>(PLACES, &app::<Ledger<$type>>(), $outcome);
        }
    )*};
}

changes! {
    add_a_field: NewField Works(15);
    add_a_field_without_a_default: RequiredField IsReported("`fee`");
    remove_a_field: LostField IsReported("`tip`");
    rename_a_field: RenamedField IsReported("`sum`");
    rename_a_field_with_an_alias: AliasedField Works(15);
    widen_a_field: WiderField Works(15);
    retype_a_field: RetypedField IsReported("string");
    add_a_variant: NewVariant Works(15);
    remove_an_unused_variant: UnusedVariant Works(15);
    remove_a_variant: LostVariant IsReported("`Paid`");
    rename_a_variant: RenamedVariant IsReported("`Paid`");
    rename_a_variant_with_an_alias: AliasedVariant Works(15);
    retype_a_variant: RetypedVariant IsReported("expected integer");
}

macro_rules! table_changes {
    ($($test:ident: $release:tt $outcome:expr;)*) => {$(
        #[test]
        fn $test() {
            check::<Old>(&[Place::Table], &release! $release, $outcome);
        }
    )*};
}

table_changes! {
    add_a_table: ([ROWS, RENAMED], ROWS => RENAMED) Works(8);
    clear_a_table: ([ROWS], ROWS => ROWS, clear(ROWS)) Works(8);
    drop_a_table: ([RENAMED], ROWS => RENAMED, drop(ROWS); |cx| keep(cx, RENAMED, sum(cx, ROWS))) Works(15);
    rename_a_table: ([RENAMED], RENAMED => RENAMED, rename("rows", RENAMED)) Works(15);
    remove_or_rename_a_table_silently: ([RENAMED], RENAMED => RENAMED) IsReported("table \"rows\"");
    retype_values: ([NUMBERS], ROWS => NUMBERS, convert(ROWS, NUMBERS, |it| it.number())) Works(15);
    retype_values_silently: ([NUMBERS], NUMBERS => NUMBERS) IsReported("table \"rows\"");
    retype_keys: ([BY_TEXT], ROWS => BY_TEXT, fill(BY_TEXT, ROWS, |key, it| [(key.to_string(), it)]), drop(ROWS))
        Works(15);
    retype_keys_silently: ([BY_TEXT], BY_TEXT => BY_TEXT) IsReported("other keys");
    panic_in_a_migration: ([ROWS], ROWS => ROWS; |cx| keep(cx, ROWS, 64).map(|()| panic!("oops"))) IsReported("oops");
}

#[test]
fn forget_to_raise_the_version() {
    let rollout = Rollout::start(&[Place::Table]);
    rollout.write(1);
    let error = rollout.cluster.upgrade(NodeId(1), &app::<Ledger<NewField, 1>>()).unwrap_err();
    assert!(error.to_string().contains("without a new `VERSION`"), "{error}");
}

#[test]
fn forget_to_raise_the_version_and_rehearse_on_a_backup() {
    let mut cluster = Cluster::new(1, 0);
    let (old, backups) = (app::<Ledger<Old, 1>>(), cluster.dir.path().join("backups"));
    let client = cluster.start_app(&old);
    for kind in ["memory", "disk"] {
        let shard = client.create::<Ledger<Old, 1>>(kind, kind).wait().unwrap();
        shard.write(&Command::Keep(Place::Table, 1)).wait().unwrap();
    }
    client.backup(&backups).wait().unwrap();
    cluster.stop_all();
    let error = rehearse(&app::<Ledger<NewField, 1>>(), &backups).unwrap_err().to_string();
    assert_eq!(error.matches("without a new `VERSION`").count(), 2, "{error}");
    rehearse(&old, &backups).unwrap();
}

#[test]
fn correct_a_release_during_its_rollout() {
    let first = release!([ROWS], ROWS => ROWS, clear(ROWS));
    let corrected = release!([NUMBERS], ROWS => NUMBERS, convert(ROWS, NUMBERS, |it| it.number()));
    let rollout = Rollout::start(&[Place::Table]);
    rollout.write(1);
    rollout.run(2, &first);
    rollout.cluster.upgrade(NodeId(3), &corrected).unwrap();
    rollout.expect_version(1);
    rollout.run(2, &corrected);
    rollout.expect_version(2);
    rollout.expect_sum::<Old>(1);
}

#[test]
fn add_a_field_that_no_trace_shows() {
    /// It reads what `Old` writes, but an untagged enum hides all that it holds.
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Hidden<T> {
        Only(T),
    }

    impl<T: Value> Value for Hidden<T> {
        fn of(number: u32) -> Self {
            Self::Only(T::of(number))
        }

        fn number(&self) -> u32 {
            let Self::Only(value) = self;
            value.number()
        }
    }

    let rollout = Rollout::with(&[Place::Table, Place::Timer], &app::<Ledger<Hidden<Old>, 1>>());
    rollout.write(1);
    rollout.snapshot();
    rollout.cluster.upgrade(NodeId(1), &app::<Ledger<Hidden<NewField>>>()).unwrap_err();
    rollout.expect_reports("`skip_serializing_if`");
}

/// The replicas of a replayed kind keep other bytes for the same values.
#[test]
fn start_or_stop_skipping_a_field() {
    fn change<A: Value, B: Value>() {
        let places = [Place::Fields, Place::Table, Place::Timer];
        for [old, new] in [
            [app::<Ledger<A, 1>>(), app::<Ledger<B>>()],
            [replayed::<Ledger<A, 1>>(), replayed::<Ledger<B>>()],
        ] {
            let rollout = Rollout::with(&places, &old);
            rollout.write(1);
            rollout.snapshot();
            rollout.run(2, &new);
            rollout.write(2);
            rollout.snapshot();
            rollout.run(3, &new);
            rollout.expect_version(2);
            rollout.expect_sum::<B>(3);
        }
    }
    change::<WrittenNone, SkippedNone>();
    change::<SkippedNone, WrittenNone>();
}

#[test]
fn store_new_data_too_early() {
    for (places, new, cause) in [
        (PLACES, app::<Ledger<EarlyField>>(), "`fee`"),
        (&[Place::Table], release!([ROWS, RENAMED], RENAMED => RENAMED), "table \"renamed\""),
    ] {
        let rollout = Rollout::start(places);
        rollout.write(1);
        rollout.run(2, &new);
        rollout.cluster.stop(NodeId(3)).unwrap();
        for (place, shard) in &rollout.shards {
            let error = shard.write(&Command::Keep(*place, 2)).wait().unwrap_err();
            assert!(error.to_string().contains(cause), "{place:?}: {error}");
        }
        rollout.go_back(1);
    }
}

#[test]
fn store_new_data_too_early_in_a_replayed_kind() {
    let rollout = Rollout::with(PLACES, &replayed::<Ledger<Old, 1>>());
    rollout.cluster.stop(NodeId(1)).unwrap();
    rollout.write(1);
    rollout.cluster.upgrade(NodeId(1), &replayed::<Ledger<EarlyField>>()).unwrap_err();
    rollout.expect_reports("`fee`");
    rollout.go_back(1);
}

#[test]
fn a_new_command_waits_for_its_version_without_version_of() {
    let rollout = Rollout::start(&[Place::Fields]);
    rollout.write(1);
    rollout.run(2, &app::<Ledger<NewVariant>>());
    rollout.cluster.stop(NodeId(3)).unwrap();
    for (_, shard) in &rollout.shards {
        let shard =
            rollout.cluster.client().shard::<Ledger<NewVariant>>(shard.id()).wait().unwrap();
        let error = shard.write(&Command::Fire(NewVariant::Open)).wait().unwrap_err();
        assert!(error.to_string().contains("version 2"), "{error}");
    }
    rollout.go_back(1);
}

/// It had no description of the old fields yet, and stored the new ones.
#[test]
fn a_shard_without_commands_can_go_back() {
    #[derive(Default, Serialize, Deserialize)]
    struct Grown {
        values: Vec<Old>,
        fired: u32,
        fee: Option<u8>,
    }

    impl Machine for Grown {
        const VERSION: u32 = 2;
        type Command = Command<Old>;
        type Query = ();
        type Reply = u32;
        type Error = String;

        fn apply(&mut self, cx: &mut Context<Self>, _: Command<Old>) -> Result<u32, String> {
            self.query(cx, ())
        }

        fn query(&self, _: &Tables, (): ()) -> Result<u32, String> {
            Ok(self.fired)
        }
    }

    // Fixed shards get no description from other nodes.
    fn fixed<M: Machine + Send>() -> App {
        App::new().fixed("memory", Kind::of::<M>(), 1).fixed("disk", Kind::on_disk::<M>(), 1)
    }
    let cluster = MemoryCluster::for_app(&fixed::<Ledger<Old, 1>>()).unwrap();
    cluster.stop(NodeId(1)).unwrap();
    cluster.upgrade(NodeId(1), &fixed::<Grown>()).unwrap();
    cluster.upgrade(NodeId(1), &fixed::<Ledger<Old, 1>>()).unwrap();
}
