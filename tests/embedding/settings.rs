//! Tests that the settings of the library and of the server are separate.

use std::fs;
use std::sync::Arc;

use coracle::admin::AdminAddress;
use coracle::error::{ConfigError, StartError};
use coracle::server::{self, ServerConfig};
use coracle::{Config, Node, NodeBuilder, NodeId};
use tempfile::NamedTempFile;
use tracing::Level;

use crate::embedding::counter::machine;

const PASSWORD: &str = "s3cret";

/// Returns a configuration with `settings` in TOML. It is only checked, so no port is opened.
fn config(settings: &str) -> Config {
    let mut config = Config::from_toml(settings).unwrap();
    (config.id, config.data_dir) = (NodeId(1), "unused".into());
    config.members = vec!["1=127.0.0.1:7001,127.0.0.1:8001".parse().unwrap()];
    config
}

/// Checks `builder`, and returns the names of the settings that it warns about.
fn warnings(builder: NodeBuilder) -> Vec<String> {
    let (file, path) = NamedTempFile::new().unwrap().into_parts();
    let subscriber =
        tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(Arc::new(file)).finish();
    tracing::subscriber::with_default(subscriber, || builder.check()).unwrap();
    let log = fs::read_to_string(path).unwrap();
    assert!(!log.contains(PASSWORD), "{log}");
    log.lines().map(|line| line.split('`').nth(1).unwrap_or(line).to_owned()).collect()
}

#[test]
fn a_node_warns_about_each_setting_that_it_ignores() {
    let library = |settings: &str| Node::builder(config(settings), machine);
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
