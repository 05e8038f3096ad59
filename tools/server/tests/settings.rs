//! The settings of the server, and those that a node without a service ignores or refuses.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use coracle::admin::limits::ADMIN_PORT_OFFSET;
use coracle::error::{ConfigError, StartError};
use coracle::{
    App, Config, ConfigFile, LocalClusterConfig, Log, Member, Node, NodeBuilder, NodeId,
};
use coracle_server::ServerConfig;
use tempfile::NamedTempFile;
use tracing::Level;

const PASSWORD: &str = "s3cret";

/// Returns a configuration with `settings` in TOML. It is only checked, so no port is opened.
fn config(settings: &str) -> Config {
    let mut config = ConfigFile::parse(settings).unwrap().config;
    (config.id, config.data_dir, config.insecure) = (NodeId(1), "unused".into(), true);
    config.members = vec!["1=127.0.0.1:7001,127.0.0.1:8001".parse().unwrap()];
    config
}

fn app() -> App {
    App::new().fixed("log", Log::new(), 1)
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
    let token = dir.path().join("token");
    fs::write(&token, "a token that is long enough").unwrap();
    for (name, value) in [
        ("replica_read_staleness_ms", "100"),
        ("admin_token_file", &format!("'{}'", token.display())),
    ] {
        let setting = format!("{name} = {value}");
        assert_eq!(warnings(library(&setting)), [name]);
        assert_eq!(warnings(coracle_server::builder(config(&setting))), [""; 0], "{name}");
    }

    assert_eq!(warnings(library("")), [""; 0]);
    assert_eq!(warnings(library("admin = 'off'")), [""; 0]);
    assert_eq!(warnings(library("admin = '127.0.0.1:9001'")), [""; 0]);
}

#[test]
fn only_the_server_reads_a_file_with_its_settings() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        format!("'{}'", path.display())
    };
    for (key, value) in [
        ("clients_max", "5"),
        ("tcp_keepalive_s", "0"),
        ("client_timeout_s", "5"),
        ("value_mib", "2"),
        ("requirepass", &format!("'{PASSWORD}'")),
        ("requirepass_file", &file("password", PASSWORD)),
        ("acl_file", &file("users", &format!("user default on >{PASSWORD} ~* +@all"))),
    ] {
        let text = format!("id = 1\n{key} = {value}");
        let (_, server) = ConfigFile::parse_with(&text).unwrap();
        assert_eq!(warnings(coracle_server::builder_with(config(""), server)), [""; 0], "{key}");

        let error = ConfigFile::parse(&text).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{key}: ")) && error.ends_with("(line 2)"), "{error}");
        assert!(!error.contains(PASSWORD), "{error}");
    }
}

#[test]
fn server_settings_are_validated() {
    let mut server = ServerConfig::default();
    server.value_mib = 17;
    let error = coracle_server::builder_with(config(""), server).check().unwrap_err();
    assert!(matches!(error, StartError::Config(ConfigError::Range { what: "value_mib", .. })));
}

#[test]
fn a_setting_of_a_file_that_cannot_take_effect_is_refused() {
    for (key, value, suits_server) in [
        ("maxmemory", "'1gb'", true),
        ("replica_read_staleness_ms", "100", true),
        ("log", "'info'", false),
        ("log_format", "'json'", false),
    ] {
        let file = ConfigFile::parse(&format!("id = 1\n{key} = {value}")).unwrap();
        assert_eq!(
            file.clone().into_builder(coracle_server::builder).is_ok(),
            suits_server,
            "{key}"
        );
        let refused = file.into_builder(|config| Node::for_app(config, &app()));
        let error = refused.err().unwrap().to_string();
        assert!(error.starts_with(&format!("{key}: ")) && error.ends_with("(line 2)"), "{error}");
    }
}

fn key_value_server(config: Config, password_file: &Path) -> NodeBuilder {
    let mut settings = ServerConfig::default();
    settings.requirepass_file = Some(password_file.into());
    coracle_server::builder_with(config, settings)
}

#[test]
fn the_server_reads_its_own_settings() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = LocalClusterConfig::on_free_ports(dir.path()).unwrap().nodes().remove(0);
    let file = dir.path().join("password");
    let missing = key_value_server(config.clone(), &file).check();
    assert!(matches!(missing, Err(StartError::Credentials(error)) if error.path == file));
    std::fs::write(&file, "s3cret").unwrap();
    let open = key_value_server(config.clone(), &file).check();
    assert!(matches!(open, Err(StartError::Config(ConfigError::OpenPorts(_)))));
    config.insecure = true;
    key_value_server(config, &file).check().unwrap();
}

#[test]
fn a_file_turns_off_the_admin_port_that_the_program_gives_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let ports = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let mut config = LocalClusterConfig { nodes: 1, shards: 1, ..ports }.nodes().remove(0);
    config.segment_mib = 16;
    let admin = format!("127.0.0.1:{}", config.members[0].client_port + ADMIN_PORT_OFFSET);
    let mut file = ConfigFile::parse("admin = 'off'").unwrap();
    config.admin = file.config.admin;
    file.config = config;
    let builder = file.into_builder(|config| coracle_server::builder(config).admin(&admin));
    let _node = builder.unwrap().start().unwrap();
    assert!(TcpStream::connect(admin).is_err());
}

#[test]
fn the_server_needs_the_client_address_of_every_member() {
    let mut config = config("");
    config.members.push(Member::at(NodeId(2), "127.0.0.1", 8011));
    let error = coracle_server::builder(config).check().unwrap_err().to_string();
    assert!(error.contains("member 2") && error.contains("needs a client address"), "{error}");
}
