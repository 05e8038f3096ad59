//! Tests of the library inside an application's process: `fork`, process-wide settings, CPU
//! affinity and sandboxes.

#![allow(unsafe_code, reason = "`fork`, and system calls that inspect the process")]

use std::io::{Read, Write};
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use coracle::bytes::{Bytes, BytesMut};
use coracle::config::Pin;
use coracle::error::{AdminError, ClientError, ProposeError, QueryError};
use coracle::{
    App, Apply, Client, Config, Consistency, Kind, LocalClusterConfig, Node, NodeId, ShardId,
    StateMachine, Store,
};
use futures_util::FutureExt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::{child, seccomp};

const SHARD: ShardId = ShardId(0);

/// While this is set, the payload `hold` blocks its core.
static HOLD: AtomicBool = AtomicBool::new(true);
static IS_HELD: AtomicBool = AtomicBool::new(false);

struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        while entry.payload[..] == *b"hold" && HOLD.load(Ordering::SeqCst) {
            IS_HELD.store(true, Ordering::SeqCst);
            thread::sleep(Duration::from_millis(1));
        }
        reply.extend_from_slice(entry.payload);
    }

    fn query(&self, _request: &Bytes, _reply: &mut BytesMut) {}
}

fn config(dir: &Path) -> Config {
    let cluster = LocalClusterConfig::on_free_ports(dir).unwrap();
    let mut config = LocalClusterConfig { nodes: 1, shards: 1, ..cluster }.nodes().remove(0);
    config.segment_mib = 16;
    config
}

fn pinned(dir: &Path, pin: Pin) -> Config {
    let mut config = config(dir);
    config.pin = pin;
    config
}

/// Starts a node with an admin port, and checks that it commits.
fn start(config: &Config, admin_port: u16) -> (Node, Client) {
    let app = App::new().fixed("echo", Kind::bytes(|_| Echo).without_sessions(), 1);
    let builder = Node::for_app(config.clone(), &app);
    let node = builder.admin(format!("127.0.0.1:{admin_port}")).start().unwrap();
    let client = node.handle().client().timeout(Duration::from_secs(60)).connect().wait().unwrap();
    assert_eq!(client.propose(SHARD, "hello").wait().unwrap().reply, "hello");
    (node, client)
}

/// Runs `body` in a forked child, which is killed if it hangs.
fn fork(body: impl FnOnce()) -> libc::pid_t {
    // SAFETY: the child runs `body` and exits without returning to the test harness.
    unsafe {
        let child = libc::fork();
        assert!(child >= 0);
        if child == 0 {
            libc::alarm(120);
            libc::_exit(catch_unwind(AssertUnwindSafe(body)).is_err().into());
        }
        child
    }
}

/// Returns the wait status of `child`.
fn wait(child: libc::pid_t) -> i32 {
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
    status
}

/// Runs `test` with a temporary directory, in a process that has never used the library.
fn isolated(test: impl FnOnce(&Path)) {
    child::alone(|| test(tempfile::tempdir().unwrap().path()));
}

/// Like [`isolated`], once with io_uring, where that is available, and once with threads.
fn with_each_io(test: impl FnOnce(&Path)) {
    child::main(|()| test(tempfile::tempdir().unwrap().path()));
    for io in ["", "threads"] {
        child::output(child::command(&()).env("CORACLE_IO", io));
    }
}

/// Returns the allowed CPUs, such as `0-3`, of the threads whose name starts with `prefix`.
fn cpus_of(prefix: &str) -> Vec<String> {
    let statuses = fs::read_dir("/proc/self/task")
        .unwrap()
        .filter_map(|task| fs::read_to_string(task.unwrap().path().join("status")).ok());
    let cpus = |status: String| {
        Some(status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:\t"))?.to_owned())
    };
    statuses
        .filter(|status| status.starts_with(&format!("Name:\t{prefix}")))
        .flat_map(cpus)
        .collect()
}

fn has_one_cpu() -> bool {
    coracle_io::runtime::allowed_cpus().len() == 1
}

#[test]
fn warnings_reach_stderr_until_the_program_installs_a_subscriber() {
    child::main(|()| {
        let start_on_tmpfs = || {
            let dir = tempfile::tempdir_in("/dev/shm").unwrap();
            let app = App::new().fixed("echo", Kind::bytes(|_| Echo), 1);
            Node::for_app(config(dir.path()), &app).start().unwrap().stop();
        };
        start_on_tmpfs();
        tracing_subscriber::fmt().with_ansi(false).with_max_level(tracing::Level::WARN).init();
        start_on_tmpfs();
    });
    let output = child::command(&()).output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(output.status.success(), "{stdout}\n{stderr}");
    for text in [stdout, stderr] {
        assert_eq!(text.matches("nothing in it is durable").count(), 1, "{text}");
    }
}

#[test]
fn inherited_objects_fail_and_a_child_starts_its_own() {
    with_each_io(|dir| {
        let (node, client) = start(&config(&dir.join("parent")), 0);
        let handle = node.handle();
        let mut events = handle.subscribe().unwrap();
        let (mut held, mut remote) = (handle.propose(SHARD, "hold"), client.propose(SHARD, "hold"));
        let mut status = Box::pin(handle.status());
        // Wait until the entry `hold` blocks the core, which then stops answering status requests.
        while status.as_mut().now_or_never().is_some() || !IS_HELD.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(1));
            status = Box::pin(handle.status());
        }
        let mut owned = Some((node, client));

        let child = fork(|| {
            let (node, client) = owned.take().unwrap();
            let unknown = ProposeError::OutcomeUnknown { shard: SHARD };
            assert_eq!((&mut held).now_or_never(), Some(Err(unknown)));
            assert!((&mut remote).now_or_never().unwrap().unwrap_err().outcome_is_unknown());
            assert!(status.as_mut().now_or_never().is_some());
            assert!(events.next().now_or_never().unwrap().is_none());

            let refused = handle.propose(SHARD, "x").wait().unwrap_err();
            assert_eq!(refused, ProposeError::ShuttingDown);
            assert!(refused.to_string().contains("parent process"), "{refused}");
            let query = handle.query(SHARD, "", Consistency::Stale);
            assert_eq!(query.wait(), Err(QueryError::ShuttingDown));
            let removal = handle.remove_member(NodeId(2), true).now_or_never();
            assert_eq!(removal, Some(Err(AdminError::ShuttingDown)));
            assert_eq!(client.propose(SHARD, "x").wait(), Err(ClientError::Inherited));

            let (own, _) = start(&config(&dir.join("child")), 0);
            drop(client);
            node.stop();
            own.stop();
        });
        assert_eq!(wait(child), 0);

        HOLD.store(false, Ordering::SeqCst);
        assert_eq!(held.wait().unwrap().reply, "hold");
        let (node, client) = owned.unwrap();
        assert_eq!(client.propose(SHARD, "still").wait().unwrap().reply, "still");
        node.stop();
    });
}

#[test]
fn a_child_does_not_keep_a_killed_node_from_restarting() {
    with_each_io(|dir| {
        let config = config(dir);
        let admin_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let (mut release, mut releaser) = io::pipe().unwrap();
        let parent = fork(|| {
            let _running = start(&config, admin_port);
            fork(|| {
                // SAFETY: plain system calls; the parent is the process that this test has just
                // forked.
                unsafe { libc::kill(libc::getppid(), libc::SIGKILL) };
                release.read_exact(&mut [0]).unwrap();
            });
            loop {
                thread::park();
            }
        });
        assert_eq!(wait(parent), libc::SIGKILL);
        let restarted = catch_unwind(|| start(&config, admin_port).0.stop());
        releaser.write_all(&[0]).unwrap();
        restarted.unwrap();
    });
}

/// Returns true if the allocator serves large blocks with new mappings, instead of adapting to
/// reuse its heap.
#[cfg(target_env = "gnu")]
fn maps_large_blocks() -> bool {
    // SAFETY: only reads the allocator's counters.
    let mapped = || unsafe { libc::mallinfo2() }.hblks;
    let block = || std::hint::black_box(Vec::<u8>::with_capacity(2_000_000));
    drop(block());
    let before = mapped();
    let _blocks: Vec<_> = (0..64).map(|_| block()).collect();
    mapped() >= before + 16
}

#[test]
#[cfg(target_env = "gnu")]
fn process_wide_settings_change_only_on_request() {
    isolated(|dir| {
        let lowered = [(Resource::Nofile, 500), (Resource::Memlock, 32 << 10)];
        for (resource, soft) in lowered {
            setrlimit(resource, Rlimit { current: Some(soft), ..getrlimit(resource) }).unwrap();
        }
        // The locked memory limit is too low for glommio, so the core falls back to a plain thread.
        start(&config(dir), 0).0.stop();
        for (resource, soft) in lowered {
            assert_eq!(getrlimit(resource).current, Some(soft));
        }
        assert!(!maps_large_blocks());

        coracle::process::tune_process();
        for (resource, _) in lowered {
            assert_eq!(getrlimit(resource).current, getrlimit(resource).maximum);
        }
        assert!(maps_large_blocks());
    });
}

#[test]
#[ignore = "needs two CPUs"]
fn disk_threads_are_not_confined_to_the_cpu_of_their_core() {
    assert!(!has_one_cpu());
    with_each_io(|dir| {
        let config = pinned(dir, Pin::Always);
        let (node, client) = start(&config, 0);
        let core = coracle_io::runtime::allowed_cpus()[0].to_string();
        assert!(cpus_of("coracle-1-0").contains(&core));
        let helpers = || [cpus_of("iou-wrk"), cpus_of("blocking")].concat();
        assert!(!helpers().is_empty());
        // A new thread inherits the affinity of its core until it first runs. An idle kernel worker
        // exits after 5 s, but the proposals keep one busy.
        let start = Instant::now();
        while helpers().contains(&core) {
            assert!(start.elapsed() < Duration::from_secs(30), "{:?}", helpers());
            client.propose(SHARD, "").wait().unwrap();
        }
        node.stop();
    });
}

#[test]
#[ignore = "needs libseccomp"]
fn a_node_makes_only_the_system_calls_that_the_seccomp_profile_allows() {
    child::main(|()| {
        let dir = tempfile::tempdir().unwrap();
        coracle::process::tune_process();
        let (config, app) = (config(dir.path()), App::new().fixed("store", Store::new(), 1));
        for _ in 0..2 {
            let node = Node::for_app(config.clone(), &app).admin("127.0.0.1:0").start().unwrap();
            let client = node.handle().client().timeout(Duration::from_secs(60));
            let client = client.connect().wait().unwrap();
            client.shard::<Store>(0).wait().unwrap().put("key", "value").wait().unwrap();
            client.backup(dir.path().join("backups")).wait().unwrap();
            node.stop();
        }
    });
    for io in ["", "threads"] {
        let mut command = child::command(&());
        seccomp::kill_at_refused_call(command.env("CORACLE_IO", io));
        child::output(&mut command);
    }
}

#[test]
#[ignore = "needs user namespaces and iproute2"]
fn a_node_in_a_container_without_sysfs_runs_unpinned() {
    child::main(|()| {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let (node, _client) = start(&pinned(dir, Pin::Auto), 0);
        let cores = cpus_of("coracle-1-0");
        assert!(!cores.is_empty());
        assert!(has_one_cpu() || cores.iter().all(|cpus| cpus.contains([',', '-'])), "{cores:?}");
        node.stop();
        start(&pinned(&dir.join("pinned"), Pin::Always), 0).0.stop();
    });
    let (test, mut container) = (child::command(&()), Command::new("unshare"));
    container.args(["--user", "--map-root-user", "--net", "--mount", "sh", "-c"]);
    container.args([r#"ip link set lo up && mount -t tmpfs none /sys && exec "$@""#, "-"]);
    container.arg(test.get_program()).args(test.get_args());
    child::output(container.envs(test.get_envs().filter_map(|(name, value)| Some((name, value?)))));
}
