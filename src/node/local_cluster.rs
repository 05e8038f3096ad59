//! A whole cluster in one process, for experiments, tests and profiling.

mod ports;

use std::io;
use std::path::PathBuf;

use coracle_base::{CoreId, NodeId};

use crate::app::App;
use crate::client::{Client, ClientBuilder};
use crate::node::config::{Config, Member};
use crate::node::{Node, NodeBuilder, NodeHandle, StartError};

/// Offset of the peer ports from the client ports.
const PEER_PORT_OFFSET: u16 = 1000;
/// Offset between the first client ports of consecutive nodes.
const NODE_PORT_STEP: u16 = 10;

/// Configuration of a [`LocalCluster`].
#[derive(Clone, Debug)]
pub struct LocalClusterConfig {
    /// Number of nodes, from 1 to 9.
    pub nodes: u16,
    /// Number of cores per node. At most 10, because the nodes' ports are 10 apart.
    pub cores: u16,
    /// The value of [`Config::shards`], which an [`App`] replaces.
    pub shards: u32,
    /// First client port of node 1. Node *n* starts at this port + 10 (n - 1), and its peer ports
    /// are 1000 higher.
    pub port: u16,
    /// The parent directory. Each node stores its data in the subdirectory `node-N`.
    pub data_dir: PathBuf,
}

impl LocalClusterConfig {
    /// Creates a configuration for three single-core nodes and 16 shards, on ports that are
    /// currently free. Parallel calls get different ports, also in different processes, as long as
    /// one of the 160 ranges is unreserved. A process reserves the last 24 that it got.
    ///
    /// # Errors
    /// Fails if no free port range is found.
    pub fn on_free_ports(data_dir: impl Into<PathBuf>) -> io::Result<Self> {
        let port = ports::free_range()?;
        Ok(Self { nodes: 3, cores: 1, shards: 16, port, data_dir: data_dir.into() })
    }

    /// Returns the members, all on the loopback interface. Each has a client address for a service.
    pub fn members(&self) -> Vec<Member> {
        let member = |n: u16| {
            let client_port = self.port + NODE_PORT_STEP * (n - 1);
            Member {
                id: NodeId(n.into()),
                client_host: "127.0.0.1".to_owned(),
                client_port,
                peer_host: "127.0.0.1".to_owned(),
                peer_port: client_port + PEER_PORT_OFFSET,
            }
        };
        (1..=self.nodes).map(member).collect()
    }

    /// Returns the configuration of each node.
    pub fn nodes(&self) -> Vec<Config> {
        let members = self.members();
        let config = |member: &Member| {
            let dir = self.data_dir.join(format!("node-{}", member.id));
            let mut config = Config::new(member.id, dir, members.clone());
            config.cores = self.cores;
            config.shards = self.shards;
            config
        };
        members.iter().map(config).collect()
    }
}

/// A cluster whose nodes all run in this process. They divide its memory equally.
pub struct LocalCluster {
    nodes: Vec<Node>,
}

impl LocalCluster {
    /// Starts three nodes that run `app`, on free ports. They keep their data in `data_dir`, and find
    /// it there when the program runs again.
    ///
    /// # Errors
    /// Same as [`NodeBuilder::start`]. Any nodes that had already started are stopped.
    pub fn for_app(data_dir: impl Into<PathBuf>, app: &App) -> Result<Self, StartError> {
        let config = LocalClusterConfig::on_free_ports(data_dir).map_err(|source| {
            StartError::Listen { core: CoreId(0), address: "127.0.0.1".to_owned(), source }
        })?;
        Self::start_with(&config, |mut node| {
            for member in &mut node.members {
                *member = Member::at(member.id, &member.peer_host, member.peer_port);
            }
            Node::for_app(node, app)
        })
    }

    /// Starts all nodes, using `build` to create each node's builder.
    ///
    /// # Errors
    /// Same as [`LocalCluster::for_app`].
    pub fn start_with(
        config: &LocalClusterConfig,
        build: impl Fn(Config) -> NodeBuilder,
    ) -> Result<Self, StartError> {
        let nodes = config.nodes().into_iter().map(|node| build(node).one_of(config.nodes).start());
        Ok(Self { nodes: nodes.collect::<Result<_, _>>()? })
    }

    /// Returns a handle to each node, ordered by node ID.
    #[must_use]
    pub fn handles(&self) -> Vec<NodeHandle> {
        self.nodes.iter().map(Node::handle).collect()
    }

    /// Returns a builder for a client of this cluster. The client finds the leaders itself.
    pub fn client(&self) -> ClientBuilder {
        self.nodes.first().map_or_else(|| Client::builder([""; 0]), |node| node.handle().client())
    }

    /// Stops all nodes.
    pub fn stop(self) {
        // Stop them in parallel. Otherwise the later nodes would wait for a quorum that no longer
        // exists. Unlike `Node::stop`, a drop does not wait to hand over to nodes that stop too.
        std::thread::scope(|scope| {
            for node in self.nodes {
                scope.spawn(|| drop(node));
            }
        });
    }
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::{Bytes, BytesMut};
    use coracle_base::ShardId;
    use coracle_engine::core::{ClusterEvent, Consistency};
    use coracle_engine::{ProposeError, QueryError};
    use coracle_shard::{Apply, StateMachine};

    use super::*;
    use crate::app::Kind;

    /// Returns the configuration of a cluster with two shards, on free ports.
    pub(crate) fn two_shards(dir: &tempfile::TempDir, nodes: u16) -> LocalClusterConfig {
        let free = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
        LocalClusterConfig { nodes, shards: 2, ..free }
    }

    /// Returns a node whose shards accept any payload, and do nothing.
    pub(crate) fn idle_node(config: Config) -> NodeBuilder {
        let app = App::new().fixed("", Kind::bytes(|_| Nothing).without_sessions(), config.shards);
        Node::for_app(config, &app)
    }

    struct Nothing;

    impl StateMachine for Nothing {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}
        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }

    fn wait<T: Send + 'static>(answer: impl Future<Output = T> + Send + 'static) -> T {
        coracle_io::wal::run(|_| answer).unwrap()
    }

    /// Transfers leadership of `shard` as soon as possible, and returns the new leader.
    async fn hand_over(nodes: &[NodeHandle], shard: ShardId) -> NodeId {
        loop {
            for node in nodes {
                if let Ok(next) = node.transfer_leadership(shard, None).await {
                    return next;
                }
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
    }

    #[test]
    fn subscribers_hear_who_leads_each_change_once_until_the_node_ends() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = LocalCluster::start_with(&two_shards(&dir, 3), idle_node).unwrap();
        let nodes = cluster.handles();
        let mut events = nodes[0].subscribe().unwrap();
        let too_many: Vec<_> = std::iter::from_fn(|| nodes[0].subscribe()).collect();
        assert_eq!(too_many.len() + 1, coracle_engine::limits::SUBSCRIBERS_MAX);
        drop(too_many);
        drop(nodes[0].subscribe().unwrap());
        let shard = ShardId(1);
        let (told, events) = wait(async move {
            let next = hand_over(&nodes, shard).await;
            let mut told = Vec::new();
            while told.last().is_none_or(|(_, leader)| *leader != Some(next)) {
                match events.next().await.unwrap() {
                    ClusterEvent::Leader { shard: of, term, leader } if of == shard => {
                        told.push((term, leader));
                    }
                    ClusterEvent::Missed(missed) => panic!("{missed} missed"),
                    _ => {}
                }
            }
            (told, events)
        });
        assert!(told.windows(2).all(|pair| pair[0] != pair[1]), "told twice: {told:?}");
        assert!(told.is_sorted_by_key(|(term, _)| *term), "{told:?}");
        cluster.stop();
        wait(async move {
            let mut events = events;
            while events.next().await.is_some() {}
        });
    }

    /// Requests to a stopped node must fail instead of hanging.
    #[test]
    fn a_handle_outlives_its_node() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = LocalCluster::start_with(&two_shards(&dir, 1), idle_node).unwrap();
        let handle = cluster.handles().remove(0);
        cluster.stop();
        let shard = ShardId(1);
        let refused = wait(handle.propose(shard, &b"late"[..]));
        assert_eq!(refused, Err(ProposeError::ShuttingDown));
        let refused = wait(handle.query(shard, Bytes::new(), Consistency::Linearizable));
        assert_eq!(refused, Err(QueryError::ShuttingDown));
        assert!(wait(async move { handle.status().await }).is_empty());
    }
}
