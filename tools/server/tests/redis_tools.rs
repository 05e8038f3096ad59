//! Tests with third-party clients: `redis-cli`, `redis-benchmark` and redis-py.
//!
//! `CORACLE_BENCHMARK_REQUESTS` (default 500) sets the number of requests of each kind that
//! `redis-benchmark` sends.

use std::process::Command;

use coracle_server::slot_of;

use crate::support::cluster::{Cluster, Dev};
use crate::support::wait::{self, SOON};

/// Settings with which a busy machine causes no election. After one, redis-benchmark would exit,
/// and redis-py might apply a command twice.
const STEADY: &str = "--election-timeout-ms 5000 --failure-detector fixed";

/// Runs a program to completion and returns its output.
#[track_caller]
fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let text =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let text = text.concat();
    assert!(output.status.success(), "{program} {arguments:?}: {}\n{text}", output.status);
    text
}

#[test]
#[ignore = "needs redis-tools"]
fn redis_cli_follows_the_cluster() {
    let dev = Dev::start(&[]);
    let port = |id| dev.address(id).port().to_string();
    let cli = |id, words: &[&str]| run("redis-cli", &[&["-c", "-p", &port(id)], words].concat());
    // redis-cli does not retry on `CLUSTERDOWN`. Wait for a leader here, and below until the other
    // nodes have learned it.
    dev.client(1).store("greeting", "early");
    let reply = cli(1, &["set", "greeting", "hello"]);
    assert_eq!(reply.trim(), "OK");
    for id in [2, 3] {
        dev.client(id).get("greeting", SOON).unwrap();
        assert_eq!(cli(id, &["get", "greeting"]).trim(), "hello", "through node {id}");
    }
    let hello = cli(1, &["-3", "hello", "3"]);
    assert!(hello.contains("proto") && hello.contains('3'), "{hello}");

    // `--cluster-search-multiple-owners` makes 32,768 round trips, so this test makes only those
    // that concern one key. Both checks can fail while leaders move.
    let (address, slot) = (dev.address(2).to_string(), slot_of(b"greeting").to_string());
    wait::until("redis-cli to pass the cluster", SOON, || {
        let check =
            Command::new("redis-cli").args(["--cluster", "check", &address]).output().unwrap();
        let text = String::from_utf8_lossy(&check.stdout);
        let masters = (1..=3).filter(|id| {
            let address = dev.address(*id).to_string();
            text.lines().any(|line| line.contains("M: ") && line.ends_with(&address))
        });
        let count = |id| cli(id, &["cluster", "countkeysinslot", &slot]);
        let counts: Vec<_> = masters.map(count).collect();
        let has_one_owner = counts.iter().filter(|count| count.trim() != "0").count() == 1;
        let passes = check.status.success() && text.contains("[OK] 2 keys in") && has_one_owner;
        if passes { Ok(()) } else { Err(format!("{counts:?}\n{text}")) }
    });
}

#[test]
#[ignore = "needs redis-tools"]
fn redis_benchmark_ends_without_an_error() {
    let cluster = Cluster::start_with(STEADY);
    let port = cluster.address(1).port().to_string();
    let requests = wait::from_env("CORACLE_BENCHMARK_REQUESTS", 500).to_string();
    let arguments = "--cluster -t set,get,incr -r 10000 -d 128 -c 50 -q".split(' ');
    let arguments: Vec<&str> = arguments.chain(["-p", &port, "-n", &requests]).collect();
    let output = run("redis-benchmark", &arguments);
    for kind in ["SET:", "GET:", "INCR:"] {
        assert!(output.contains(kind), "{output}");
    }
    assert!(!output.to_lowercase().contains("error"), "{output}");
}

/// Mixed operations, each checked against a model.
const MIXED_OPERATIONS: &str = r"
import random, sys
from redis.cluster import RedisCluster
client = RedisCluster(host='127.0.0.1', port=int(sys.argv[1]), decode_responses=True)
random.seed(1)
model = {}
for number in range(int(sys.argv[2])):
    key = 'mixed-%d' % random.randrange(50)
    kind = random.randrange(6)
    if kind == 0:
        model[key] = str(number)
        assert client.set(key, number) is True
    elif kind == 1:
        got = client.get(key)
        assert got == model.get(key), (key, got, model.get(key))
    elif kind == 2:
        counter = 'n' + key
        model[counter] = str(int(model.get(counter, '0')) + 1)
        assert client.incr(counter) == int(model[counter])
    elif kind == 3:
        assert client.delete(key) == (1 if model.pop(key, None) is not None else 0)
    elif kind == 4:
        model[key] = model.get(key, '') + 'x'
        assert client.append(key, 'x') == len(model[key])
    else:
        assert client.exists(key) == (1 if key in model else 0)
print('checked', len(model), 'keys')
";

#[test]
#[ignore = "needs redis-py"]
fn redis_py_agrees_with_a_model() {
    let cluster = Cluster::start_with(STEADY);
    let port = cluster.address(1).port().to_string();
    let operations = wait::from_env("CORACLE_BENCHMARK_REQUESTS", 500).to_string();
    let output = run("python3", &["-c", MIXED_OPERATIONS, &port, &operations]);
    assert!(output.contains("checked"), "{output}");
}
