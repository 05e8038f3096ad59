//! `coraclectl certs`, and the steps of the manual that use it.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use bytes::BytesMut;
use coracle::tls::{Connector, Stream, TlsConfig};
use coracle::{App, Client, Config, NodeId, ShardId, Store};
use coracle_engine::transport::wire::client::Request;

use super::assert_has;
use super::no_fixed_shards::get;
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
    let _node = site.start_app(config, &App::new().kind("store", Store::new())).unwrap();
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
fn denials_are_counted_and_logged_once_with_the_name_of_the_certificate() {
    let mut site = Site::new(1);
    certs(&site, "--node db1 --app audit,read-only").unwrap();
    site.write("password", "s3cret");
    let metrics = format!("--metrics 127.0.0.1:{}", site.ports.metrics(1));
    site.start(1, &format!("--tls-dir certs/db1 --requirepass-file password {metrics}"));
    let connect = |own| {
        let socket = TcpStream::connect(site.peer_address(1)).unwrap();
        socket.set_read_timeout(Some(SOON)).unwrap();
        Stream::connect(socket, Some(&site.connector("certs/audit/ca", own)), site.host).unwrap()
    };

    let mut writes = BytesMut::new();
    for id in 1..=3 {
        Request::Propose(ShardId(0), "?".into()).encode(id, &mut writes);
    }
    let mut reader = connect(Some("certs/audit/tls"));
    reader.write_all(&writes).and_then(|()| reader.flush()).unwrap();
    until_has("\ncoracle_denied_requests_total 3\n", || get(&site, "/metrics"));

    let _without_certificate = connect(None);
    until_has("\ncoracle_denied_connections_total 1\n", || get(&site, "/metrics"));
    site.wait_for_output(1, "has shown no certificate");
    let line = "denied a request with the certificate \"audit\": permission denied";
    assert_eq!(site.node(1).output().matches(line).count(), 1);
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
