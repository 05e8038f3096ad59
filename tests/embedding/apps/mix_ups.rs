//! Tests of handles and nodes that take a shard for one of another kind.

use bytes::Bytes;
use coracle::store::StoreClient;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Client, Context, Kind, Log, Machine, Node, NodeId, Protocol, ShardId, ShardRef, Start,
    Store, Tables,
};
use serde::{Deserialize, Serialize};

use crate::embedding::cluster::{Cluster, quick_elections, until};
use crate::embedding::log::replica;

/// Machines that can read each other's requests. `IDENTITY` 0 is none.
#[derive(Default, Serialize, Deserialize)]
struct Twin<const TYPE: u8, const IDENTITY: usize = 0>;

impl<const TYPE: u8, const IDENTITY: usize> Machine for Twin<TYPE, IDENTITY> {
    const IDENTITY: Option<&'static str> = [None, Some("one"), Some("two")][IDENTITY];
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
fn a_handle_must_fit_the_kind_and_the_machine() {
    /// Returns `y` or `n`.
    fn opens<K: Protocol<Refusal: std::fmt::Debug>>(
        client: &Client,
        shard: ShardRef,
        kind: &str,
    ) -> char {
        let Err(error) = client.shard::<K>(shard).wait() else { return 'y' };
        assert!(
            !error.is_retryable() && error.to_string().contains(&format!("kind {kind:?}")),
            "{error}"
        );
        'n'
    }
    // The last three types are not registered, like renamed machines or the copies of a client.
    let handles = [
        opens::<Log>,
        opens::<Store>,
        opens::<Twin<0>>,
        opens::<Twin<1, 1>>,
        opens::<Twin<9>>,
        opens::<Twin<9, 1>>,
        opens::<Twin<9, 2>>,
    ];
    let kinds = [
        ("log", Log::new().into(), "ynnnnnn"),
        ("store", Store::new().into(), "nynnnnn"),
        ("logged store", Log::around(Store::new()).into(), "yynnnnn"),
        ("anonymous", Kind::of::<Twin<0>>(), "nnynyny"),
        ("identified", Kind::on_disk::<Twin<1, 1>>(), "nnnyyyn"),
        ("chosen", Kind::with_parameters(|_| Ok(Kind::of::<Twin<2, 2>>())), "nnnnyny"),
    ];
    let app = kinds.iter().fold(App::new(), |app, (name, kind, _)| {
        app.fixed(*name, kind.clone(), 1).kind(*name, kind.clone())
    });
    let cluster = MemoryCluster::for_app(&app).unwrap();
    let client = cluster.client();
    for (fixed, (kind, _, expected)) in (0_u32..).zip(kinds) {
        let created = client.create::<Bytes>(kind, kind).wait().unwrap().id();
        for shard in [ShardRef::from(fixed), created.into(), kind.into()] {
            let found = String::from_iter(handles.map(|opens| opens(&client, shard.clone(), kind)));
            assert_eq!(found, expected, "{kind}: {shard:?}");
        }
    }
    assert!(client.create::<Twin<0>>("new", "identified").wait().is_err());
}

#[test]
fn writes_without_a_handle_fail_on_another_kind() {
    let app = App::new().fixed("log", Log::new(), 1).fixed("store", Store::new(), 1);
    let cluster = MemoryCluster::for_app(&app).unwrap();
    let client = cluster.client();
    let keys = StoreClient::new(client.clone());
    assert_eq!(keys.shard_of("b"), ShardId(0));
    keys.put("b", "value").wait().unwrap_err();
    let log = client.shard::<Log>(0).wait().unwrap();
    assert!(log.read_feed(Start::First).wait().unwrap().is_empty());
}

#[test]
fn a_release_can_rename_a_machine_and_add_an_identity_but_not_change_it() {
    for app in [|it| App::new().fixed("twin", it, 1), |it: Kind| App::new().kind("twin", it)] {
        let cluster = MemoryCluster::for_app(&app(Kind::of::<Twin<0>>())).unwrap();
        cluster.upgrade(NodeId(1), &app(Kind::of::<Twin<1, 1>>())).unwrap();
        let error = cluster.upgrade(NodeId(1), &app(Kind::of::<Twin<1, 2>>())).unwrap_err();
        assert!(error.to_string().contains(r#"identified as "one", not "two""#), "{error}");
    }
}

#[test]
fn a_client_checks_an_identity_that_was_added_after_it_connected() {
    let app = |kind| App::new().fixed("twin", kind, 1);
    let cluster = MemoryCluster::for_app(&app(Kind::of::<Twin<0>>())).unwrap();
    let client = cluster.client();
    for node in cluster.nodes() {
        cluster.upgrade(node, &app(Kind::of::<Twin<0, 1>>())).unwrap();
    }
    let error = client.shard::<Twin<0, 2>>(0).wait().unwrap_err();
    assert!(error.to_string().contains(r#"with the identity "one""#), "{error}");
    client.shard::<Twin<0, 1>>(0).wait().unwrap();
}

#[test]
fn nodes_whose_kinds_differ_form_no_majority() {
    let app = |kind| App::new().fixed("twin", kind, 1);
    let cluster = MemoryCluster::for_app(&app(Kind::of::<Twin<0>>())).unwrap();
    cluster.upgrade(NodeId(1), &app(Kind::of::<Twin<0, 1>>())).unwrap();
    cluster.stop(NodeId(3)).unwrap();
    cluster.leader(ShardId(0)).unwrap();
    cluster.upgrade(NodeId(2), &app(Kind::of::<Twin<0, 2>>())).unwrap();
    cluster.leader(ShardId(0)).unwrap_err();
}

/// Such a node led the first log with the retention of the second, and all replicas dropped records.
#[test]
fn a_replaced_node_with_its_kinds_swapped_is_refused_until_it_has_the_right_ones() {
    let logs = |one, other| App::new().fixed(one, Log::new(), 1).fixed(other, Log::new(), 1);
    let right = |config| Node::for_app(config, &logs("audit", "debug"));
    let wrong = |config| Node::for_app(config, &logs("debug", "audit"));
    let mut cluster = Cluster::new(3, 2).with(quick_elections);
    let audit = cluster.start_all(right).shard::<Log>(0).wait().unwrap();
    audit.write("record").wait().unwrap();
    until("three replicas", || audit.verify().wait().ok().filter(|it| it.equal.len() == 3));
    cluster.stop_all();
    std::fs::remove_dir_all(&cluster.configs[2].data_dir).unwrap();
    cluster.start(2, wrong); // no member can object yet
    (0..2).for_each(|at| cluster.start(at, right));
    let error = until("a refusal", || cluster.try_start(2, wrong).err()).to_string();
    assert!(
        error.contains(r#"runs an application with the fixed shards 0 to 0 of "audit""#),
        "{error}"
    );

    cluster.start(2, right);
    let local = replica(&cluster.node(2));
    until("the record", || local.read_feed(Start::First).wait().ok().filter(|it| it.len() == 1));
}

#[test]
fn a_new_replica_with_another_machine_does_not_run() {
    let mut cluster = Cluster::new(2, 0).with(quick_elections);
    for (at, kind) in [Kind::of::<Twin<0, 1>>(), Kind::of::<Twin<0, 2>>()].into_iter().enumerate() {
        let app = App::new().kind("twin", Kind::with_parameters(move |_| Ok(kind.clone())));
        cluster.start(at, |config| Node::for_app(config, &app));
    }
    let error = cluster.client().create::<Twin<0>>("twin", "twin").wait().unwrap_err();
    assert!(error.to_string().contains("with the identity"), "{error}");
}
