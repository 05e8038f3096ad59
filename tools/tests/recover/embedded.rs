//! Recovery of an application with more nodes than replicas, and with every kind of shard.

use std::time::Duration;
use std::{assert_matches, fs};

use bytes::{Buf, Bytes};
use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::store::{KeyRange, WatchPosition, WriteBatch};
use coracle::{
    App, Client, Consistency, Error, Log, Node, NodeHandle, NodeId, ShardId, Start, Store,
};
use serde_json::json;

use super::tool::{self, digest, fails, text};
use super::{by_shard, tally};
use crate::in_process::{Cluster, no_client_addresses};
use crate::support::wait::{self, SOON};

/// A cluster whose fixed shards 0 and 1 are stores. Its methods address the nodes by id.
pub struct Embedded {
    pub cluster: Cluster,
}

impl Embedded {
    pub fn new(nodes: u16, cores: u16) -> Self {
        let cluster = Cluster::with_cores(nodes, cores, 2).with(no_client_addresses);
        let mut this = Self { cluster };
        for id in 1..=nodes.into() {
            this.start(id);
        }
        // A recovery refuses a shard that has never had a leader.
        let all = Vec::from_iter(1..=nodes.into());
        for shard in [0, 1].map(ShardId) {
            wait::until("the fixed shards to start", SOON, || this.catch_up(shard, &all));
        }
        this
    }

    pub fn start(&mut self, id: u64) {
        let app = App::new().fixed("keys", Store::new(), 2).kind("store", Store::new());
        let app = app.kind("topic", Log::new()).kind("tally", tally::tallies(|_| Ok(())));
        self.cluster.start(id as usize - 1, |config| Node::for_app(config, &app));
    }

    fn stop_abruptly(&mut self, id: u64) {
        self.cluster.stop_abruptly(id as usize - 1);
    }

    #[track_caller]
    pub fn node(&self, id: u64) -> NodeHandle {
        self.cluster.node(id as usize - 1)
    }

    pub fn dir(&self, id: u64) -> String {
        text(&self.cluster.configs[id as usize - 1].data_dir).to_owned()
    }

    pub fn client(&self, id: u64) -> Client {
        let own = self.cluster.configs[0].members.iter().filter(|it| it.id.0 == id);
        let address = own.map(|it| format!("{}:{}", it.peer_host, it.peer_port));
        Client::builder(address).timeout(SOON).connect().wait().unwrap()
    }

    /// Makes `voters` the members of `shard`, and waits until they have all its writes.
    pub fn place(&self, shard: ShardId, voters: &[u64]) {
        wait::until("the shard's new voters", SOON, || {
            let status = |node: NodeHandle| {
                let status = node.shard_status(shard).wait().ok()?;
                Some((node, status))
            };
            let running = self.cluster.handles();
            let (leader, status) = running.into_iter().find_map(status).ok_or("no leader")?;
            let members = status.configuration;
            let change = match voters.iter().copied().map(NodeId).find(|it| !members.is_voter(*it))
            {
                Some(new) if members.is_member(new) => Change::AddVoter(new),
                Some(new) => Change::AddLearner(new),
                None => match members.members().iter().find(|it| !voters.contains(&it.0)) {
                    Some(old) => Change::Remove(old),
                    None => return self.catch_up(shard, voters),
                },
            };
            let change =
                Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
            Err(format!("{:?}", leader.reconfigure(shard, change).wait()))
        });
    }

    fn catch_up(&self, shard: ShardId, nodes: &[u64]) -> Result<(), String> {
        let current = Consistency::Bounded { staleness: Duration::ZERO };
        let query = |id: &u64| self.node(*id).query(shard, "", current).wait().map(drop);
        nodes.iter().try_for_each(query).map_err(|error| error.to_string())
    }
}

pub fn records(client: &Client, name: &str, start: impl Into<Start>) -> Result<Vec<Bytes>, Error> {
    let events = client.shard::<Log>(name).wait()?.read_feed(start).wait()?;
    Ok(events.into_iter().map(|event| event.value).collect())
}

pub fn put(client: &Client, shard: u32, value: &str) -> u64 {
    let store = client.shard::<Store>(shard).wait().unwrap();
    store.commit(WriteBatch::new().put("key", value)).wait().unwrap().unwrap()
}

pub fn get(client: &Client, shard: u32) -> Bytes {
    client.shard::<Store>(shard).wait().unwrap().get("key").wait().unwrap().unwrap_or_default()
}

/// Nodes 3 and 4 are lost. Node 1 had stopped earlier, and has the last replica of the catalog.
#[test]
fn survivors_recover_together_and_then_as_one_node() {
    let mut nodes = Embedded::new(4, 2);
    let client = nodes.client(2);
    let create = |name: &str, kind: &str| client.create::<Bytes>(name, kind).wait().unwrap().id();
    let kinds = [("orders", "topic"), ("files", "store"), ("votes", "tally"), ("old", "topic")];
    let [orders, files, votes, _] = kinds.map(|(name, kind)| create(name, kind));
    let append = |client: &Client, name: &str, record: &'static str| {
        client.shard::<Log>(name).wait().unwrap().write(record).wait().unwrap()
    };
    let vote = |client: &Client| {
        client.shard::<Bytes>(votes).wait().unwrap().write("").wait().unwrap().get_u64()
    };
    let (log, store) =
        (client.shard::<Log>(orders.0).wait().unwrap(), client.shard::<Store>(0).wait().unwrap());
    log.store_position("mailer", append(&client, "orders", "kept") + 1).wait().unwrap();
    let within = log.feed_end().wait().unwrap();
    let intact =
        |client: &Client| client.shard::<Bytes>(1).wait().unwrap().feed_end().wait().unwrap();
    let unchanged = intact(&client);
    let _ = ([0, 1, files.0].map(|shard| put(&client, shard, "kept")), vote(&client));
    [ShardId::CATALOG, ShardId(0), orders].into_iter().for_each(|it| nodes.place(it, &[1, 3, 4]));
    nodes.place(ShardId(1), &[1, 2, 3]);
    for shard in [files, votes] {
        nodes.place(shard, &[2, 3, 4]);
        nodes.node(2).snapshot(shard).wait().unwrap();
    }

    nodes.stop_abruptly(1);
    client.delete_shard("old").wait().unwrap();
    let late = create("late", "topic");
    append(&client, "late", "kept");
    nodes.place(late, &[2, 3, 4]);
    append(&client, "orders", "lost");
    let mut reader = log.follow(within).wait().unwrap().blocking();
    let beyond = reader.next().unwrap().unwrap().position();
    log.store_position("mailer", beyond.next).wait().unwrap();
    let mut watch = store.watch(KeyRange::all()).wait().unwrap();
    let unread = watch.position();
    let token = put(&client, 0, "lost");
    watch.blocking().next().unwrap().unwrap();
    let watched = WatchPosition::from_bytes(&watch.position().to_bytes()).unwrap();
    nodes.cluster.stop_all();

    let [one, two] = [1, 2].map(|id| nodes.dir(id));
    fails(&["recover", &one, "--yes"], "left of some shards");
    let describe = |dir: &String| {
        let file = format!("{dir}.json");
        fs::write(&file, tool::ctl(&["recover", dir, "--describe"]).stdout).unwrap();
        file
    };
    let [first, second] = [&one, &two].map(describe);
    fails(&["recover", &one, "--with", &second], "also needs the survey");
    let shown = fails(&["recover", &one, "--with", &first, &second], "nothing was changed");
    println!("{shown}");
    assert!(shown.contains(&format!("--name {late}=NAME")));
    let name = format!("{late}=late");
    let plan = tool::json(&["recover", &one, "--with", &first, &second, "--name", &name, "--yes"]);
    tool::json(&["recover", &two, "--with", &second, &first, "--name", &name, "--yes"]);
    let mut shards = by_shard(&plan);
    shards.retain(|_, shard| shard["left_alone"] == true);
    assert_eq!((Vec::from_iter(shards.into_keys()), &plan["given_up"]), (vec![1], &json!([3, 4])));

    let old = format!("{one}.before-recovery");
    fails(&["recover", &old, "--with", &first, &second, "--yes"], "moved since its survey");

    // The only copy of a shard is not set aside after damage.
    fs::write(format!("{two}/state/shard-{votes}.rebuild"), "").unwrap();

    // The lost nodes come back too, with a majority of the old shards.
    (1..=4).for_each(|id| nodes.start(id));
    let stored = coracle::internals::stored_node::StoredNode::read(one.as_ref()).unwrap();
    assert_eq!(Vec::from_iter(stored.member_table().members().map(|it| it.id.0)), [1, 2]);
    let client = nodes.client(1);
    let check = |client: &Client, count: u64| {
        let names = client.list_shards().wait().unwrap().into_iter().map(|it| it.name);
        assert_eq!(Vec::from_iter(names), ["files", "late", "orders", "votes"]);
        assert_eq!([0, 1, files.0].map(|shard| get(client, shard)), ["kept"; 3]);
        assert_eq!(records(client, "late", Start::First).unwrap(), ["kept"]);
        assert_eq!(vote(client), count);
        for start in [within.into(), Start::Stored("mailer".into())] {
            assert_eq!(records(client, "orders", start).unwrap(), ["new"]);
        }
        let read = records(client, "orders", beyond);
        assert_matches!(read, Err(Error::RolledBack { from, .. }) if from == within.next);
        for position in [&unread, &watched] {
            let resumed =
                client.shard::<Store>(0).wait().unwrap().resume_watch(position.clone()).wait();
            assert_matches!(resumed, Err(Error::RolledBack { .. }));
        }
    };
    append(&client, "orders", "new");
    check(&client, 2);
    assert!(put(&client, 0, "kept") > token);
    assert_eq!(intact(&client), unchanged);
    assert!(client.create::<Log>("next", "topic").wait().unwrap().id().0 > late.0 + 1);
    client.delete_shard("next").wait().unwrap();
    let newest = client.shard::<Log>(orders.0).wait().unwrap().follow(within.next).wait().unwrap();
    let newest = newest.blocking().next().unwrap().unwrap().position();
    nodes.stop_abruptly(3);
    nodes.stop_abruptly(4);
    wait::until("the end of a reader of the old cluster", SOON, || {
        let error =
            log.with_timeout(Duration::from_millis(200)).read_feed(within).wait().unwrap_err();
        if error.is_retryable() { Err(error.to_string()) } else { Ok(()) }
    });
    [ShardId(0), ShardId(1), orders].into_iter().for_each(|shard| nodes.place(shard, &[1, 2]));
    for node in nodes.cluster.handles() {
        node.snapshot(orders).wait().unwrap();
    }
    nodes.cluster.stop_all();

    assert_eq!(fs::read_dir(format!("{one}/state/voters")).unwrap().count(), 0);

    // A healthy cluster may be an old copy, so all its shards need a new history.
    let ([first, second], to) = ([&one, &two].map(describe), format!("{one}.copy"));
    let plan = tool::json(&["recover", &one, "--with", &first, &second, "--to", &to, "--yes"]);
    assert!(by_shard(&plan).values().all(|shard| shard["left_alone"] == false));
    let again = ["recover", &one, "--with", &first, &second, "--yes", "--to"];
    assert_eq!(tool::json(&[&again[..], &[&to]].concat())["cluster_uuid"], plan["cluster_uuid"]);
    tool::fails(&[&again[..], &[&format!("{one}.twin")]].concat(), "cloned with it");

    // This feed has to come from the other node.
    fs::remove_dir_all(format!("{one}/state/log-{orders}")).unwrap();
    let (clone, before) = (nodes.cluster.dir.path().join("clone"), digest(two.as_ref()));
    let plan = tool::json(&["recover", &one, &two, "--to", text(&clone), "--yes"]);
    assert_eq!(by_shard(&plan)[&orders.0.into()]["from_node"], 2);
    assert_eq!(digest(two.as_ref()), before);
    nodes.cluster.configs[0].data_dir = clone;
    nodes.start(1);
    check(&nodes.client(1), 3);
    assert_eq!(records(&nodes.client(1), "orders", newest), Ok(Vec::new()));
}

#[test]
fn a_log_outlives_its_checkpoint() {
    let mut nodes = Embedded::new(1, 1);
    let dir = nodes.cluster.configs[0].data_dir.clone();
    let client = nodes.client(1);
    let log = client.create::<Log>("orders", "topic").wait().unwrap();
    log.write("flushed").wait().unwrap();
    // The log of a restored shard begins at its checkpoint.
    let backups = nodes.cluster.dir.path().join("backups");
    client.backup(&*backups).wait().unwrap();
    client.restore_shard(&*backups, "orders", "copy").wait().unwrap();
    let copy = client.shard::<Log>("copy").wait().unwrap();
    nodes.node(1).snapshot(copy.id()).wait().unwrap();
    let checkpoint = dir.join(format!("state/shard-{}/checkpoint", copy.id()));
    let flushed = fs::read(&checkpoint).unwrap();
    copy.write("logged").wait().unwrap();
    nodes.cluster.stop_all();
    fs::write(checkpoint, flushed).unwrap();
    let prefix = format!("core-000/snap-{:08x}", copy.id().0);
    let lost = digest(&dir).into_keys().filter(|name| text(name).starts_with(&prefix));
    assert_ne!(lost.inspect(|name| fs::remove_file(dir.join(name)).unwrap()).count(), 0);

    let clone = nodes.cluster.dir.path().join("clone");
    tool::json(&["recover", text(&dir), "--to", text(&clone), "--yes"]);
    nodes.cluster.configs[0].data_dir = clone;
    nodes.start(1);
    assert_eq!(records(&nodes.client(1), "copy", Start::First).unwrap(), ["flushed", "logged"]);
}

#[test]
fn files_outlive_their_log_and_a_checkpoint_alone_is_no_copy() {
    let mut nodes = Embedded::new(1, 1);
    let (client, dir) = (nodes.client(1), nodes.cluster.configs[0].data_dir.clone());
    let log = client.create::<Log>("orders", "topic").wait().unwrap();
    put(&client, 0, "kept");
    log.write("lost").wait().unwrap();
    let position = log.feed_end().wait().unwrap();
    put(&client, 1, "kept");
    // Shard 0 gets no checkpoint, but shares the flush of shard 1.
    for shard in [ShardId(1), log.id(), ShardId::CATALOG] {
        nodes.node(1).snapshot(shard).wait().unwrap();
    }
    nodes.cluster.stop_all();
    fs::remove_dir_all(dir.join(format!("state/shard-{}", log.id()))).unwrap();
    let segment = dir.join("core-000/seg-0000000000000001");
    let at = fs::read(&segment).unwrap().windows(4).position(|it| it == b"lost").unwrap();
    super::refusals::harm(&segment, at as u64);

    let shown = fails(&["recover", text(&dir), "--yes"], &format!("some shards ({})", log.id()));
    println!("{shown}");
    let plan = tool::json(&["recover", text(&dir), "--yes", "--empty-shards"]);
    assert_eq!(by_shard(&plan)[&0]["by_snapshot"], true);
    nodes.start(1);
    let client = nodes.client(1);
    assert_eq!([0, 1].map(|shard| get(&client, shard)), ["kept"; 2]);
    assert!(matches!(records(&client, "orders", position), Err(Error::RolledBack { from: 1, .. })));
}
