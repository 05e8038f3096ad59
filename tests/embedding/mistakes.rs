//! Tests of application mistakes: queries that panic, factories that fail, and layers that do not
//! match the data or the client.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::error::{ClientError, StartError};
use coracle::internals::stored_node::{StoredNode, random_cluster_uuid};
use coracle::{App, Apply, Client, Config, Consistency, Error, Kind, Node, StateMachine};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::{Cluster, Fixture, connect, open};
use crate::embedding::machines::{Counter, counter, plain_counter};
use crate::embedding::typed::Stock;
use crate::embedding::versions::releases::v1;
use crate::support::wait::{self, SOON};

/// Returns the configurations of a cluster whose nodes have two cores, with one shard per core.
fn configs(nodes: u16) -> (Vec<Config>, Cluster) {
    let cluster = Cluster::new(nodes, 2).with(|config| config.cores = 2);
    (cluster.configs.clone(), cluster)
}

fn try_start(config: &Config, kind: Kind) -> Result<Node, StartError> {
    Node::for_app(config.clone(), &App::new().fixed("counter", kind, 2)).start()
}

fn start(config: &Config, kind: Kind) -> (Node, Client) {
    let node = try_start(config, kind).unwrap();
    let client = connect(&node.handle());
    (node, client)
}

#[track_caller]
fn assert_refused(config: &Config, kind: Kind, why: &str) {
    let error = try_start(config, kind).err().unwrap().to_string();
    assert!(error.contains(why) && error.contains("Kind::sessions_since"), "{error}");
    assert!(!error.to_lowercase().contains("layer"), "{error}");
}

fn total(client: &Client) -> u64 {
    open::<Bytes>(client, SHARD).read("").wait().unwrap().get_u64()
}

/// Deletes the stored list of state machine layers, to mimic a data directory from an earlier
/// release.
fn remove_record(dir: &Path) {
    for name in ["layers.toml", "layers.copy"] {
        std::fs::remove_file(dir.join(name)).unwrap();
    }
}

#[test]
fn a_query_that_panics_fails_once_and_alone() {
    static PANICS: AtomicU64 = AtomicU64::new(0);
    struct Fragile;
    impl StateMachine for Fragile {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

        fn query(&self, request: &Bytes, reply: &mut BytesMut) {
            reply.put_slice(b"answer");
            if !request.is_empty() {
                PANICS.fetch_add(1, Ordering::Relaxed);
                panic!("no such key");
            }
        }
    }
    let Fixture { client, cluster } =
        &Fixture::start(1, Kind::bytes(|_| Fragile).without_sessions());
    let bounded = |staleness| Consistency::Bounded { staleness };
    let all =
        [Consistency::Linearizable, bounded(Duration::ZERO), bounded(SOON), Consistency::Stale];
    for consistency in all {
        let error = client.query(SHARD, "key", consistency).wait().unwrap_err();
        assert!(
            matches!(&error, ClientError::Rejected(why) if why.contains("no such key")),
            "{error}"
        );
        assert!(!error.is_retryable());
        let error = cluster.handles()[0].query(SHARD, "key", consistency).wait().unwrap_err();
        assert!(error.rejection().unwrap().contains("no such key") && !error.is_retryable());
        assert_eq!(client.query(SHARD, "", consistency).wait().unwrap(), "answer");
        client.propose(SHARD, "").wait().unwrap();
    }
    assert_eq!(PANICS.load(Ordering::Relaxed), 8, "no query was repeated");
}

#[test]
fn a_start_reports_why_the_factory_failed() {
    let (configs, _cluster) = configs(1);
    let failing = Kind::try_bytes(|shard, _| match shard {
        SHARD => Ok(Counter::default()),
        _ => Err("the database is locked".into()),
    });
    let error = try_start(&configs[0], failing).err().unwrap().to_string();
    assert!(error.contains("shard 1 could not be made: the database is locked"), "{error}");
    let panicking = Kind::bytes(|_| -> Counter { panic!("the database is gone") });
    let error = try_start(&configs[0], panicking).err().unwrap().to_string();
    assert!(error.contains("the factory panicked: the database is gone"), "{error}");
    start(&configs[0], plain_counter()); // the failed starts have recorded nothing
}

/// Runs the nodes until each has stored that the upgrade to this release is complete.
fn finish_upgrade(configs: &[Config]) {
    let run = |config: &Config| try_start(config, plain_counter()).unwrap();
    let nodes: Vec<Node> = configs.iter().map(run).collect();
    let client = connect(&nodes[0].handle());
    client.propose(SHARD, "+1").wait().unwrap();
    for config in configs {
        wait::until("the upgrade to complete", SOON, || {
            let text = std::fs::read_to_string(config.data_dir.join("cluster.toml")).unwrap();
            if text.contains("protocol = 10") { Ok(()) } else { Err(text) }
        });
    }
}

/// Gives a data directory an earlier `format`, and the version floor that belongs to it.
fn undo_upgrade(dir: &Path, format: u32) {
    for name in ["coracle.toml", "cluster.toml", "members.toml"] {
        let text = std::fs::read_to_string(dir.join(name)).unwrap();
        let (_seal, text) = text.split_once('\n').unwrap();
        let text = text.replace("format = 5", &format!("format = {format}"));
        let text = text.replace("protocol = 10", &format!("protocol = {}", format + 5));
        std::fs::write(dir.join(name), text).unwrap();
    }
}

/// Core 0 announced the new release to its peers while another core could still refuse the start.
#[test]
fn a_refused_start_raises_the_format_of_no_node() {
    // A peer with an older format would raise its own, because its start is not refused.
    for (nodes, old_format) in [(1, 2), (1, 4), (2, 4)] {
        let (configs, _cluster) = configs(nodes);
        let format = |config: &Config| StoredNode::read(&config.data_dir).unwrap().format();
        finish_upgrade(&configs);
        configs.iter().for_each(|config| undo_upgrade(&config.data_dir, old_format));

        let peer = configs.get(1).map(|it| try_start(it, plain_counter()).unwrap());
        assert_refused(&configs[0], counter(), "written by a machine in memory, without sessions");
        let failing = Kind::try_bytes(|shard, _| match shard {
            SHARD => Ok(Counter::default()),
            _ => {
                std::thread::sleep(Duration::from_secs(1)); // core 0 opens meanwhile
                Err("the database does not answer".into())
            }
        });
        assert!(try_start(&configs[0], failing.without_sessions()).is_err());
        drop(peer);
        for config in &configs {
            assert_eq!(format(config), old_format, "node {}", config.id);
        }

        finish_upgrade(&configs);
        for config in &configs {
            assert_eq!(format(config), 5, "node {}", config.id);
        }
    }
}

#[test]
fn a_program_that_cannot_read_a_snapshot_does_not_complete_an_upgrade() {
    let (configs, _cluster) = configs(1);
    let node = try_start(&configs[0], Kind::of::<Stock>()).unwrap();
    wait::until("a leader", SOON, || {
        node.handle().shard_status(SHARD).wait().map_err(|it| it.to_string())
    });
    node.handle().snapshot(SHARD).wait().unwrap();
    node.stop();
    undo_upgrade(&configs[0].data_dir, 2);
    let error = try_start(&configs[0], Kind::of::<v1::Account>()).err().unwrap().to_string();
    assert!(error.contains("missing field `balance`"), "{error}");
    assert_eq!(StoredNode::read(&configs[0].data_dir).unwrap().format(), 2);
}

#[test]
fn other_layers_are_refused_and_sessions_can_be_added() {
    let (configs, _cluster) = configs(1);
    let config = &configs[0];
    let (node, client) = start(config, plain_counter());
    client.propose(SHARD, "+1").wait().unwrap();
    node.stop();
    let why = "with sessions, but its data was written by a machine in memory, without sessions";
    assert_refused(config, counter(), why);

    let (node, client) = start(config, counter().sessions_since(1));
    open::<Bytes>(&client, SHARD).write("+1").wait().unwrap();
    assert_eq!(total(&client), 2);
    node.stop();
    assert_refused(config, plain_counter(), "by a machine in memory, with sessions added later");

    // The first step of `coraclectl recover`.
    let (old, new) = (StoredNode::read(&config.data_dir).unwrap(), tempfile::tempdir().unwrap());
    old.begin_successor(new.path(), random_cluster_uuid().unwrap()).unwrap().finish().unwrap();
    let mut recovered = config.clone();
    recovered.data_dir = new.path().into();
    assert_refused(
        &recovered,
        plain_counter(),
        "by a machine in memory, with sessions added later",
    );
}

#[test]
fn without_a_record_the_log_or_the_snapshot_decides() {
    for (has_sessions, source) in
        [(false, "log"), (false, "snapshot"), (true, "log"), (true, "snapshot")]
    {
        let (configs, _cluster) = configs(1);
        let config = &configs[0];
        let (right, wrong, with) = match has_sessions {
            true => (counter(), plain_counter(), "with"),
            false => (plain_counter(), counter(), "without"),
        };
        let (node, client) = start(config, right.clone());
        match has_sessions {
            true => drop(open::<Bytes>(&client, SHARD).write("+1").wait().unwrap()),
            false => drop(client.propose(SHARD, "+1").wait().unwrap()),
        }
        if source == "snapshot" {
            node.handle().snapshot(SHARD).wait().unwrap();
        }
        node.stop();
        remove_record(&config.data_dir);
        // The other core has an empty shard, for which the wrong layers must not be recorded.
        assert_refused(config, wrong, &format!("its {source} was written {with} sessions"));
        let (_node, client) = start(config, right);
        assert_eq!(total(&client), 1);
    }
}

#[test]
fn a_new_node_with_other_layers_than_a_member_is_refused() {
    let (configs, _cluster) = configs(2);
    let _first = try_start(&configs[0], counter()).unwrap();
    // Retry, because a starting node does not wait for a member that is slow to answer.
    wait::until("a refusal", SOON, || match try_start(&configs[1], plain_counter()) {
        Err(error) if error.to_string().contains("has a machine in memory, with sessions") => {
            Ok(())
        }
        other => {
            let error = other.err();
            std::fs::remove_dir_all(&configs[1].data_dir).unwrap();
            Err(format!("{error:?}"))
        }
    });
    let (_second, client) = start(&configs[1], counter());
    open::<Bytes>(&client, SHARD).write("+1").wait().unwrap();
}

#[test]
fn a_payload_that_a_layer_drops_is_not_acknowledged() {
    let Fixture { client, cluster } = &Fixture::start(1, counter());
    let error = client.propose(SHARD, "+1").wait().unwrap_err();
    assert!(
        matches!(&error, ClientError::Rejected(why) if why.contains("Shard::write")),
        "{error}"
    );
    let error = cluster.handles()[0].propose(SHARD, "+1").wait().unwrap_err();
    assert!(error.rejection().is_some() && !error.is_retryable() && !error.outcome_is_unknown());
    open::<Bytes>(client, SHARD).write("+1").wait().unwrap();
    assert_eq!(total(client), 1);
}

#[test]
fn a_session_request_does_not_reach_a_machine_without_sessions() {
    let Fixture { client, .. } = &Fixture::start(1, plain_counter());
    let refused = open::<Bytes>(client, SHARD).write("+1").wait();
    assert_eq!(refused, Err(Error::NotApplied(ClientError::NoSessions(SHARD))));
    assert_eq!(total(client), 0);
}
