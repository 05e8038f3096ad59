//! Tests of a new program's clients and shards while the old version is still in effect.

use std::assert_matches;
use std::time::Duration;

use coracle::effects::EffectError;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Context, Error, Kind, Machine, NodeId, Shard, ShardSpec, TableChanges, TableList, Tables,
    tables,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Old(Vec<u32>);

impl Machine for Old {
    const IDENTITY: Option<&'static str> = Some("payments");
    type Command = u32;
    type Query = ();
    type Reply = Vec<u32>;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, amount: u32) -> Result<Vec<u32>, ()> {
        self.0.push(amount);
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<u32>, ()> {
        Ok(self.0.clone())
    }
}

#[derive(Default, Serialize, Deserialize)]
struct New {
    #[serde(alias = "0")]
    amounts: Vec<u32>,
    #[serde(default)]
    fees: u32,
}

#[derive(Serialize, Deserialize)]
struct Pay {
    #[serde(alias = "0")]
    amount: u32,
    #[serde(default)]
    fee: u32,
}

#[derive(Serialize, Deserialize)]
struct List {
    limit: Option<usize>,
}

impl Machine for New {
    const VERSION: u32 = 2;
    const IDENTITY: Option<&'static str> = Old::IDENTITY;
    type Command = Pay;
    type Query = List;
    type Reply = Vec<u32>;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, pay: Pay) -> Result<Vec<u32>, ()> {
        self.amounts.push(pay.amount);
        self.fees += pay.fee;
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, list: List) -> Result<Vec<u32>, ()> {
        Ok(self.amounts.iter().copied().take(list.limit.unwrap_or(usize::MAX)).collect())
    }
}

#[test]
fn a_new_client_works_at_every_stage_of_a_rollout() {
    let [old, new] = [Kind::of::<Old>(), Kind::of::<New>()].map(|it| App::new().kind("pay", it));
    let cluster = MemoryCluster::for_app(&old).unwrap();
    let old_shard = cluster.client().create::<Old>("shard", "pay").wait().unwrap();
    old_shard.write(&0).wait().unwrap();
    let shard = cluster.client().shard::<New>("shard").wait().unwrap();
    let (mut producer, pay) = (shard.producer(), |amount| Pay { amount, fee: 0 });
    for (node, first) in [(1, 1), (2, 4), (3, 7)] {
        let commands = [pay(first), Pay { amount: 99, fee: 1 }, pay(first + 1)];
        let results = commands.map(|it| shard.write(&it)).map(|it| it.wait());
        assert_matches!(results, [Ok(_), Err(Error::NotApplied(_)), Ok(_)]);
        producer.blocking_write(&pay(first + 2)).unwrap();
        producer.blocking_flush().unwrap();
        assert_eq!(shard.read(&List { limit: None }).wait(), Ok((0..first + 3).collect()));
        cluster.upgrade(NodeId(node), &new).unwrap();
        if node == 2 {
            // Only the new program can lead now.
            cluster.stop(NodeId(3)).unwrap();
        }
    }
    assert_eq!(cluster.version_in_effect(shard.id()), Ok(2));
    shard.write(&Pay { amount: 10, fee: 1 }).wait().unwrap();
    shard.write(&pay(11)).wait().unwrap();
    old_shard.write(&12).wait().unwrap();
    assert_eq!(shard.read(&List { limit: Some(2) }).wait(), Ok(vec![0, 1]));
    assert_eq!(old_shard.read(&()).wait(), Ok((0..=12).collect()));
}

#[test]
fn a_new_field_is_refused_by_a_fixed_shard_that_the_old_program_has_never_written_to() {
    let app = |kind| App::new().fixed("pay", kind, 1);
    let cluster = MemoryCluster::for_app(&app(Kind::of::<Old>())).unwrap();
    cluster.advance(Duration::from_secs(2)).unwrap();
    for node in [NodeId(1), NodeId(2)] {
        cluster.upgrade(node, &app(Kind::of::<New>())).unwrap();
    }
    cluster.stop(NodeId(3)).unwrap();
    let shard = cluster.client().shard::<New>(0).wait().unwrap();
    assert_matches!(shard.write(&Pay { amount: 1, fee: 1 }).wait(), Err(Error::NotApplied(_)));
    shard.write(&Pay { amount: 7, fee: 0 }).wait().unwrap();
    cluster.restart(NodeId(3)).unwrap();
    let shard = cluster.client().shard::<Old>(0).wait().unwrap();
    assert_goes_back(&cluster, &shard, &app(Kind::of::<Old>()));
}

/// A release of [`Old`] whose rehearsal fails, which keeps all shards at their versions.
#[derive(Default, Serialize, Deserialize)]
struct Faulty(Vec<u32>);

impl Machine for Faulty {
    const VERSION: u32 = 2;
    const IDENTITY: Option<&'static str> = Old::IDENTITY;
    type Command = u32;
    type Query = ();
    type Reply = Vec<u32>;
    type Error = ();

    fn migrate(&mut self, _: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
        Err(EffectError::NoTime)
    }

    fn apply(&mut self, _: &mut Context<Self>, amount: u32) -> Result<Vec<u32>, ()> {
        self.0.push(amount);
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<u32>, ()> {
        Ok(self.0.clone())
    }
}

/// A release of [`Old`] whose migration needs a name like `room-7`.
#[derive(Default, Serialize, Deserialize)]
struct Named(Vec<u32>);

impl Machine for Named {
    const VERSION: u32 = 2;
    const IDENTITY: Option<&'static str> = Old::IDENTITY;
    type Command = u32;
    type Query = ();
    type Reply = Vec<u32>;
    type Error = ();

    fn migrate(&mut self, cx: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
        let number = cx.name().strip_prefix("room-").and_then(|rest| rest.parse().ok());
        self.0.push(number.ok_or_else(|| EffectError::InvalidTarget(cx.name()))?);
        Ok(())
    }

    fn apply(&mut self, _: &mut Context<Self>, amount: u32) -> Result<Vec<u32>, ()> {
        self.0.push(amount);
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<u32>, ()> {
        Ok(self.0.clone())
    }
}

#[test]
fn a_migration_is_judged_only_with_the_real_name_of_its_shard() {
    for (name, passes) in [("room-7", true), ("lobby", false)] {
        let cluster = MemoryCluster::for_app(&process::<Old>()).unwrap();
        let shards = ["room-5", name].map(|name| {
            let shard = cluster.client().create::<Old>(name, "pay").wait().unwrap();
            shard.write(&1).wait().unwrap();
            shard
        });
        let (leader, mut nodes) = (cluster.leader(shards[1].id()).unwrap(), cluster.nodes());
        nodes.sort_by_key(|node| *node == leader);
        let results: Vec<_> =
            nodes.into_iter().map(|node| cluster.upgrade(node, &process::<Named>())).collect();
        assert_eq!(results.iter().all(Result::is_ok), passes, "{results:?}");
        let states = shards.map(|shard| shard.read(&()).wait().unwrap());
        let expected = if passes { [vec![1, 5], vec![1, 7]] } else { [vec![1], vec![1]] };
        assert_eq!(states, expected);
    }
}

/// Returns an application for one process, which knows no types that another has seen.
fn process<M: Machine>() -> App {
    App::new().kind("pay", Kind::of::<M>())
}

/// Takes all nodes back to the `old` program, which must read the shard's one payment from snapshots.
#[track_caller]
fn assert_goes_back(cluster: &MemoryCluster, shard: &Shard<Old>, old: &App) {
    cluster.snapshot(shard.id()).unwrap();
    for node in cluster.nodes() {
        cluster.upgrade(node, old).unwrap();
    }
    assert_eq!(shard.read(&()).wait(), Ok(vec![7]));
}

#[test]
fn a_new_shard_waits_for_the_only_node_that_knows_the_old_types() {
    let cluster = MemoryCluster::for_app(&process::<Old>()).unwrap();
    let spec = ShardSpec::new("pay").replicas(1);
    let first = cluster.client().create::<Old>("first", spec).wait().unwrap();
    first.write(&1).wait().unwrap();
    let lender = cluster.leader(first.id()).unwrap();
    cluster.nodes().into_iter().for_each(|node| cluster.stop(node).unwrap());
    for node in cluster.nodes().into_iter().filter(|node| *node != lender) {
        cluster.upgrade(node, &process::<New>()).unwrap();
    }
    let second = cluster.client().create::<Old>("second", "pay").wait().unwrap();
    let write = second.write(&7);
    cluster.advance(Duration::from_secs(3)).unwrap();
    cluster.restart(lender).unwrap();
    write.wait().unwrap();
    assert_goes_back(&cluster, &second, &process::<Old>());
}

#[test]
fn the_first_shard_of_a_kind_can_go_back_although_no_node_runs_the_old_program() {
    let fixed = |app: App, kind| app.fixed("blocker", kind, 1);
    let cluster = MemoryCluster::for_app(&fixed(process::<Old>(), Kind::of::<Old>())).unwrap();
    cluster.client().shard::<Old>(0).wait().unwrap().write(&1).wait().unwrap();
    for node in cluster.nodes() {
        let new = fixed(process::<New>(), Kind::of::<Faulty>());
        assert!(cluster.upgrade(node, &new).is_err());
        cluster.advance(Duration::from_secs(2)).unwrap();
    }
    let shard = cluster.client().create::<Old>("first", "pay").wait().unwrap();
    shard.write(&7).wait().unwrap();
    assert_goes_back(&cluster, &shard, &fixed(process::<Old>(), Kind::of::<Old>()));
}

/// The second or third release of [`Old`], with the further field `F`.
#[derive(Default, Serialize, Deserialize)]
struct Later<F, const VERSION: u32> {
    payments: Vec<u32>,
    settings: F,
}

impl<F, const VERSION: u32> Machine for Later<F, VERSION>
where
    F: Default + Serialize + DeserializeOwned + 'static,
{
    const VERSION: u32 = VERSION;
    const IDENTITY: Option<&'static str> = Old::IDENTITY;
    const TABLES: TableList = tables![];
    type Command = u32;
    type Query = ();
    type Reply = Vec<u32>;
    type Error = ();

    fn change_tables(changes: &mut TableChanges) {
        changes.oldest_version(VERSION - 1);
    }

    fn apply(&mut self, _: &mut Context<Self>, amount: u32) -> Result<Vec<u32>, ()> {
        self.payments.push(amount);
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<u32>, ()> {
        Ok(self.payments.clone())
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Settings {
    limit: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct Grown {
    limit: u32,
    fee: Option<u32>,
}

#[test]
fn the_first_shard_of_a_kind_starts_as_under_the_old_program() {
    type Release = fn() -> App;
    let second: Release = process::<Later<Settings, 2>>;
    let third: Release = process::<Later<Grown, 3>>;
    for (old, new, version) in
        [(process::<Old> as Release, process::<New> as Release, 1), (second, third, 2)]
    {
        for is_old_node_down in [false, true] {
            let cluster = MemoryCluster::for_app(&old()).unwrap();
            for node in [NodeId(1), NodeId(2)] {
                cluster.upgrade(node, &new()).unwrap();
                cluster.advance(Duration::from_secs(2)).unwrap();
            }
            if is_old_node_down {
                cluster.stop(NodeId(3)).unwrap();
            }
            let shard = cluster.client().create::<Old>("first", "pay").wait().unwrap();
            shard.write(&7).wait().unwrap();
            assert_eq!(cluster.version_in_effect(shard.id()), Ok(version));
            assert_goes_back(&cluster, &shard, &old());
        }
    }
}

/// Supports all versions up to its own.
#[derive(Default, Serialize, Deserialize)]
struct Release<const VERSION: u32>;

impl<const VERSION: u32> Machine for Release<VERSION> {
    const VERSION: u32 = VERSION;
    const IDENTITY: Option<&'static str> = Old::IDENTITY;
    const TABLES: TableList = tables![];
    type Command = u32;
    type Query = ();
    type Reply = Vec<u32>;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, _: u32) -> Result<Vec<u32>, ()> {
        Ok(vec![coracle::versions::in_effect()])
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<u32>, ()> {
        Ok(Vec::new())
    }
}

#[test]
fn the_first_shard_of_a_kind_does_not_start_two_releases_back() {
    for upgraded in [1, 2] {
        let cluster = MemoryCluster::for_app(&process::<Release<1>>()).unwrap();
        for (app, nodes) in [(process::<Release<2>>(), 3), (process::<Release<3>>(), upgraded)] {
            for node in 1..=nodes {
                cluster.upgrade(NodeId(node), &app).unwrap();
                cluster.advance(Duration::from_secs(2)).unwrap();
            }
        }
        for name in ["a", "b", "c"] {
            let shard = cluster.client().create::<Old>(name, "pay").wait().unwrap();
            assert_eq!(shard.write(&7).wait().unwrap(), [2], "{name} with {upgraded} upgraded");
        }
    }
}
