//! `coraclectl certs`, and the steps of the manual that use it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use coracle::tls::{Connector, TlsConfig};
use coracle::{App, Client, Config, Node, NodeId, Store};

use super::assert_has;
use super::site::{Site, run, say, until_has};
use crate::support::wait::SOON;

fn certs(site: &Site, arguments: &str) -> Result<String, String> {
    run(&mut site.own("coraclectl", &format!("certs certs {arguments}")))
}

#[test]
fn three_servers_are_closed_with_one_command_and_a_password() {
    let mut site = Site::new(3);
    certs(&site, "--node db1 --node db2,10.0.0.2").unwrap();
    // A node can be added later.
    certs(&site, "--node db3").unwrap();
    site.write("password", "s3cret");
    let flags = |id| format!("--tls-dir certs/db{id} --requirepass-file password");
    let without_password = run(&mut site.serve(1, "--check --tls-dir certs/db1"));
    assert_has(without_password.unwrap_err(), "give the user `default` a password");
    for id in 1..=3 {
        site.start(id, &flags(id));
    }
    site.wait_until_whole("--tls-dir certs/operator");
    assert_has(site.ctl("export -").unwrap_err(), "requires TLS");

    let mut redis = site.connect_tls(1, &site.connector("certs/operator/ca", None));
    assert_has(say(&mut redis, "GET card"), "NOAUTH");
    until_has("OK", || say(&mut redis, "AUTH s3cret"));
    for warning in ["insecure", "refuse this node", "expire"] {
        assert!(!site.node(1).output().contains(warning), "{}", site.node(1).output());
    }
}

#[test]
fn an_application_gets_the_rights_that_were_asked_for() {
    let site = Site::new(1);
    certs(&site, "--node db1 --app reader,read-only").unwrap();
    certs(&site, "--app web,manage-shards,prefix:café/").unwrap();
    let members = vec![site.app_member(1).parse().unwrap()];
    let mut config = Config::new(NodeId(1), site.data_dir(1), members);
    config.tls = Some(TlsConfig::from_dir(site.path("certs/db1")));
    let builder = Node::for_app(config, &App::new().kind("store", Store::new()));
    let _node = builder.admin(site.admin_address(1).to_string()).start().unwrap();
    let put = |holder: &str, shard: &str| -> Result<(), Box<dyn std::error::Error>> {
        let tls = Connector::from_dir(site.path("certs").join(holder))?;
        let builder = Client::builder([site.peer_address(1).to_string()]).timeout(SOON);
        let client = builder.tls(tls).connect().wait()?;
        client.create::<Store>(shard, "store").wait()?.put("a", "b").wait()?;
        Ok(())
    };

    put("operator", "bank/1").unwrap();
    put("web", "café/1").unwrap();
    assert_has(put("web", "bank/1").unwrap_err().to_string(), "café/");
    assert_has(put("reader", "café/1").unwrap_err().to_string(), "may only read");
    site.ctl("status --tls-dir certs/operator").unwrap();
    assert_has(site.ctl("status --tls-dir certs/web").unwrap_err(), "not trusted");
}

#[test]
fn keys_are_private_and_nothing_is_overwritten() {
    let site = Site::new(1);
    certs(&site, "--node db1 --app web").unwrap();
    let mode = |name| fs::metadata(site.path("certs").join(name)).unwrap().permissions().mode();
    for name in ["authority", "authority/ca.key", "authority/apps.key", "db1", "web/tls.key"] {
        assert_eq!(mode(name) & 0o077, 0, "{name}");
    }

    let key = site.read("certs/db1/tls.key");
    for (arguments, refusal) in [
        ("--node db2 --node db1", "db1: it already exists"),
        ("--node db2 --app db2", "used twice"),
        ("--node db2 --operator authority", "used twice"),
        ("--node db2:8001", "leave out any port"),
        ("", "at least one"),
    ] {
        assert_has(certs(&site, arguments).unwrap_err(), refusal);
    }
    // Certificates from another key would be useless.
    site.write("certs/authority/ca.key", &key);
    assert_has(certs(&site, "--node db2").unwrap_err(), "did not create it for ca.key");
    fs::remove_dir_all(site.path("certs/authority")).unwrap();
    assert_has(certs(&site, "--node db2 --operator ann").unwrap_err(), "put it back");
    assert_has(certs(&site, "--node db2").unwrap_err(), "put it back");
    assert_eq!(site.read("certs/db1/tls.key"), key);
    assert!(!site.path("certs/db2").exists());
}
