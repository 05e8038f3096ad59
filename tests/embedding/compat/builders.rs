//! Tests of nodes and clusters that start without an `App`.

use std::sync::Arc;

use bytes::Buf;
use coracle::durable::Durable;
use coracle::error::ClientError;
use coracle::node::MachineFactory;
use coracle::shards::{Kind, ShardSpec};
use coracle::stored_node::StoredNode;
use coracle::testing::{Error, MemoryCluster};
use coracle::{App, Layer, Node, NodeId, ShardId, StateMachine};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::Cluster;
use crate::embedding::machines::Counter;

fn machine(_: ShardId) -> Box<dyn StateMachine> {
    Box::new(Counter::default())
}

fn durable() -> Durable {
    Durable::in_memory(|_| Counter::default())
}

#[test]
fn builders_and_kinds_add_only_the_layers_that_the_program_asks_for() {
    let in_memory = Kind::in_memory(|shard, parameters| match parameters {
        b"" => Ok(machine(shard)),
        _ => Err("a counter takes no parameters".into()),
    });
    let on_disk = Kind::durable(|parameters| match parameters {
        b"" => Ok(durable()),
        _ => Ok(durable().with_timers().with_sessions()),
    });
    let mut cluster = Cluster::new(1, 2);
    let client = cluster.start_all(|config| {
        Node::durable_builder(config, durable())
            .kind("memory", in_memory.clone())
            .kind("disk", on_disk.clone())
    });
    let create = |name: &str, kind: &str, parameters: &'static str| {
        client.create_shard(name, ShardSpec::new(kind).parameters(parameters)).wait()
    };
    assert_eq!(client.shards(), 2);
    for shard in [SHARD, create("a", "memory", "").unwrap(), create("b", "disk", "").unwrap()] {
        assert_eq!(client.propose_once(shard, "+1").wait(), Err(ClientError::NoSessions(shard)));
        assert_eq!(client.propose(shard, "+1").wait().unwrap().reply.get_u64(), 1);
    }

    let layered = create("c", "disk", "layers").unwrap();
    let layers = vec![Layer::Sessions, Layer::Timers, Layer::Durable];
    assert_eq!(client.layers(layered).wait(), Ok(Some(layers)));
    assert_eq!(create("c", "disk", "layers"), Ok(layered));
    let error = create("d", "memory", "7").unwrap_err().to_string();
    assert!(error.contains("takes no parameters"), "{error}");
}

#[test]
#[allow(deprecated, reason = "`StoredNode::book`")]
fn a_node_reports_a_factory_that_fails_and_starts_with_another() {
    let mut cluster = Cluster::new(1, 1);
    let failing = |config| Node::try_builder(config, |_| Err("the database is locked".into()));
    let error = cluster.try_start(0, failing).unwrap_err().to_string();
    assert!(error.contains("the database is locked"), "{error}");

    let client = cluster.start_all(|config| {
        let factory: MachineFactory = Arc::new(machine);
        Node::builder(config, move |shard| factory(shard))
    });
    assert_eq!(client.propose(SHARD, "+1").wait().unwrap().reply.get_u64(), 1);
    cluster.stop_all();
    let stored = StoredNode::read(&cluster.configs[0].data_dir).unwrap();
    assert_eq!(stored.book(), stored.member_table());
}

#[test]
fn a_cluster_in_memory_has_the_shards_of_its_builder() {
    let start = |shards| MemoryCluster::builder().nodes(1).shards(shards).start(machine);
    assert!(matches!(start(0), Err(Error::OutOfRange { .. })));
    let cluster = start(3).unwrap();
    cluster.restart_with(NodeId(1), machine).unwrap();
    let client = cluster.client_of(NodeId(1)).unwrap();
    assert_eq!(client.shards(), 3);
    assert_eq!(client.propose(ShardId(2), "+1").wait().unwrap().reply.get_u64(), 1);
}

#[cfg(feature = "store")]
#[test]
fn a_store_with_its_own_logic_has_sessions_on_request() {
    use coracle::store::{Commands, Store};

    let store = Store::with_logic(Commands::new());
    let kind = |store: Store| Kind::from(store).without_sessions();
    let app = App::new().fixed("without", kind(store.clone()), 1).fixed(
        "with",
        kind(store.with_sessions()),
        1,
    );
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let layers = [0, 1].map(|it| cluster.client().layers(ShardId(it)).wait().unwrap().unwrap());
    assert_eq!(layers.map(|it| it.contains(&Layer::Sessions)), [false, true]);
}
