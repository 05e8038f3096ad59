//! Tests of listen addresses, announced addresses and unresolvable host names.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::confine::Confinement;
use crate::support::harness::Harness;
use crate::support::network::rule::Rule;
use crate::support::process::{Process, serve_arguments};
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

/// Starts node 1, with its addresses in `settings`.
fn serve(nodes: &mut Harness, settings: &str) -> Process {
    let more = format!("--pin auto --no-admin {settings}");
    let arguments = serve_arguments(1, &nodes.data_dir(1), 4, more.split(' '));
    nodes.start_coracle(1, &arguments, Confinement::default());
    nodes.take(1)
}

/// Waits until the node at `address` serves its slots, and returns the first host in
/// `CLUSTER SLOTS`.
fn shown_host(address: SocketAddr, process: &Process) -> String {
    wait::until("a node that shows where its slots are", SOON, || {
        let mut client =
            Connection::open(address, SOON).map_err(|e| format!("{e}\n{}", process.output()))?;
        let slots = client.command("CLUSTER SLOTS").map_err(|e| e.to_string())?;
        first_text(&slots).ok_or_else(|| slots.to_string())
    })
}

fn first_text(reply: &Reply) -> Option<String> {
    match reply {
        Reply::Bulk(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Reply::Array(items) => items.iter().find_map(first_text),
        _ => None,
    }
}

#[test]
fn a_node_listens_at_one_host_and_announces_another() {
    let mut nodes = Harness::new();
    let (client, peer) = (nodes.ports.client(1), nodes.ports.peer(1));
    let here = SocketAddr::from((Ipv4Addr::new(127, 0, 0, 2), client));
    let ways = [
        format!("--client 127.0.0.2:{client} --peer 127.0.0.2:{peer} --announce localhost"),
        format!("--member 1=localhost:{client},localhost:{peer} --listen 127.0.0.2"),
    ];
    for way in ways {
        let process = serve(&mut nodes, &way);
        assert_eq!(shown_host(here, &process), "localhost");
        let elsewhere = SocketAddr::from((Ipv4Addr::LOCALHOST, client));
        assert!(Connection::open(elsewhere, SOON).is_err(), "it listens at one host only");
        process.kill();
        nodes.wipe(1);
    }
}

#[test]
fn an_address_of_all_interfaces_is_not_announced() {
    for host in ["0.0.0.0", "[::]"] {
        let mut nodes = Harness::new();
        let settings = format!("--client {host}:7001 --peer {host}:8001");
        let ended = serve(&mut nodes, &settings).wait_end(SOON);
        assert!(!ended.status.success());
        assert!(
            ended.output.contains(host) && ended.output.contains("--announce"),
            "{}",
            ended.output
        );
    }
}

#[test]
fn a_node_shows_the_configuration_that_would_run() {
    let mut nodes = Harness::new();
    let (client, peer) = (nodes.ports.client(1), nodes.ports.peer(1));
    let settings = format!(
        "--client 0.0.0.0:{client} --peer 0.0.0.0:{peer} --announce 10.0.0.7 --check --insecure"
    );
    let process = serve(&mut nodes, &settings);
    let ended = process.wait_end(SOON);
    assert!(ended.status.success(), "{}", ended.output);
    let members = format!("members = [\"1=10.0.0.7:{client},10.0.0.7:{peer}\"]");
    for line in ["id = 1", "listen = \"0.0.0.0\"", &members] {
        assert!(ended.output.contains(line), "{line}:\n{}", ended.output);
    }
    assert!(!nodes.data_dir(1).exists(), "nothing was started");
}

/// This happens in Kubernetes, where a pod's name does not resolve while the pod is not running.
#[test]
fn a_member_whose_name_has_no_address_keeps_nobody_from_starting() {
    let mut nodes = Harness::new();
    let (client, peer) = (nodes.ports.client(1), nodes.ports.peer(1));
    let settings = format!(
        "--member 1=127.0.0.1:{client},127.0.0.1:{peer} --member 2=not..there:7001,not..there:8001 --voter 1"
    );
    let mut process = serve(&mut nodes, &settings);
    wait::until("the node to say that it tries again", SOON, || {
        let output = process.output();
        let said = output.contains("not..there") && output.contains("tried again");
        if said { Ok(()) } else { Err(output) }
    });
    let here = SocketAddr::from((Ipv4Addr::LOCALHOST, client));
    wait::until("the node to answer", SOON, || {
        let mut client = Connection::open(here, SOON).map_err(|error| error.to_string())?;
        client.command("PING").map_err(|error| error.to_string())
    });
    assert!(process.is_running(), "{}", process.output());
}

#[test]
#[ignore = "needs IPv6"]
fn clients_get_ipv6_addresses_without_brackets() {
    let mut nodes = Harness::new();
    let client = format!("[::1]:{}", nodes.ports.client(1));
    let settings = format!("--client {client} --peer [::1]:{}", nodes.ports.peer(1));
    let node = serve(&mut nodes, &settings);
    assert_eq!(shown_host(client.parse().unwrap(), &node), "::1");
}

#[test]
fn the_kernel_probes_silent_clients() {
    let mut nodes = Harness::new();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, nodes.ports.client(1)));
    let settings = format!("--client {address} --peer 127.0.0.1:{}", nodes.ports.peer(1));
    let node = serve(&mut nodes, &settings);
    shown_host(address, &node);
    let _silent = Connection::open(address, SOON).unwrap();
    wait::until("a keep-alive timer on the server's socket", SOON, || {
        // The second column is the local address, the sixth the pending timer; 2 is keep-alive.
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let mut rows = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let port = format!(":{:04X}", address.port());
        rows.any(|row| row[1].ends_with(&port) && row[5].starts_with("02:"))
            .then_some(())
            .ok_or(String::new())
    });
}

#[test]
fn a_peer_that_is_too_far_away_is_named_with_the_setting_to_change() {
    let mut cluster = Cluster::prepare_proxied(1);
    let delay = Duration::from_millis(600);
    cluster.network.impair(1, 2, 1, Rule { delay_min: delay, delay_max: delay, ..Rule::default() });
    (1..=2).for_each(|id| cluster.start_node(id));
    wait::until("the advice", SOON, || {
        let output = cluster.node(1).output();
        output.contains("Set election_timeout_ms to").then_some(()).ok_or(output)
    });
}

#[test]
fn a_shared_file_from_windows_is_checked_with_the_flags_of_one_node() {
    let mut nodes = Harness::new();
    let (client, peer) = (nodes.ports.client(1), nodes.ports.peer(1));
    let mut check = |cores: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!(
            "\u{feff}members = [\"1=127.0.0.1:{client},127.0.0.1:{peer}\"]\r\ncores = {cores}\r\n"
        );
        std::fs::write(&file, text).unwrap();
        let node = serve(&mut nodes, &format!("--check --config {}", file.path().display()));
        let ended = node.wait_end(SOON);
        assert!(!nodes.data_dir(1).exists());
        (ended.status.success(), ended.output)
    };
    let (passed, output) = check("2");
    assert!(passed && output.contains("id = 1\n") && output.contains("cores = 2\n"), "{output}");
    let (passed, output) = check("\"2\"");
    assert!(!passed && output.contains("line 2") && output.contains("invalid type"), "{output}");
}
