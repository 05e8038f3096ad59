//! Tests of invalid startups. Each must fail with a message that states the problem, its location
//! and the remedy, without disturbing running nodes.

use std::fs;
use std::net::TcpListener;

use crate::support::Reply;
use crate::support::cluster::Cluster;
use crate::support::confine::Confinement;
use crate::support::ports::Ports;
use crate::support::wait::{self, SOON};

const FREE: Confinement = Confinement {
    locked_memory_bytes: None,
    open_files: None,
    user: None,
    deny_io_uring: false,
    network: None,
};

/// Starts a cluster that holds a key.
fn running() -> Cluster {
    let cluster = Cluster::start();
    cluster.client().store("kept", "yes");
    cluster
}

/// Starts a single node that holds a key.
fn running_alone() -> Cluster {
    let mut cluster = Cluster::prepare_alone();
    cluster.start_all();
    cluster.client().store("kept", "yes");
    cluster
}

/// Checks that all nodes run and the key is served.
#[track_caller]
fn still_serves(mut cluster: Cluster) {
    cluster.start_all();
    cluster.assert_running();
    assert_eq!(cluster.client().get("kept", SOON).unwrap(), Reply::Bulk(b"yes".into()));
}

/// Returns `arguments` with the value after `option` replaced.
fn with(arguments: &[String], option: &str, value: &str) -> Vec<String> {
    let mut arguments = arguments.to_vec();
    let at = arguments.iter().position(|argument| argument == option).unwrap();
    arguments[at + 1] = value.to_owned();
    arguments
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

#[test]
fn nonsense_on_the_command_line() {
    let cluster = Cluster::prepare();
    let good = cluster.arguments(1);
    cluster.refuses(&words("conquer"), FREE, &["conquer"]);
    cluster.refuses(&words("dev --bogus"), FREE, &["--bogus"]);
    cluster.refuses(&words("dev --nodes 0"), FREE, &["nodes"]);
    cluster.refuses(&words("dev --port 65000"), FREE, &["port"]);
    cluster.refuses(&with(&good, "--id", "nine"), FREE, &["nine", "--id"]);
    cluster.refuses(&with(&good, "--id", "9"), FREE, &["9", "member"]);
    cluster.refuses(&with(&good, "--id", "0"), FREE, &["start at 1", "--id"]);
    cluster.refuses(&with(&good, "--shards", "0"), FREE, &["shards"]);
    cluster.refuses(&with(&good, "--shards", "20000"), FREE, &["shards"]);
    cluster.refuses(&with(&good, "--cores", "0"), FREE, &["cores"]);
    cluster.refuses(&with(&good, "--member", "1=localhost"), FREE, &["1=localhost", "member"]);
    cluster.refuses(&with(&good, "--member", "1=a:99999,b:1"), FREE, &["99999"]);
    cluster.refuses(&with(&good, "--member", &cluster.member(2)), FREE, &["2", "member"]);
}

#[test]
fn nonsense_in_the_configuration() {
    let cluster = Cluster::prepare();
    let file = cluster.path("coracle.toml");
    let arguments = words(&format!("serve --config {}", file.display()));
    cluster.refuses(&arguments, FREE, &["coracle.toml"]);
    for (text, fragments) in [
        ("id = 1\nbogus_key = 2\n", &["bogus_key", "coracle.toml"]),
        ("id = \"one\"\n", &["id", "coracle.toml"]),
        ("id = \n", &["coracle.toml", "1"]),
    ] {
        fs::write(&file, text).unwrap();
        cluster.refuses(&arguments, FREE, fragments);
    }
}

#[test]
fn a_port_in_use() {
    let mut cluster = running_alone();
    cluster.kill(1);
    for address in [cluster.address(1), cluster.peer_address(1), cluster.admin_address(1)] {
        let bind = || TcpListener::bind(address).map_err(|error| error.to_string());
        let squatter = wait::until("the port of the killed node", SOON, bind);
        let port = address.port().to_string();
        let flags: &[&str] = if address == cluster.admin_address(1) {
            &[&port, "in use", "--admin", "--no-admin"]
        } else {
            &[&port, "in use"]
        };
        cluster.refuses(&cluster.arguments(1), FREE, flags);
        drop(squatter);
    }
    let mut ours = cluster.arguments(1);
    ours.extend(["--admin".to_owned(), cluster.peer_address(1).to_string()]);
    cluster.refuses(&ours, FREE, &["administration", "its peers"]);
    still_serves(cluster);
}

#[test]
fn a_data_directory_in_use() {
    let cluster = running_alone();
    let directory = cluster.data_dir(1);
    cluster.refuses(&cluster.arguments(1), FREE, &[directory.to_str().unwrap(), "in use"]);
    still_serves(cluster);
}

#[test]
fn a_second_node_with_the_same_id() {
    let cluster = running_alone();
    let impostor = cluster.path("impostor");
    let arguments = with(&cluster.arguments(1), "--data-dir", impostor.to_str().unwrap());
    cluster.refuses(&arguments, FREE, &["in use"]);
    still_serves(cluster);
}

#[test]
fn a_second_node_with_the_same_id_elsewhere() {
    let cluster = running();
    let ports = Ports::reserve();
    let elsewhere = format!("1=127.0.0.1:{},127.0.0.1:{}", ports.client(1), ports.peer(1));
    let impostor = cluster.path("impostor");
    let arguments = with(&cluster.arguments(1), "--data-dir", impostor.to_str().unwrap());
    let arguments = with(&arguments, "--member", &elsewhere);
    says(&cluster, &arguments, &["refused", "node id 1 is in use by another running process"]);
    still_serves(cluster);
}

#[test]
fn a_data_directory_of_another_node() {
    let mut cluster = running_alone();
    cluster.kill(1);
    let directory = cluster.data_dir(1);
    let directory = directory.to_str().unwrap();
    let arguments = with(&cluster.arguments(2), "--data-dir", directory);
    let arguments = with(&arguments, "--member", &cluster.member(2));
    cluster.refuses(&arguments, FREE, &[directory, "belongs to node 1, not 2"]);
    still_serves(cluster);
}

#[test]
fn a_data_directory_made_with_other_settings() {
    let mut cluster = running_alone();
    cluster.kill(1);
    let directory = cluster.data_dir(1);
    let directory = directory.to_str().unwrap();
    let ours = cluster.arguments(1);
    let elsewhere = [ours.clone(), words("--cluster-id other")].concat();
    cluster.refuses(&elsewhere, FREE, &[directory, "cluster coracle, not other"]);
    cluster.refuses(&with(&ours, "--shards", "16"), FREE, &[directory, "shard count", "not 16"]);
    still_serves(cluster);
}

/// Edits the identity file of a node's data directory and returns its previous contents.
fn edit_identity(cluster: &Cluster, id: u64, edit: impl FnOnce(&str) -> String) -> String {
    let file = cluster.data_dir(id).join("coracle.toml");
    let before = fs::read_to_string(&file).unwrap();
    let after = edit(&before);
    assert_ne!(before, after);
    fs::write(&file, after).unwrap();
    before
}

#[test]
fn a_data_directory_of_a_newer_format() {
    let mut cluster = running_alone();
    wait::until("the current format", SOON, || {
        let text = fs::read_to_string(cluster.data_dir(1).join("coracle.toml")).unwrap();
        if text.contains("format = 5\n") { Ok(()) } else { Err(text) }
    });
    cluster.kill(1);
    // Remove the checksum line, as the instructions for manual edits require.
    let plain = |text: &str| text.split_once('\n').unwrap().1.to_owned();
    let newer = |text: &str| plain(text).replace("format = 5\n", "format = 999\nnew_key = 1\n");
    let before = edit_identity(&cluster, 1, newer);
    let directory = cluster.data_dir(1);
    let fragments = [directory.to_str().unwrap(), "format 999", "newer"];
    cluster.refuses(&cluster.arguments(1), FREE, &fragments);
    edit_identity(&cluster, 1, |_| before);
    still_serves(cluster);
}

#[test]
fn a_data_directory_that_does_not_say_whose_it_is() {
    let mut cluster = running();
    cluster.kill(1);
    let directory = cluster.data_dir(1);
    let names = ["coracle", "cluster", "members"];
    let files = names.iter().flat_map(|name| [format!("{name}.toml"), format!("{name}.copy")]);
    let files: Vec<_> = files.map(|name| directory.join(name)).collect();
    let before: Vec<_> = files.iter().map(|file| fs::read(file).unwrap()).collect();
    for file in &files {
        fs::write(file, "format = ").unwrap();
    }
    let directory = directory.to_str().unwrap();
    cluster.refuses(&cluster.arguments(1), FREE, &[directory, "damaged", "backup"]);

    files[..2].iter().for_each(|file| fs::remove_file(file).unwrap());
    cluster.refuses(&cluster.arguments(1), FREE, &[directory, "not empty"]);
    files.iter().zip(before).for_each(|(file, before)| fs::write(file, before).unwrap());
    still_serves(cluster);
}

/// Starts `coracle` with `arguments` and waits until its output contains all `fragments`.
#[track_caller]
fn says(cluster: &Cluster, arguments: &[String], fragments: &[&str]) {
    let process = cluster.spawn("outsider", arguments, FREE);
    wait::until(&format!("the outsider to say {fragments:?}"), SOON, || {
        let output = process.output();
        let said = fragments.iter().all(|fragment| output.contains(fragment));
        if said { Ok(()) } else { Err(output) }
    });
    assert!(!process.output().contains("panicked"), "{}", process.output());
}

#[test]
fn peers_that_do_not_belong_here() {
    let mut cluster = running();
    cluster.kill(3);
    let fresh = |name: &str| {
        let directory = cluster.path(name);
        with(&cluster.arguments(3), "--data-dir", directory.to_str().unwrap())
    };
    let other_cluster = [fresh("other-cluster"), words("--cluster-id other")].concat();
    says(&cluster, &other_cluster, &["refused", "this is cluster 'coracle', not 'other'"]);
    let other_shards = with(&fresh("other-shards"), "--shards", "16");
    says(&cluster, &other_shards, &["refused", "this cluster has 8 shards, not 16"]);
    still_serves(cluster);
}

/// The node has one member's address, but no operator has added it to the cluster.
#[test]
fn a_node_that_nobody_has_added() {
    let cluster = running();
    let directory = cluster.path("stranger");
    let ports = Ports::reserve();
    let (client, peer) = (ports.client(1), ports.peer(1));
    let own = format!("9=127.0.0.1:{client},127.0.0.1:{peer}");
    let arguments = words(&format!(
        "serve --id 9 --data-dir {} --shards 8 --segment-mib 16 --client 127.0.0.1:{client} \
         --peer 127.0.0.1:{peer} --join {}",
        directory.display(),
        cluster.peer_address(2),
    ));
    let command = format!("node 9 is not a member yet: run coraclectl add {own}");
    says(&cluster, &arguments, &["refused", &command]);
    cluster.refuses(&with(&arguments, "--join", "nowhere"), FREE, &["nowhere", "HOST:PORT"]);
    cluster.refuses(&with(&arguments, "--peer", "1"), FREE, &["--peer", "HOST:PORT"]);
    let voter = [arguments.clone(), words("--voter 9")].concat();
    cluster.refuses(&voter, FREE, &["--voter", "--join"]);
    let elsewhere = cluster.path("other-number");
    let shards = with(&arguments, "--shards", "16");
    let shards = with(&shards, "--data-dir", elsewhere.to_str().unwrap());
    says(&cluster, &shards, &["this cluster has 8 shards, not 16", "empty data directory"]);
    still_serves(cluster);
}

#[test]
fn a_data_directory_that_is_a_file() {
    let cluster = Cluster::prepare();
    let file = cluster.data_dir(1);
    fs::write(&file, "").unwrap();
    cluster.refuses(&cluster.arguments(1), FREE, &[file.to_str().unwrap(), "directory"]);
}

#[test]
fn a_data_directory_that_may_not_be_written() {
    let cluster = Cluster::prepare();
    let directory = cluster.data_dir(1);
    fs::create_dir(&directory).unwrap();
    let mut permissions = fs::metadata(&directory).unwrap().permissions();
    std::os::unix::fs::PermissionsExt::set_mode(&mut permissions, 0o555);
    fs::set_permissions(&directory, permissions).unwrap();
    let fragments = [directory.to_str().unwrap(), "permission denied"];
    cluster.refuses(&cluster.arguments(1), Confinement::unprivileged(), &fragments);
}

/// Checks that node 1 logs once why it does without io_uring.
#[track_caller]
fn explains_its_threads(cluster: &Cluster, why: &[&str]) {
    cluster.wait_for_output(1, "threads do the disk's I/O");
    let log = cluster.node(1).output();
    assert_eq!(log.matches("threads do the disk's I/O").count(), 1, "{log}");
    assert!(why.iter().all(|words| log.contains(words)), "{log}");
}

/// Only some kernels count rings as locked memory.
#[test]
fn without_locked_memory_a_node_has_rings_or_says_why_not() {
    let confinement = Confinement { locked_memory_bytes: Some(0), ..Confinement::unprivileged() };
    let mut cluster = Cluster::prepare_alone();
    cluster.start_node_in(1, confinement);
    cluster.wait_ready();
    let files = fs::read_dir(format!("/proc/{}/fd", cluster.node(1).id())).unwrap();
    let mut targets = files.flatten().flat_map(|file| file.path().read_link());
    if !targets.any(|target| target.to_string_lossy().contains("io_uring")) {
        explains_its_threads(&cluster, &["locked memory", "ulimit -l"]);
    }
}

#[test]
fn eight_mebibytes_of_locked_memory_are_enough() {
    let mut cluster = Cluster::prepare();
    let confinement =
        Confinement { locked_memory_bytes: Some(8 << 20), ..Confinement::unprivileged() };
    for id in 1..=3 {
        cluster.start_node_in(id, confinement);
    }
    cluster.wait_ready();
}

#[test]
fn io_uring_denied_by_a_filter() {
    let confinement = Confinement { deny_io_uring: true, ..FREE };
    let mut cluster = Cluster::prepare();
    (1..=3).for_each(|id| cluster.start_node_in(id, confinement));
    cluster.wait_ready();
    cluster.client().store("kept", "yes");
    cluster.kill(2);
    cluster.client().store("other", "too");
    cluster.start_node_in(2, confinement);
    cluster.wait_ready();
    assert_eq!(cluster.client().get("kept", SOON).unwrap(), Reply::Bulk(b"yes".into()));
    explains_its_threads(&cluster, &["io_uring is denied", "seccomp"]);
}

#[test]
fn more_cores_than_can_be() {
    let cluster = Cluster::prepare();
    let arguments = with(&cluster.arguments(1), "--cores", "4096");
    cluster.refuses(&arguments, FREE, &["cores", "4096"]);
    let arguments = with(&cluster.arguments(1), "--cores", "9");
    cluster.refuses(&arguments, FREE, &["8 shards", "9 cores"]);
}
