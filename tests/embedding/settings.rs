//! Tests that each setting takes effect or is reported, in the library and in the server.

use std::fs;
use std::net::TcpStream;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use coracle::error::ClientError;
use coracle::memory::MemoryLimit;
use coracle::{
    App, ConfigFile, Context, Error, Kind, LocalClusterConfig, Machine, Node, ShardId, Tables,
};
use tempfile::NamedTempFile;
use tracing::Level;

use crate::embedding::cluster::{Cluster, open};
use crate::embedding::machines::counter;
use crate::support::wait::until;

const TIMEOUT: Duration = Duration::from_secs(60);

fn app() -> App {
    App::new().fixed("counter", counter(), 1)
}

#[test]
fn a_node_started_from_a_file_has_its_zone_memory_limit_and_admin_port() {
    let dir = tempfile::tempdir().unwrap();
    let ports = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let path = dir.path().join("node.toml");
    let admin = format!("127.0.0.1:{}", ports.members()[1].client_port);
    let text = format!(
        "\u{feff}id = 1\r\nshards = 1\r\nsegment_mib = 16\r\nzone = 'eu-1a'\r\n\
         maxmemory = '2mb'\r\nadmin = '{admin}'\r\nlog = 'warn'\r\n"
    );
    fs::write(&path, text).unwrap();
    let mut file = ConfigFile::read(&path).unwrap();
    file.config.data_dir = dir.path().join("data");
    file.config.members = vec![ports.members().remove(0)];
    assert_eq!(file.log.take().unwrap(), "warn");

    let (sender, limits) = mpsc::channel();
    let builder = file.into_builder(|config| Node::for_app(config, &app())).unwrap();
    let builder = builder.service(move |context| {
        sender.send(context.core.memory_limit().map(|limit| limit.bytes())).unwrap();
        async move { context.core.stopping().await }
    });
    let node = builder.start().unwrap();
    assert_eq!(limits.recv_timeout(TIMEOUT), Ok(Some(2 << 20)));
    TcpStream::connect(admin).unwrap();
    let status = until("the cluster has formed", TIMEOUT, || {
        node.handle().balancer().status().wait().map_err(|error| error.to_string())
    });
    assert_eq!(status.nodes[0].node.zone.as_deref(), Some("eu-1a"));
    node.stop();
}

/// Pretends to hold the number of bytes in its last command.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Ballast(u64);

impl Machine for Ballast {
    type Command = u64;
    type Query = ();
    type Reply = ();
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, bytes: u64) -> Result<(), ()> {
        self.0 = bytes;
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), ()> {
        Ok(())
    }
}

impl coracle::ReplayHints for Ballast {
    fn memory_bytes(&self) -> u64 {
        self.0
    }

    fn frees_space(bytes: &u64) -> bool {
        *bytes == 0
    }
}

#[test]
fn maxmemory_limits_a_typed_machine_and_warns_of_a_machine_without_a_size() {
    crate::support::child::alone(|| {
        let (log, path) = NamedTempFile::new().unwrap().into_parts();
        tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(Arc::new(log)).init();
        let warnings = || fs::read_to_string(&path).unwrap().matches("`memory_bytes`").count();
        let start = |kind: Kind| {
            let app = App::new().fixed("limited", kind, 2);
            let (mut cluster, limit) = (Cluster::new(1, 2), MemoryLimit::default());
            let client = cluster.start_all(|mut config| {
                config.maxmemory = Some(2 << 20);
                Node::for_app(config, &app).memory_limit(limit.clone())
            });
            (cluster, client, limit)
        };

        let (_cluster, client, limit) =
            start(Kind::of::<Ballast>().replayed_with_hints::<Ballast>());
        let ballast = open::<Ballast>(&client, ShardId(0));
        let resize = |bytes: u64| ballast.write(&bytes).wait();
        resize(3 << 20).unwrap();
        let refused = super::cluster::until("a refusal", || resize(3 << 20).err());
        assert_eq!(refused, Error::NotApplied(ClientError::OutOfMemory));
        assert!(limit.used_bytes() >= 3 << 20);
        resize(0).unwrap();
        assert_eq!(warnings(), 0);

        let (_cluster, client, _) = start(counter());
        for shard in [0, 1, 0] {
            open::<Bytes>(&client, ShardId(shard)).write("+1").wait().unwrap();
        }
        assert_eq!(warnings(), 1);
    });
}
