//! TLS on the client, peer and admin ports.

use std::time::Duration;

use coracle::Client;
use coracle::limits::TLS_HANDSHAKES_MAX;

use crate::operations::assert_has;
use crate::operations::authority::Authority;
use crate::operations::site::{Site, run, say, until_has, words};
use crate::support::load::Load;
use crate::support::wait::SOON;

pub fn flags(own: &str) -> String {
    format!("--tls-ca ca.crt --tls-cert {own}.crt --tls-key {own}.key")
}

/// Returns the flags of a node whose Redis clients need no password.
pub fn without_login(own: &str) -> String {
    flags(own) + " --insecure"
}

/// Creates a site whose members use a host name. Their certificate `node` contains no IP address.
fn site(nodes: u64) -> Site {
    let mut site = Site::new(nodes);
    site.host = "localhost";
    let ca = Authority::new(&site, "ca");
    ca.issue(&site, "node", "localhost");
    ca.issue(&site, "elsewhere", "other.test");
    ca.issue_until(&site, "expired", "localhost", 2001);
    Authority::new(&site, "apps").issue(&site, "app", "localhost");
    Authority::new(&site, "strangers").issue(&site, "stranger", "localhost");
    site
}

#[test]
fn each_port_refuses_with_the_reason() {
    let mut site = site(1);
    site.start_all(&(flags("node") + " --tls-client-ca apps.crt"), &flags("elsewhere"));
    let client = |ca, own| say(&mut site.connect_tls(1, &site.connector(ca, own)), "PING");
    let peer = |connector, timeout| {
        Client::builder([format!("localhost:{}", site.ports.peer(1))])
            .tls(connector)
            .timeout(timeout)
            .connect()
            .wait()
    };
    let peer_refuses = |connector: Option<_>, reason| {
        until_has(reason, || {
            peer(connector.clone(), Duration::from_millis(300)).unwrap_err().to_string()
        })
    };
    assert_eq!(client("ca", Some("app")), "PONG");
    peer(Some(site.connector("ca", Some("elsewhere"))), SOON).unwrap();

    for (own, reason) in [
        (None, "demands a certificate"),
        (Some("stranger"), "authority that is not trusted"),
        (Some("expired"), "has expired"),
    ] {
        assert_has(client("ca", own), reason);
        assert_has(
            site.ctl(&format!("status {}", own.map_or("--tls-ca ca.crt".into(), flags)))
                .unwrap_err(),
            reason,
        );
        peer_refuses(Some(site.connector("ca", own)), reason);
    }
    // A client certificate is not accepted on the other ports.
    assert_has(site.ctl(&format!("status {}", flags("app"))).unwrap_err(), "not trusted");
    peer_refuses(Some(site.connector("ca", Some("app"))), "not trusted");

    assert_has(say(&mut site.connect(1), "PING"), "requires TLS");
    assert_has(site.ctl("status").unwrap_err(), "requires TLS");
    peer_refuses(None, "requires TLS");

    assert_has(
        client("strangers", Some("app")),
        "the certificate of the other side is from an authority",
    );
    site.host = "127.0.0.1";
    assert_has(
        site.ctl(&format!("status {}", flags("node"))).unwrap_err(),
        "not valid for the host 127.0.0.1",
    );
    site.wait_for_output(1, "has shown no certificate");
}

/// Node 1 dials the others, so it is rejected by their check of incoming certificates.
#[test]
fn a_node_with_a_bad_certificate_stays_outside() {
    let mut site = site(3);
    site.start_all(&without_login("node"), &flags("node"));
    for (flags, reason) in [
        (flags("elsewhere"), "the certificate of node 1 is not valid for the host localhost"),
        (flags("expired"), "refuses our certificate: it has expired"),
        (flags("stranger"), "refuses our certificate: it is from an authority"),
        (String::new(), "the other side uses TLS"),
    ] {
        site.start(1, &format!("{flags} --insecure"));
        site.wait_for_output(1, reason);
        assert_eq!(
            site.node(1).output().contains("peers will refuse this node"),
            !flags.is_empty()
        );
        assert_eq!(site.node(1).output().contains("; replace it"), flags.contains("expired"));
    }
    site.start(1, &without_login("node"));
    site.wait_until_whole(&flags("node"));
}

#[test]
fn long_values_snapshots_and_backups_pass_through() {
    let (mut site, tls) = (site(3), flags("node"));
    let serve =
        format!("{tls} --insecure --shards 1 --value-mib 4 --keep-log-mib 0 --keep-log-s 0");
    site.start_all(&serve, &tls);
    let part: String = std::iter::repeat_with(fastrand::alphanumeric).take(100_003).collect();
    let value = part.repeat(30);
    let at_leader = |site: &Site, id, request: &[&[u8]]| {
        site.ctl(&format!("transfer 0 --to {id} {tls}")).unwrap();
        let mut connection = site.connect_tls(id, &site.connector("ca", None));
        connection.call(request).map_or_else(|error| error.to_string(), |reply| words(&reply))
    };
    // Fill more than one segment, so that the start of the log is deleted.
    for _ in 0..7 {
        until_has("OK", || at_leader(&site, 1, &[b"SET", b"long", value.as_bytes()]));
    }
    site.ctl(&format!("backup copy {tls}")).unwrap();
    for id in [1, 2] {
        site.ctl(&format!("snapshot --node {id} {tls}")).unwrap();
    }

    site.kill(3);
    std::fs::remove_dir_all(site.path("node-3")).unwrap();
    for first in [1, 2].map(|id| site.path(&format!("node-{id}/core-000/seg-0000000000000001"))) {
        until_has("false", || first.exists().to_string());
    }
    site.start(3, &serve);
    site.wait_until_whole(&tls);
    site.wait_for_output(3, "snapshot");
    until_has("true", || (at_leader(&site, 3, &[b"GET", b"long"]) == value).to_string());
    until_has("OK", || at_leader(&site, 3, &[b"FLUSHALL"]));
    site.ctl(&format!("restore copy {tls}")).unwrap();
    until_has("true", || (at_leader(&site, 3, &[b"GET", b"long"]) == value).to_string());
}

#[test]
fn certificates_change_without_a_restart() {
    let mut site = site(1);
    site.start(1, &without_login("node"));
    let ping = |ca| say(&mut site.connect_tls(1, &site.connector(ca, None)), "PING");
    let mut open = site.connect_tls(1, &site.connector("ca", None));
    assert_eq!(say(&mut open, "PING"), "PONG");

    site.write("node.key", site.read("expired.key"));
    site.write("node.crt", site.read("expired.crt"));
    site.wait_for_output(1, "has expired (at 2001-01-01T00:00:00Z); the previous contents stay");
    assert_eq!(ping("ca"), "PONG");

    site.write("node.crt", site.read("stranger.crt"));
    site.wait_for_output(1, "this is not the key of node.crt; the previous contents stay");
    assert_eq!(ping("ca"), "PONG");

    site.write("node.key", site.read("stranger.key"));
    site.write("ca.crt", site.read("strangers.crt"));
    until_has("PONG", || ping("strangers"));
    site.wait_until_whole(&flags("stranger"));
    assert_has(site.ctl(&format!("status {}", flags("elsewhere"))).unwrap_err(), "not trusted");
    // The node accesses the users through its own peer port, now with the new certificate at both
    // ends.
    until_has("OK", || say(&mut open, "ACL SETUSER ann"));
}

#[test]
fn a_cluster_changes_over_to_tls_under_load() {
    let mut site = Site::with(3, "");
    Authority::new(&site, "ca").issue(&site, "node", "127.0.0.1");
    let load = Load::start_with(&|| site.client(), 2, 1);
    for mode in ["accept", "prefer", "require"] {
        for id in 1..=3 {
            site.start(
                id,
                &format!(
                    "{} --tls-peers {mode} --tls-clients accept --tls-admin accept",
                    without_login("node")
                ),
            );
            site.ctl("health --wait").unwrap();
            load.wait_for_more(10);
        }
    }
    assert_eq!(say(&mut site.connect_tls(1, &site.connector("ca", None)), "PING"), "PONG");
    load.verify_with(site.client(), || site.wait_until_whole(&flags("node")));
}

#[test]
fn silent_connections_do_not_keep_others_out() {
    let mut site = site(1);
    site.start(1, &without_login("node"));
    let mut silent = Vec::from_iter((0..TLS_HANDSHAKES_MAX + 8).map(|_| site.connect(1)));
    assert_eq!(say(&mut site.connect_tls(1, &site.connector("ca", None)), "PING"), "PONG");
    assert_has(words(&silent[0].reply().unwrap()), "requires TLS");
}

#[test]
fn the_admin_port_opens_to_a_token_or_a_certificate() {
    let mut site = site(1);
    site.write("token", "first\r\n");
    site.write("other", "second");
    site.write("spaced", "first \r\n");
    for (serve, ctl) in [(String::new(), ""), (flags("node"), "--tls-ca ca.crt")] {
        site.start_all(
            &format!("{serve} --admin-token-file token --insecure"),
            &format!("{ctl} --token-file token"),
        );
        assert_has(site.ctl(&format!("status {ctl}")).unwrap_err(), "needs the admin token");
        assert_has(
            site.ctl(&format!("status {ctl} --token-file other")).unwrap_err(),
            "token is wrong",
        );
        assert_has(
            site.ctl(&format!("status {ctl} --token-file spaced")).unwrap_err(),
            "white space",
        );
        match site.ctl(&format!("status {}", flags("node"))) {
            Err(error) if serve.is_empty() => assert_has(error, "does not speak TLS"),
            result => assert!(result.is_ok() && !serve.is_empty(), "{result:?}"),
        }
    }
    site.write("token", "second");
    site.wait_until_whole("--tls-ca ca.crt --token-file other");
}

#[test]
fn mistakes_in_files_are_named_before_the_start() {
    let site = site(1);
    let check = |flags: &str| run(&mut site.serve(1, &format!("--check --insecure {flags}")));
    let both = String::from_utf8([site.read("node.key"), site.read("node.crt")].concat()).unwrap();
    site.write("both.pem", format!("\u{feff}{}", both.replace('\n', "\r\n")));
    site.write(
        "printed.toml",
        check("--log off --tls-ca ca.crt --tls-cert both.pem --tls-key both.pem").unwrap(),
    );
    assert_has(check("--config printed.toml").unwrap(), "both.pem");

    site.write("binary.crt", [0x30, 0x82, 1, 0xff]);
    site.write("locked.key", both.replace("PRIVATE", "ENCRYPTED PRIVATE"));
    for (mistake, cause) in [
        ("--tls-cert missing.crt", "missing.crt: No such file"),
        ("--tls-cert binary.crt", "as PEM"),
        ("--tls-cert node.key", "expected PEM certificates"),
        ("--tls-key node.crt", "expected a PEM private key"),
        ("--tls-key app.key", "not the key of"),
        ("--tls-key locked.key", "the key is encrypted"),
    ] {
        assert_has(check(&format!("--config printed.toml {mistake}")).unwrap_err(), cause);
    }
    assert_has(check("--tls-ca ca.crt").unwrap_err(), "give --tls-cert");
    assert_has(check("--tls-cert node.crt --tls-key node.key").unwrap_err(), "give --tls-ca");
}
