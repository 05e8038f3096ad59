//! Tests that each setting takes effect or is reported, in the library and in the server.

use std::fs;
use std::net::TcpStream;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use coracle::admin::AdminAddress;
use coracle::error::{ClientError, ConfigError, StartError};
use coracle::logs::Log;
use coracle::memory::MemoryLimit;
use coracle::server::{self, ServerConfig};
use coracle::{
    App, Config, ConfigFile, Context, Error, Kind, LocalClusterConfig, Machine, Node, NodeBuilder,
    NodeId, ShardId, Tables,
};
use tempfile::NamedTempFile;
use tracing::Level;

use crate::embedding::cluster::{Cluster, open};
use crate::embedding::machines::counter;
use crate::support::wait::until;

const PASSWORD: &str = "s3cret";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a configuration with `settings` in TOML. It is only checked, so no port is opened.
fn config(settings: &str) -> Config {
    let mut config = ConfigFile::parse(settings).unwrap().config;
    (config.id, config.data_dir, config.insecure) = (NodeId(1), "unused".into(), true);
    config.members = vec!["1=127.0.0.1:7001,127.0.0.1:8001".parse().unwrap()];
    config
}

fn app() -> App {
    App::new().fixed("counter", counter(), 1)
}

/// Checks `builder`, and returns the names of the settings that it warns about.
fn warnings(builder: NodeBuilder) -> Vec<String> {
    let (file, path) = NamedTempFile::new().unwrap().into_parts();
    let subscriber =
        tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(Arc::new(file)).finish();
    tracing::subscriber::with_default(subscriber, || builder.check()).unwrap();
    let log = fs::read_to_string(path).unwrap();
    assert!(!log.contains(PASSWORD), "{log}");
    let of_settings = log.lines().filter(|line| !line.contains("this node is `insecure`"));
    of_settings.map(|line| line.split('`').nth(1).unwrap_or(line).to_owned()).collect()
}

#[test]
fn a_node_warns_about_each_setting_that_it_ignores() {
    let library = |settings: &str| Node::for_app(config(settings), &app());
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        format!("'{}'", path.display())
    };
    for (name, value) in [
        ("admin", "'127.0.0.1:9001'"),
        ("clients_max", "5"),
        ("tcp_keepalive_s", "0"),
        ("client_timeout_s", "5"),
        ("value_mib", "2"),
        ("requirepass", &format!("'{PASSWORD}'")),
        ("requirepass_file", &file("password", PASSWORD)),
        ("acl_file", &file("users", "user default on nopass ~* +@all")),
        ("replica_read_staleness_ms", "100"),
        ("admin_token_file", &file("token", "a token that is long enough")),
    ] {
        let setting = format!("{name} = {value}");
        assert_eq!(warnings(library(&setting)), [name]);
        assert_eq!(warnings(server::builder(config(&setting))), [""; 0], "{name}");
    }

    let two = "clients_max = 5\nvalue_mib = 2";
    assert_eq!(warnings(library(two)), ["clients_max", "value_mib"]);
    let server = server::builder_with(config(two), ServerConfig::default());
    assert_eq!(warnings(server), ["clients_max", "value_mib"]);

    assert_eq!(warnings(library("")), [""; 0]);
    assert_eq!(warnings(library("admin = 'off'")), [""; 0]);
    assert_eq!(warnings(library("admin = '127.0.0.1:9001'").admin("127.0.0.1:9001")), [""; 0]);
}

#[test]
fn server_settings_move_out_of_a_configuration() {
    let mut read = config(&format!("admin = 'off'\nvalue_mib = 2\nrequirepass = '{PASSWORD}'"));
    let server = ServerConfig::take_from(&mut read);
    assert!(!format!("{server:?}").contains(PASSWORD));
    assert_eq!((server.admin, server.value_mib), (AdminAddress::Off, 2));
    assert_eq!(server.requirepass.unwrap().expose(), PASSWORD);
    assert_eq!(format!("{read:?}"), format!("{:?}", config("")));
}

#[test]
fn server_settings_are_validated() {
    let mut server = ServerConfig::default();
    server.value_mib = 17;
    let error = server::builder_with(config(""), server).check().unwrap_err();
    assert!(matches!(error, StartError::Config(ConfigError::Range { what: "value_mib", .. })));
}

#[test]
fn a_password_in_the_configuration_applies_if_the_server_settings_have_none() {
    let protected = || config(&format!("requirepass = '{PASSWORD}'"));
    assert_eq!(warnings(server::builder_with(protected(), ServerConfig::default())), [""; 0]);

    let mut server = ServerConfig::default();
    server.requirepass = protected().requirepass;
    assert_eq!(warnings(server::builder_with(protected(), server)), ["requirepass"]);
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
            let client = cluster.start_all(|config| {
                let mut file = ConfigFile::parse("maxmemory = '2mb'").unwrap();
                file.config = config;
                let make = |config| Node::for_app(config, &app).memory_limit(limit.clone());
                file.into_builder(make).unwrap()
            });
            (cluster, client, limit)
        };

        let (_cluster, client, limit) = start(Kind::of::<Ballast>());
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

#[test]
fn a_file_turns_off_the_admin_port_that_the_program_gives_a_server() {
    let cluster = Cluster::new(1, 1);
    let mut file = ConfigFile::parse("admin = 'off'").unwrap();
    file.config = Config { admin: file.config.admin, ..cluster.configs[0].clone() };
    let admin = cluster.configs[0].admin_address().unwrap();
    let builder = file.into_builder(|config| coracle::server::builder(config).admin(&admin));
    let _node = builder.unwrap().start().unwrap();
    assert!(TcpStream::connect(admin).is_err());
}

#[test]
fn a_setting_of_a_file_that_cannot_take_effect_is_refused() {
    for (key, value, suits_server) in [
        ("maxmemory", "'1gb'", true),
        ("clients_max", "5", true),
        ("requirepass", &format!("'{PASSWORD}'"), true),
        ("replica_read_staleness_ms", "100", true),
        ("requirepass", "'<hidden>'", false),
        ("log", "'info'", false),
        ("log_format", "'json'", false),
    ] {
        let file = ConfigFile::parse(&format!("id = 1\n{key} = {value}")).unwrap();
        assert_eq!(file.clone().into_builder(server::builder).is_ok(), suits_server, "{key}");
        let on_disk = App::new().fixed("log", Log::new(), 1);
        let refused = file.into_builder(|config| Node::for_app(config, &on_disk));
        let error = refused.err().unwrap().to_string();
        assert!(error.starts_with(&format!("{key}: ")) && error.ends_with("(line 2)"), "{error}");
        assert!(!error.contains(PASSWORD), "{error}");
    }
}
