//! Tests redis-py while nodes are killed and restarted.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use crate::support::Connection;
use crate::support::cluster::{Cluster, NODES};
use crate::support::wait::{self, SOON};

/// A script that runs a workload with default settings and answers each input line. It answers
/// `go on` once every kind of operation has succeeded from start to finish since that line, and
/// `end` after stopping and verifying the acknowledged writes.
///
/// Lost connections, `CLUSTERDOWN` and `LOADING` are not failures, because clients of a Redis
/// Cluster also see them when masters restart. Any other error is a failure, as is a key that
/// `SCAN` omits without an error.
const REDIS_PY: &str = r"
import sys, threading, time, traceback
from redis.cluster import RedisCluster, ClusterNode
from redis.exceptions import BusyLoadingError, ClusterDownError, ConnectionError, TimeoutError
ports = [int(port) for port in sys.argv[1:]]
r = RedisCluster(startup_nodes=[ClusterNode('127.0.0.1', port) for port in ports])
as_redis = (BusyLoadingError, ClusterDownError, ConnectionError, TimeoutError)
always = {f'always{n}'.encode() for n in range(300)}
acknowledged, failures, rounds = {}, [], {}
ending = threading.Event()

def add(key):
    acknowledged[key] = acknowledged.get(key, 0) + 1

def count(turn):
    key = f'count{turn % 16}'
    r.incr(key)
    add(key)

def transact(turn):
    tag = '{t%d}' % (turn % 8)
    with r.pipeline(transaction=True) as p:
        replies = p.set(tag + 'last', turn).incr(tag + 'sum').get(tag + 'last').execute()
    add(tag + 'sum')
    assert replies[2] == b'%d' % turn, replies

def scan(turn):
    # Every node is asked more than once, and is well under way when another one is lost.
    try:
        missed = always - set(r.scan_iter(match='always*', count=30))
    except KeyError as error:
        # scan_iter looks a node up by name after its first reply. If another thread has meanwhile
        # found that node lost, redis-py reports the loss in this way.
        if error.args[0] not in [f'127.0.0.1:{port}' for port in ports]:
            raise
        raise ConnectionError from error
    assert not missed, f'SCAN left out {len(missed)} keys, such as {min(missed)}'

def work(kind):
    turn = 0
    while not ending.is_set():
        turn += 1
        begun = time.monotonic()
        try:
            kind(turn)
            rounds[kind] = begun
        except as_redis:
            pass
        except Exception:
            failures.append(f'{kind.__name__}: {traceback.format_exc(limit=-1)}')
        ending.wait(0.05)  # The machine has other tests to run.

def until(what, condition):
    end = time.monotonic() + 60
    while not condition():
        if time.monotonic() > end:
            sys.exit(f'waited too long for: {what}; failures: {failures[:5]}')
        time.sleep(0.01)

def again(call):
    replies = []
    def answered():
        try:
            replies.append(call())
        except as_redis:
            return False
        return True
    until('an answer at the end', answered)
    return replies[0]

with r.pipeline(transaction=False) as p:
    for key in always:
        p.set(key, 'yes')
    p.execute()
kinds = [count, transact, scan]
threads = [threading.Thread(target=work, args=[kind], daemon=True) for kind in kinds]
for thread in threads:
    thread.start()
for line in sys.stdin:
    if line.strip() == 'end':
        break
    asked = time.monotonic()
    until('work that goes on', lambda: all(rounds.get(kind, 0) > asked for kind in kinds))
    print('went on', flush=True)
ending.set()
for thread in threads:
    thread.join(60)
    assert not thread.is_alive(), 'a command hangs'
for key, times in acknowledged.items():
    # More is right: redis-py sends a command again whose reply was lost.
    value = int(again(lambda: r.get(key)) or 0)
    if value < times:
        failures.append(f'{key} is {value} after {times} acknowledged increments')
missed = always - again(lambda: set(r.scan_iter(match='always*')))
if missed:
    failures.append(f'SCAN at the end left out {len(missed)} keys')
print('; '.join(failures[:5]).replace('\n', ' ') or 'all right', flush=True)
";

/// The running script, which is killed on drop.
struct Script {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Script {
    fn start(cluster: &Cluster) -> Self {
        let ports = cluster.addresses().into_iter().map(|address| address.port().to_string());
        let mut child = Command::new("python3")
            .args(["-c", REDIS_PY])
            .args(ports)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, input, output }
    }

    /// Sends a line and returns the answer. If one of the script's own timeouts expires, it exits
    /// and the answer is empty.
    fn ask(&mut self, line: &str) -> String {
        // If the script has exited, the empty answer reports that.
        let _ = writeln!(self.input, "{line}");
        let mut answer = String::new();
        self.output.read_line(&mut answer).unwrap();
        answer.trim().to_owned()
    }

    #[track_caller]
    fn goes_on(&mut self, when: &str) {
        assert_eq!(self.ask("go on"), "went on", "{when}: see what the script printed");
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Restarts node `id` and waits until it reports a healthy cluster, as an operator would before
/// restarting the next node.
#[track_caller]
fn start_again(cluster: &mut Cluster, id: u64) {
    cluster.start_node(id);
    wait::until(&format!("node {id} to serve again"), SOON, || {
        cluster.assert_running();
        let asked = Connection::open(cluster.address(id), SOON)
            .and_then(|mut connection| connection.command("CLUSTER INFO"));
        let info = asked.map_err(|error| error.to_string())?;
        let serves = info.text().is_some_and(|text| text.contains("cluster_state:ok"));
        if serves { Ok(()) } else { Err(info.to_string()) }
    });
}

#[test]
#[ignore = "needs redis-py"]
fn redis_py_goes_on_while_nodes_restart() {
    let mut cluster = Cluster::start();
    let mut script = Script::start(&cluster);
    script.goes_on("before anything happens");

    cluster.kill(2);
    script.goes_on("without node 2, which was killed");
    start_again(&mut cluster, 2);
    script.goes_on("with node 2 back");

    for id in 1..=NODES {
        cluster.stop(id);
        start_again(&mut cluster, id);
    }
    script.goes_on("after a rolling restart");
    assert_eq!(script.ask("end"), "all right");
}
