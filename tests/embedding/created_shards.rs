//! Tests of the shards that clients create and delete while the cluster runs.

pub mod changed_kinds;

use std::collections::VecDeque;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::logs::{Log, Start};
use coracle::placement::{Change, NodeRole, Obstacle};
use coracle::shards::ShardSpec;
use coracle::{
    App, Apply, Client, Config, Consistency, Error, Kind, Node, NodeBuilder, NodeId, ShardId,
    StateMachine,
};
use futures_executor::block_on;
use futures_util::FutureExt;

use crate::embedding::cluster::{Cluster, connect, open, quick_elections};
use crate::embedding::machines::{Counter, counter, plain_counter};
use crate::support::wait::{self, SOON};

fn fixed_shards() -> App {
    App::new().fixed("total", counter(), 2)
}

fn counters() -> App {
    let kind = Kind::try_bytes(|_, parameters| match parameters {
        b"" => Ok(Counter::default()),
        _ => Err("a counter takes no parameters".into()),
    });
    fixed_shards().kind("counter", kind)
}

fn without_kinds(config: Config) -> NodeBuilder {
    Node::for_app(config, &fixed_shards())
}

fn with_counters_only(config: Config) -> NodeBuilder {
    Node::for_app(config, &counters())
}

fn with_kinds(config: Config) -> NodeBuilder {
    Node::for_app(config, &counters().kind("topic", Log::new()))
}

pub fn started(nodes: u16, build: impl Fn(Config) -> NodeBuilder) -> Cluster {
    let mut cluster = Cluster::new(nodes, 2).with(quick_elections);
    cluster.start_all(build);
    cluster
}

impl Cluster {
    /// Returns the created shards of which a node has a replica.
    fn held(&self, at: usize) -> Vec<ShardId> {
        let replicas = block_on(self.node(at).status()).into_iter().flat_map(|core| core.shards);
        let mut held: Vec<_> =
            replicas.map(|it| it.shard).filter(|it| *it > ShardId::CATALOG).collect();
        held.sort_unstable();
        held
    }

    /// Waits until a node has replicas of exactly these created shards, which may vote.
    fn wait_until_held(&self, at: usize, shards: &[ShardId]) {
        wait::until("the node to hold its replicas", SOON, || {
            let groups =
                block_on(self.node(at).metrics()).into_iter().flat_map(|it| it.replica_groups);
            let states: Vec<_> = groups.map(|group| group.state).collect();
            let is_caught_up =
                states.iter().all(|it| *it == coracle::status::ReplicaState::CaughtUp);
            let held = self.held(at);
            (is_caught_up && held == shards).then_some(()).ok_or(format!("{held:?} {states:?}"))
        });
    }

    /// Waits until a node has no files of `shard`.
    fn wait_until_removed(&self, at: usize, shard: ShardId) {
        let parts = [format!("-{shard}"), format!("snap-{:08x}", shard.0)];
        wait::until("the files to be removed", SOON, || {
            let list = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path());
            let mut files = list(self.configs[at].data_dir.clone()).flat_map(list);
            let is_left = |path: &PathBuf| {
                parts.iter().any(|part| path.file_name().unwrap().to_string_lossy().contains(part))
            };
            files.find(is_left).map_or(Ok(()), |path| Err(path.display().to_string()))
        });
    }
}

pub fn create(client: &Client, name: &str, kind: impl Into<ShardSpec>) -> ShardId {
    client.create::<Bytes>(name, kind).wait().unwrap().id()
}

pub fn count(client: &Client, shard: ShardId) -> Result<u64, Error> {
    Ok(open::<Bytes>(client, shard).read("").wait()?.get_u64())
}

/// Waits for a call that has no timeout of its own.
fn finish<T>(what: &str, call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    wait::until(what, 4 * SOON, || call.as_mut().now_or_never().ok_or_else(String::new))
}

fn first_entry(client: &Client, shard: ShardId) -> Bytes {
    open::<Log>(client, shard).read_feed(Start::First).wait().unwrap().remove(0).value
}

#[test]
fn a_node_with_the_only_replica_of_a_shard_is_not_removed() {
    let cluster = started(3, with_kinds);
    let (client, spec) = (cluster.client(), ShardSpec::new("counter").replicas(1));
    let shard = create(&client, "visits", spec);
    let holder = (0..3).find(|at| cluster.held(*at) == [shard]).unwrap();
    let (id, other) = (cluster.node(holder).id(), cluster.node((holder + 1) % 3));
    // Otherwise the catalog would add the node again.
    wait::until("the node to be marked as leaving", SOON, || {
        let change = other.balancer().change(Change::new().role(id, NodeRole::Leaving));
        change.wait().map_err(|error| error.to_string())
    });
    for shard in [ShardId(0), ShardId(1), ShardId::CATALOG] {
        wait::until("the node to leave the shard", SOON, || {
            let remove = || coracle::membership::Reconfiguration::Change {
                changes: vec![coracle::membership::Change::Remove(id)],
                transition: coracle::membership::Transition::Auto,
            };
            let ask = |at| cluster.node(at).reconfigure(shard, remove()).wait().is_ok();
            (0..3).any(ask).then_some(()).ok_or(String::new())
        });
    }
    wait::until("the refusal", SOON, || {
        let error = block_on(other.remove_member(id, false)).unwrap_err().to_string();
        error.contains("still belongs to created shards").then_some(()).ok_or(error)
    });
}

#[test]
fn shards_keep_their_data_through_restarts_a_lost_disk_and_a_change_of_cores() {
    let mut cluster = started(3, with_kinds);
    let client = cluster.client();
    let (visits, orders) =
        (create(&client, "visits", "counter"), create(&client, "orders", "topic"));
    let gone = create(&client, "gone", "counter");
    for shard in [visits, gone] {
        open::<Bytes>(&client, shard).write("+1").wait().unwrap();
    }
    open::<Log>(&client, orders).write("paid").wait().unwrap();
    assert!(client.delete_shard("gone").wait().unwrap());
    cluster.wait_until_held(1, &[visits, orders]);
    cluster.wait_until_held(2, &[visits, orders]);
    cluster.node(1).snapshot(visits).wait().unwrap();

    cluster.stop_all();
    fs::remove_dir_all(&cluster.configs[0].data_dir).unwrap();
    cluster.configs[1].cores = 2;
    (0..3).for_each(|at| cluster.start(at, with_kinds));
    (0..3).for_each(|at| cluster.wait_until_held(at, &[visits, orders]));
    cluster.stop(2);
    assert_eq!((count(&client, visits), first_entry(&client, orders)), (Ok(1), "paid".into()));
    assert_eq!(create(&client, "visits", "counter"), visits);
    let names = client.list_shards().wait().unwrap().into_iter().map(|shard| shard.name);
    assert_eq!(names.collect::<Vec<_>>(), ["orders", "visits"]);

    // A shard that is created while a node is down reaches that node later.
    let late = create(&client, "late", "counter");
    cluster.start(2, with_kinds);
    cluster.wait_until_held(2, &[visits, orders, late]);
}

#[test]
fn a_deleted_shard_stays_deleted_when_a_node_returns_with_its_data() {
    let mut cluster = started(3, with_kinds);
    let client = cluster.client();
    let (visits, orders) =
        (create(&client, "visits", "counter"), create(&client, "orders", "topic"));
    open::<Bytes>(&client, visits).write("+1").wait().unwrap();
    open::<Log>(&client, orders).write("paid").wait().unwrap();
    for at in 0..3 {
        cluster.wait_until_held(at, &[visits, orders]);
        cluster.node(at).snapshot(visits).wait().unwrap();
    }
    cluster.stop(2);
    for (name, existed) in [("visits", true), ("orders", true), ("visits", false)] {
        assert_eq!(client.delete_shard(name).wait(), Ok(existed));
    }
    let again = create(&client, "visits", "counter");
    cluster.start(2, with_kinds);
    for at in 0..3 {
        cluster.wait_until_held(at, &[again]);
        [visits, orders].into_iter().for_each(|shard| cluster.wait_until_removed(at, shard));
    }
    assert_eq!(count(&client, again), Ok(0));
    let deleted = Error::NotApplied(ClientError::Deleted(visits));
    assert_eq!(count(&client, visits), Err(deleted.clone()));
    assert_eq!(open::<Bytes>(&client, visits).write("+1").wait(), Err(deleted));
    assert_eq!(client.find_shard("orders").wait(), Ok(None));
}

/// Stops the only node that has a topic, and damages all records of the topic in its log. Also
/// returns the node, the topic, and a function that hides the damage from the next start.
fn with_damaged_log() -> (Cluster, usize, ShardId, impl Fn()) {
    let mut cluster = started(3, with_kinds);
    let (client, spec) = (cluster.client(), ShardSpec::new("topic").replicas(1));
    let orders = create(&client, "orders", spec);
    let holder = (0..3).find(|at| cluster.held(*at) == [orders]).unwrap();
    open::<Log>(&client, orders).write("paid").wait().unwrap();
    for payload in ["the end of the damage", "an", "intact", "end"] {
        open::<Bytes>(&client, ShardId(0)).write(payload.repeat(1000)).wait().unwrap();
        let bounded = Consistency::Bounded { staleness: Duration::ZERO };
        wait::until("the holder to apply it", SOON, || {
            let read = cluster.node(holder).query(ShardId(0), "", bounded).wait();
            read.map(drop).map_err(|error| error.to_string())
        });
    }
    cluster.stop(holder);

    let dir = cluster.configs[holder].data_dir.clone();
    for file in fs::read_dir(dir.join("core-000")).unwrap().flatten() {
        if file.file_name().to_string_lossy().starts_with(&format!("snap-{:08x}", orders.0)) {
            fs::remove_file(file.path()).unwrap();
        }
    }
    let segment = dir.join("core-000/seg-0000000000000001");
    let mut bytes = fs::read(&segment).unwrap();
    let end = bytes.windows(10).position(|it| it == b"the damage").unwrap();
    let intact = bytes[..end].to_vec();
    bytes[4096..end].iter_mut().for_each(|byte| *byte ^= 0x5a);
    fs::write(&segment, bytes).unwrap();
    let hide_damage = move || {
        // The node may have freed the segment by then.
        if let Ok(file) = fs::File::options().write(true).open(&segment) {
            file.write_all_at(&intact, 0).unwrap();
        }
    };
    (cluster, holder, orders, hide_damage)
}

#[test]
fn the_files_of_a_shard_are_kept_and_reported_when_the_log_has_lost_its_records() {
    let (mut cluster, holder, orders, _) = with_damaged_log();
    for _ in 0..2 {
        cluster.start(holder, with_kinds);
        assert_eq!(cluster.held(holder), [orders]);
        assert!(cluster.configs[holder].data_dir.join(format!("state/shard-{orders}")).exists());
    }
}

#[test]
fn a_replica_that_could_not_start_remembers_that_its_log_was_damaged() {
    let (mut cluster, holder, orders, hide_damage) = with_damaged_log();
    cluster.start(holder, with_counters_only);
    cluster.stop(holder);
    hide_damage();
    cluster.start(holder, with_kinds);
    let groups = block_on(cluster.node(holder).metrics()).swap_remove(0).replica_groups;
    let group = groups.iter().find(|group| group.shards.contains(&orders)).unwrap();
    assert_eq!(group.state, coracle::status::ReplicaState::Recovering);
}

/// Checks that the balancer gives up adding a replica of `kind` to a node that `build` starts, and
/// adds it once the node is repaired.
fn assert_reported_until_repaired(kind: &str, build: fn(Config) -> NodeBuilder) {
    let mut cluster = started(3, with_kinds);
    let (client, balancer) = (cluster.client(), cluster.node(0).balancer());
    client.list_shards().wait().unwrap();
    cluster.start(2, without_kinds);
    balancer.change(Change::new().replicas(2)).wait().unwrap();
    let shard = create(&cluster.client(), "orders", kind);
    open::<Bytes>(&client, shard).write("paid").wait().unwrap();
    cluster.start(2, build);
    balancer.change(Change::new().replicas(3).enabled(true)).wait().unwrap();
    wait::until("the obstacle", SOON, || {
        let plan = balancer.status().wait().map_err(|error| error.to_string())?.plan;
        plan.obstacles.contains(&Obstacle::NoTarget(1)).then_some(()).ok_or(format!("{plan:?}"))
    });
    cluster.start(2, with_kinds);
    cluster.wait_until_held(2, &[shard]);
}

#[test]
fn the_balancer_reports_a_node_that_lacks_a_kind() {
    assert_reported_until_repaired("topic", with_counters_only);
}

#[test]
fn the_balancer_reports_a_node_whose_new_replica_halts() {
    struct Broken;
    impl StateMachine for Broken {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
            panic!("a bug in the state machine");
        }
        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }
    assert_reported_until_repaired("counter", |config| {
        Node::for_app(config, &fixed_shards().kind("counter", Kind::bytes(|_| Broken)))
    });
}

#[test]
fn the_catalog_gets_as_many_replicas_as_any_shard() {
    let cluster = started(3, with_kinds);
    let (client, balancer) = (cluster.client(), cluster.node(0).balancer());
    client.list_shards().wait().unwrap();
    balancer.change(Change::new().replicas(1).enabled(true)).wait().unwrap();
    let voters = || {
        let nodes = finish("the cluster to be balanced", balancer.balanced()).unwrap().nodes;
        nodes.iter().map(|node| node.voters).sum::<usize>()
    };
    assert_eq!(voters(), 2 + 1, "the fixed shards and the catalog");
    create(&client, "visits", ShardSpec::new("counter").replicas(3));
    assert_eq!(voters(), 2 + 3 + 3);
}

#[test]
fn a_client_that_has_not_heard_of_a_leaving_node_puts_no_shard_there() {
    let cluster = started(2, with_kinds);
    let (client, balancer) = (cluster.client(), cluster.node(1).balancer());
    let everywhere = create(&client, "first", "counter");
    balancer.change(Change::new().role(NodeId(2), NodeRole::Leaving)).wait().unwrap();
    let spec = ShardSpec::new("counter").replicas(1);
    let [a, b] = ["a", "b"].map(|name| create(&client, name, spec.clone()));
    assert_eq!(cluster.held(0), [everywhere, a, b]);
}

#[test]
fn writes_that_are_spread_over_many_shards_do_not_use_up_the_disk_budget() {
    let mut cluster = Cluster::new(1, 2).with(|config| config.log_disk_mib = 160);
    let client = cluster.start_app(&fixed_shards().kind("counter", plain_counter()));
    let mut shards = Vec::new();
    for group in 0..11 {
        let create = |nth| client.create::<Bytes>(format!("{group}-{nth}"), "counter");
        let calls: Vec<_> = (0..100).map(create).collect();
        shards.extend(calls.into_iter().map(|call| call.wait().unwrap().id()));
    }
    // This writes more than the budget, and every segment has entries of 500 shards.
    let (node, payload) = (cluster.node(0), Bytes::from(vec![0; 32 << 10]));
    for mut unwritten in (0..5).flat_map(|_| shards.chunks(100)).map(<[_]>::to_vec) {
        wait::until("the log to have room", 2 * SOON, || {
            let write = |shard| (shard, node.propose(shard, payload.clone()));
            let calls: Vec<_> = unwritten.drain(..).map(write).collect();
            unwritten.extend(
                calls.into_iter().filter_map(|(shard, call)| call.wait().is_err().then_some(shard)),
            );
            unwritten.is_empty().then_some(()).ok_or(format!("{unwritten:?} refuse writes"))
        });
    }
    assert_eq!(count(&client, shards[0]), Ok(5));

    // So many shards take more than one page of the catalog.
    let mut listed = Vec::from_iter(client.list_shards().wait().unwrap().iter().map(|it| it.id));
    listed.sort_unstable();
    shards.sort_unstable();
    assert_eq!(listed, shards);
}

#[test]
fn each_mistake_is_named_and_a_missing_kind_or_catalog_copy_costs_no_data() {
    let mut cluster = started(1, with_kinds);
    let client = cluster.client();
    let visits = create(&client, "visits", "counter");
    open::<Bytes>(&client, visits).write("+1").wait().unwrap();
    let counter = || ShardSpec::new("counter");
    for (name, spec, message) in [
        ("a", ShardSpec::new("queue"), r#"the registered kinds are ["counter", "topic"]"#),
        ("visits", ShardSpec::new("topic"), r#"already exists, with kind "counter""#),
        ("a", counter().replicas(3), "needs 3 nodes, but only 1"),
        ("a", counter().replicas(0), "1 to 9 replicas"),
        ("a", counter().parameters("7"), "a counter takes no parameters"),
        ("a", counter().parameters(vec![0; 1025]), "limited to 1024 bytes"),
        ("", counter(), "1 to 255 bytes"),
        ("a\n", counter(), "cannot contain"),
    ] {
        let error = client.create::<Bytes>(name, spec).wait().unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
    assert_eq!(client.list_shards().wait().unwrap().len(), 1);

    let is_stopped = |cluster: &Cluster, reason: &str| {
        let replicas = block_on(cluster.node(0).status()).swap_remove(0).shards;
        replicas.iter().any(|it| it.shard == visits && it.halted.as_ref().unwrap().contains(reason))
    };
    cluster.start(0, without_kinds);
    assert!(is_stopped(&cluster, "registers no kinds"));
    assert_eq!(cluster.client().list_shards().wait(), Err(ClientError::NoKinds));
    cluster.stop(0);
    fs::remove_file(cluster.configs[0].data_dir.join("catalog")).unwrap();
    cluster.start(0, with_kinds);
    assert!(is_stopped(&cluster, "copy of the catalog"));
    cluster.client().list_shards().wait().unwrap();
    cluster.start(0, with_kinds);
    assert_eq!(count(&client, visits), Ok(1));
}

#[test]
fn a_client_deletes_a_shard_after_the_node_that_it_was_given_has_stopped() {
    let mut cluster = started(3, with_kinds);
    let client = cluster.client();
    client.create::<Bytes>("visits", "counter").wait().unwrap();
    cluster.stop(0);
    assert_eq!(client.delete_shard("visits").wait(), Ok(true));
}

#[test]
fn only_a_majority_shows_that_a_cluster_has_no_kinds() {
    let mut cluster = started(3, without_kinds);
    let client = cluster.client();
    cluster.stop(2);
    assert_eq!(client.list_shards().wait(), Err(ClientError::NoKinds));
    cluster.stop(1);
    let client = cluster.client().with_timeout(Duration::from_secs(1));
    let error = client.list_shards().wait().unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

#[test]
fn the_balancer_moves_created_shards_and_the_catalog_off_leaving_nodes() {
    let mut cluster = started(4, with_kinds);
    let client = cluster.client();
    let create = |nth: usize| {
        let spec = ShardSpec::new("topic").replicas(1 + nth % 2);
        let topic = client.create::<Log>(format!("topic-{nth}"), spec).wait().unwrap();
        topic.write("paid").wait().unwrap();
        topic.id()
    };
    let shards: Vec<ShardId> = (0..4).map(create).collect();
    let balancer = cluster.node(3).balancer();
    balancer.change(Change::new().replicas(2).enabled(true)).wait().unwrap();
    finish("the nodes to leave", balancer.shrink([1, 2].map(NodeId))).unwrap();
    (0..2).for_each(|at| cluster.stop(at));

    finish("the cluster to be balanced", balancer.balanced()).unwrap();
    wait::until("the surplus replicas to be freed", SOON, || {
        let held = [2, 3].map(|at| cluster.held(at).len());
        (held == [3, 3]).then_some(()).ok_or(format!("{held:?}"))
    });
    let client = connect(&cluster.node(3));
    shards.iter().for_each(|shard| assert_eq!(first_entry(&client, *shard), "paid"));
    assert_eq!(client.list_shards().wait().unwrap().len(), 4);
}

#[test]
fn steady_creations_hold_up_neither_the_balancer_nor_a_shrink() {
    let mut cluster = started(4, with_kinds);
    let (client, balancer) = (cluster.client(), cluster.node(0).balancer());
    client.list_shards().wait().unwrap();
    balancer.change(Change::new().replicas(2)).wait().unwrap();
    let running = Arc::new(());
    let (creator, is_running) = (client.clone(), Arc::downgrade(&running));
    let tenants = std::thread::spawn(move || {
        let (mut creations, mut deletions) = (VecDeque::new(), VecDeque::new());
        for nth in (0..).take_while(|_| is_running.strong_count() > 0) {
            // Stagger the calls, so that some shard is always waiting for its first election.
            std::thread::sleep(Duration::from_millis(2));
            let name = format!("tenant-{nth}");
            creations.push_back((creator.create::<Bytes>(&name, "counter"), name));
            if creations.len() > 32 {
                let (creation, name) = creations.pop_front().unwrap();
                creation.wait().unwrap();
                deletions.push_back(creator.delete_shard(name));
            }
            if deletions.len() > 32 {
                deletions.pop_front().unwrap().wait().unwrap();
            }
        }
        creations
    });

    balancer.change(Change::new().enabled(true)).wait().unwrap();
    finish("the node to leave", balancer.shrink([NodeId(4)])).unwrap();
    cluster.stop(3);
    wait::until("the surplus replicas to be removed", 2 * SOON, || {
        let cores = (0..3).flat_map(|at| block_on(cluster.node(at).status()));
        let mut fixed = cores.flat_map(|core| core.shards).filter(|it| it.shard.is_fixed());
        fixed.any(|it| it.configuration.incoming().len() == 2).then_some(()).ok_or(String::new())
    });
    drop(running);
    for (creation, _) in tenants.join().unwrap() {
        assert_eq!(count(&client, creation.wait().unwrap().id()), Ok(0));
    }
}
