//! Tests that replicas which differ are found, and that equal ones raise no alarm.

use std::collections::HashSet;

use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::{App, Context, Kind, Machine, NodeId, Tables};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::open;

/// A set that stores each number off by `ERROR`. A command chooses whether the reply shows the set.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Numbers<const ERROR: u32>(HashSet<u32>);

impl<const ERROR: u32> Machine for Numbers<ERROR> {
    type Command = (u32, bool);
    type Query = ();
    type Reply = Vec<u32>;
    type Error = ();

    fn apply(
        &mut self,
        cx: &mut Context<Self>,
        (number, shows): (u32, bool),
    ) -> Result<Vec<u32>, ()> {
        self.0.insert(number + ERROR);
        if shows { self.query(cx, ()) } else { Ok(Vec::new()) }
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<u32>, ()> {
        Ok(self.0.iter().copied().collect())
    }
}

const ODD: NodeId = NodeId(2);

fn app<const ERROR: u32>() -> App {
    App::new().fixed("numbers", Kind::of::<Numbers<ERROR>>().replayed(), 1)
}

fn write(cluster: &MemoryCluster, shows: bool) {
    let numbers = open::<Numbers<0>>(&cluster.client(), SHARD);
    let calls: Vec<_> = (0..100).map(|number| numbers.write(&(number, shows))).collect();
    calls.into_iter().for_each(|call| drop(call.wait().unwrap()));
}

/// Returns the nodes that are blamed, once for each node that blames them.
fn blamed(cluster: &MemoryCluster) -> Vec<NodeId> {
    let issues = cluster.nodes().into_iter().flat_map(|node| cluster.issues(node).unwrap());
    let odd = |issue| match issue {
        MachineIssue::Diverged { odd, .. } => odd,
        other => panic!("{other:?}"),
    };
    issues.flat_map(odd).collect()
}

#[test]
fn differing_results_are_reported_until_the_states_are_verified_as_equal() {
    let cluster = MemoryCluster::for_app(&app::<0>()).unwrap();
    write(&cluster, true);
    assert_eq!(blamed(&cluster), [], "only the order differs");
    cluster.upgrade(ODD, &app::<1>()).unwrap();
    write(&cluster, true);
    assert_eq!(blamed(&cluster), [ODD; 3]);

    cluster.stop(ODD).unwrap();
    assert_eq!(cluster.verify(SHARD).unwrap().missing, [ODD]);
    cluster.upgrade(ODD, &app::<0>()).unwrap();
    assert_eq!(blamed(&cluster), [ODD; 3], "the report survives a restart");
    assert!(cluster.verify(SHARD).unwrap().is_consistent());
    assert_eq!(blamed(&cluster), []);
}

#[test]
fn a_difference_that_no_result_shows_is_found_on_request() {
    let cluster = MemoryCluster::for_app(&app::<0>()).unwrap();
    cluster.upgrade(ODD, &app::<1>()).unwrap();
    write(&cluster, false);
    assert_eq!(blamed(&cluster), []);
    let found = cluster.verify(SHARD).unwrap();
    assert_eq!((found.equal, found.odd), (vec![NodeId(1), NodeId(3)], vec![ODD]));
    assert_eq!(blamed(&cluster), [ODD; 3]);

    let restart_all = || {
        let nodes = cluster.nodes();
        nodes.iter().for_each(|node| cluster.stop(*node).unwrap());
        nodes.iter().for_each(|node| cluster.upgrade(*node, &app::<0>()).unwrap());
    };
    restart_all();
    assert_eq!(blamed(&cluster), [ODD; 3], "the report is stored");
    assert!(cluster.verify(SHARD).unwrap().is_consistent());
    assert_eq!(blamed(&cluster), []);
    restart_all();
    assert_eq!(blamed(&cluster), []);
}

/// Counts up to `LIMIT`. Each version words its replies and errors differently.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Counter<const VERSION: u32, const LIMIT: u32>(u32);

impl<const VERSION: u32, const LIMIT: u32> Machine for Counter<VERSION, LIMIT> {
    const VERSION: u32 = VERSION;
    type Command = ();
    type Query = ();
    type Reply = String;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<String, String> {
        if self.0 == LIMIT {
            return Err(format!("version {VERSION} is at its limit"));
        }
        self.0 += 1;
        Ok(format!("version {VERSION} has counted"))
    }

    fn query(&self, _: &Tables, (): ()) -> Result<String, String> {
        Ok(String::new())
    }
}

#[test]
fn releases_compare_which_commands_succeed_but_not_their_replies() {
    let same_rule = Kind::of::<Counter<2, 100>>();
    let new_rule = Kind::of::<Counter<2, 200>>();
    for (new, expected) in [(same_rule, &[][..]), (new_rule, &[ODD; 3][..])] {
        let app = |kind: Kind| App::new().fixed("counter", kind.replayed(), 1);
        let cluster = MemoryCluster::for_app(&app(Kind::of::<Counter<1, 100>>())).unwrap();
        let counter = open::<Counter<1, 100>>(&cluster.client(), SHARD);
        counter.write(&()).wait().unwrap();
        cluster.upgrade(ODD, &app(new)).unwrap();
        let calls: Vec<_> = (0..300).map(|_| counter.write(&())).collect();
        for call in calls {
            assert!(matches!(call.wait(), Ok(_) | Err(coracle::Error::Refused(_))));
        }
        assert_eq!(blamed(&cluster), expected);
    }
}

#[cfg(feature = "store")]
#[test]
fn the_store_compares_its_writes_and_its_keys() {
    use coracle::bytes::{Bytes, BytesMut};
    use coracle::store::{Logic, LogicError, Reader, Store, Transaction};
    use coracle::{Apply, Node};

    use crate::support::wait::{self, SOON};

    struct Writes(bool);

    impl Logic for Writes {
        fn apply(
            &self,
            _: Apply<'_>,
            keys: &mut Transaction,
            _: &mut BytesMut,
        ) -> Result<(), LogicError> {
            Ok(keys.put("key", [u8::from(self.0)])?)
        }

        fn query(&self, _: &Bytes, _: &Reader, _: &mut BytesMut) -> Result<(), LogicError> {
            Ok(())
        }
    }

    let mut cluster = super::cluster::Cluster::new(3, 1);
    let client = cluster.start_all(|config| {
        let store = Store::with_logic(Writes(config.id == ODD));
        Node::for_app(config, &App::new().fixed("store", store, 1))
    });
    let (nodes, shard) = (cluster.handles(), open::<Bytes>(&client, SHARD));
    wait::until("a report", SOON, || {
        [(); 16].map(|()| shard.write("")).into_iter().for_each(|it| drop(it.wait()));
        match &futures_executor::block_on(nodes[0].metrics())[0].machine_issues[..] {
            [MachineIssue::Diverged { odd, .. }] if *odd == [ODD] => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let found = wait::until("a comparison of all members", SOON, || {
        let found = nodes.iter().find_map(|node| node.verify(SHARD, SOON / 4).wait().ok());
        found.filter(|it| it.missing.is_empty()).ok_or(String::new())
    });
    assert_eq!(found.odd, [ODD]);
}
