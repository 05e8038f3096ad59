//! Tests of programs that change between restarts.

use std::marker::PhantomData;

use coracle::bytes::{Buf, Bytes};
use coracle::testing::MemoryCluster;
use coracle::{
    App, Context, Key, Kind, Log, Machine, Node, NodeId, Store, Table, TableList, Tables, tables,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::tallies::{InFile, InMemory, MIGRATED};
use crate::embedding::cluster::Cluster;

#[test]
fn sessions_can_be_added_to_shards_whose_commands_look_like_theirs() {
    let app = |kind: Kind| App::new().kind("tally", kind);
    for [old, new] in [
        [Kind::bytes(|_| InMemory::<1>::default()), Kind::bytes(|_| InMemory::<2>::default())],
        [Kind::files(|_, it| InFile::<1>::open(it)), Kind::files(|_, it| InFile::<2>::open(it))],
    ] {
        let cluster = MemoryCluster::for_app(&app(old.without_sessions())).unwrap();
        let client = cluster.client();
        let shard = client.create::<Bytes>("tally", "tally").wait().unwrap();
        let calls = Vec::from_iter((0xe0..=0xef).map(|it| client.propose(shard.id(), vec![it])));
        calls.into_iter().for_each(|call| drop(call.wait().unwrap()));

        let refused = cluster.upgrade(NodeId(1), &app(new.clone())).unwrap_err();
        assert!(refused.to_string().contains("sessions_since"), "{refused}");
        let [new, changed] = [2, 3].map(|version| app(new.clone().sessions_since(version)));
        for total in [17, 18, 19] {
            cluster.nodes().into_iter().for_each(|node| cluster.upgrade(node, &new).unwrap());
            assert_eq!(cluster.version_in_effect(shard.id()), Ok(2));
            assert_eq!(shard.write("add").wait().unwrap().get_u64(), MIGRATED + total);
            if total == 18 {
                cluster.snapshot(shard.id()).unwrap();
            }
        }
        let refused = cluster.upgrade(NodeId(1), &changed).unwrap_err();
        assert!(refused.to_string().contains("since version 2, not 3"), "{refused}");
    }
}

/// Replies with the version in effect.
#[derive(Default, Serialize, Deserialize)]
struct Release<const VERSION: u32>;

impl<const VERSION: u32> Machine for Release<VERSION> {
    const VERSION: u32 = VERSION;
    type Command = ();
    type Query = ();
    type Reply = u32;
    type Error = ();

    fn apply(&mut self, cx: &mut Context<Self>, (): ()) -> Result<u32, ()> {
        self.query(cx, ())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u32, ()> {
        Ok(coracle::versions::in_effect())
    }
}

/// While a node was down, a new shard ran version 1.
#[test]
fn a_new_shard_starts_at_the_version_of_its_kind() {
    for kinds in [
        [Kind::of::<Release<2>>(), Kind::of::<Release<3>>()],
        [Kind::on_disk::<Release<2>>(), Kind::on_disk::<Release<3>>()],
    ] {
        let [old, new] = kinds.map(|kind| App::new().kind("tenant", kind));
        let cluster = MemoryCluster::for_app(&old).unwrap();
        let create = |name| cluster.client().create::<Release<3>>(name, "tenant").wait().unwrap();
        cluster.stop(NodeId(3)).unwrap();
        assert_eq!(create("first").write(&()).wait(), Ok(2));
        [1, 2].into_iter().for_each(|node| cluster.upgrade(NodeId(node), &new).unwrap());
        assert_eq!(create("during").write(&()).wait(), Ok(2), "the nodes can still go back");
        cluster.upgrade(NodeId(3), &new).unwrap();
        assert_eq!(cluster.version_in_effect(create("first").id()), Ok(3));
        cluster.stop(NodeId(1)).unwrap();
        [2, 3].into_iter().for_each(|node| cluster.restart(NodeId(node)).unwrap());
        assert_eq!(create("after").write(&()).wait(), Ok(3));
    }
}

#[test]
fn a_shard_that_is_in_use_waits_for_all_members_although_its_kind_has_switched() {
    let [old, new] = [Kind::of::<Release<1>>(), Kind::of::<Release<2>>()]
        .map(|it| App::new().kind("tenant", it));
    let cluster = MemoryCluster::for_app(&old).unwrap();
    let create = |name, replicas| {
        let spec = coracle::ShardSpec::new("tenant").replicas(replicas);
        cluster.client().create::<Release<2>>(name, spec).wait().unwrap()
    };
    // No node is left to tell the others of the old program.
    cluster.nodes().into_iter().for_each(|node| cluster.stop(node).unwrap());
    [1, 2].into_iter().for_each(|node| cluster.upgrade(NodeId(node), &new).unwrap());
    assert_eq!(create("canary", 1).write(&()).wait(), Ok(2));
    cluster.restart(NodeId(3)).unwrap();
    let shard = create("wide", 3);
    assert_eq!(shard.write(&()).wait(), Ok(1));
    cluster.stop(NodeId(3)).unwrap();
    assert_eq!(cluster.version_in_effect(shard.id()), Ok(1));
}

/// Adds a row with the default key and value, and replies with the number of rows.
#[derive(Default, Serialize, Deserialize)]
struct Rows<K, V, F, const VERSION: u32 = 2>(F, #[serde(skip)] PhantomData<(K, V)>);

trait Value: Default + Serialize + DeserializeOwned + Send + 'static {}
impl<T: Default + Serialize + DeserializeOwned + Send + 'static> Value for T {}

impl<K: Key + Value, V: Value, F: Value, const VERSION: u32> Machine for Rows<K, V, F, VERSION> {
    const VERSION: u32 = VERSION;
    const TABLES: TableList = tables![Table::<K, V>::new("rows")];
    type Command = ();
    type Query = ();
    type Reply = usize;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, (): ()) -> Result<usize, String> {
        cx.insert(Table::<K, V>::new("rows"), &K::default(), &V::default())?;
        self.query(cx, ())
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<usize, String> {
        Ok(tables.range(Table::<K, V>::new("rows"), ..).count())
    }
}

#[test]
fn a_program_that_cannot_read_a_shard_says_why_and_changes_nothing() {
    type Old = Rows<u32, u32, u32, 1>;
    fn both<M: Machine + Send>() -> [Kind; 2] {
        [Kind::of::<M>(), Kind::on_disk::<M>()]
    }
    let files = Kind::files(|_, dir| InFile::<1>::open(dir));
    let changes = [
        (both::<Rows<u64, u32, u32>>(), "other keys than `u64`"),
        (both::<Rows<u32, bool, u32>>(), "not a valid `bool`"),
        (both::<Rows<u32, u32, bool>>(), "cannot be decoded as"),
        ([Kind::on_disk::<Old>(), Kind::of::<Old>()], "previous kind"),
        ([files.clone(), files], "previous"),
    ];
    for place in 0..2 {
        let app = |kinds: &[Kind; 2]| App::new().kind("rows", kinds[place].clone());
        let (old, node) = (app(&both::<Old>()), NodeId(3));
        let cluster = MemoryCluster::for_app(&old).unwrap();
        let shard = cluster.client().create::<Old>("rows", "rows").wait().unwrap();
        shard.write(&()).wait().unwrap();
        for (kinds, cause) in &changes {
            cluster.snapshot(shard.id()).unwrap();
            cluster.stop(node).unwrap();
            assert_eq!(shard.write(&()).wait(), Ok(1));
            let error = cluster.upgrade(node, &app(kinds)).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
            cluster.upgrade(node, &old).unwrap();
            assert!(cluster.verify(shard.id()).unwrap().is_consistent(), "after {error}");
        }
    }
}

#[test]
fn a_node_refuses_an_application_without_shards_or_with_its_fixed_kinds_swapped() {
    let mut cluster = Cluster::new(1, 0);
    let mut start =
        |app: App| cluster.try_start(0, |it| Node::for_app(it, &app)).map_err(|it| it.to_string());
    let logs = |one, other| App::new().fixed(one, Log::new(), 2).fixed(other, Log::new(), 2);
    assert!(start(App::new()).unwrap_err().contains("has no shards"));
    let owners = [b"a", b"b"].map(|key| logs("orders", "audit").shard_of("audit", key).unwrap().0);
    assert_eq!(owners, [3, 2]);
    start(logs("orders", "audit")).unwrap();
    let error = start(logs("audit", "orders")).unwrap_err();
    assert!(error.contains(r#"0 to 1 of "orders" and 2 to 3 of "audit", not"#), "{error}");
    let moved =
        App::new().fixed("orders", Log::around(Store::new()), 2).fixed("audit", Log::new(), 2);
    assert!(start(moved).unwrap_err().contains("in files of its own, not in the store"));
    start(logs("orders", "audit").kind("new", Store::new())).unwrap();
}

#[derive(Default, Serialize, Deserialize)]
struct Careless<const EMITS: bool>;

impl<const EMITS: bool> coracle::Emits for Careless<EMITS> {
    type Event = ();
}

impl<const EMITS: bool> Machine for Careless<EMITS> {
    type Command = ();
    type Query = ();
    type Reply = ();
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, (): ()) -> Result<(), String> {
        if EMITS { Ok(cx.emit(&())?) } else { Ok(()) }
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn events_that_a_replayed_kind_starts_without_a_new_version_are_reported() {
    for kinds in [
        [Kind::of::<Careless<false>>(), Kind::of::<Careless<true>>()],
        [Kind::on_disk::<Careless<false>>(), Kind::on_disk::<Careless<true>>()],
    ] {
        let [old, new] = kinds.map(|kind| App::new().fixed("careless", kind.replayed(), 1));
        let cluster = MemoryCluster::for_app(&old).unwrap();
        let shard = cluster.client().shard::<Careless<true>>(0).wait().unwrap();
        for node in cluster.nodes() {
            cluster.snapshot(shard.id()).unwrap();
            cluster.upgrade(node, &new).unwrap();
            shard.write(&()).wait().unwrap();
        }
        cluster.advance(std::time::Duration::from_secs(2)).unwrap();
        let issues = format!("{:?}", cluster.issues(NodeId(1)).unwrap());
        assert!(issues.contains("Diverged"), "{issues}");
    }
}
