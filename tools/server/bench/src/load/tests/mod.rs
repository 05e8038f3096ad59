//! Runs against fake servers that redirect, refuse, stall and drop.

#![allow(clippy::unwrap_used)]

mod check;
mod results;
mod workloads;

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle::{LocalCluster, LocalClusterConfig};
use coracle_bench::testing::parse;
use coracle_server::slot_of;

use super::fake::{Act, Data, Fake};
use super::*;

/// A time limit that even a slow machine does not reach; the runs end after `--requests`.
const SECONDS_MAX: &str = "120";

fn arguments(addresses: &[SocketAddr], options: &str) -> LoadArgs {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let start = ["load", "--addr", &addresses.join(",")];
    // A setup computes the slot of every key, and there are many by default.
    let keys = if options.contains("--keys") { "" } else { "--keys 1000" };
    let options = format!("{keys} {options}");
    let mut args: LoadArgs = parse(start.into_iter().chain(options.split_whitespace()));
    args.spec.pace.seconds.get_or_insert(SECONDS_MAX.parse().unwrap());
    args
}

fn setup_of(args: &LoadArgs) -> Result<Setup, LoadError> {
    prepare(args, &args.resolve()?, Access::new(&args.access).unwrap())
}

fn execute_args(args: &LoadArgs) -> (Setup, Outcome) {
    let setup = setup_of(args).unwrap();
    let outcome = execute(args, &setup, &args.resolve().unwrap().plan()).unwrap();
    (setup, outcome)
}

/// Returns the error of a run that must have failed with a [`LoadError`].
fn cause(result: Fallible) -> LoadError {
    *result.unwrap_err().downcast().unwrap()
}

/// Runs only the measurement, so that the servers receive no other commands.
fn measure(addresses: &[SocketAddr], options: &str) -> Outcome {
    execute_args(&arguments(addresses, options)).1
}

/// Runs the whole command, and returns its result and its JSON.
fn command(addresses: &[SocketAddr], options: &str) -> (Fallible, serde_json::Value) {
    (run(&arguments(addresses, options)), coracle_bench::frame::recorded())
}

/// Starts a server that serves all commands except those with the listed numbers.
fn scripted(acts: Vec<(u64, Act)>) -> Fake {
    let acts = std::collections::BTreeMap::from_iter(acts);
    Fake::start(move |number, _| acts.get(&number).cloned().unwrap_or(Act::Serve))
}

#[test]
fn a_closed_loop_does_exactly_what_is_asked() {
    let server = Fake::store();
    let options = "--single --clients 7 --pipeline 5 --requests 1001 --keys 10 --threads 2";
    let outcome = measure(&[server.address], options);
    assert_eq!(outcome.results.ok, 1001, "{outcome:?}");
    assert_eq!(server.commands(), 1001);
    assert_eq!(outcome.service.count, 1001);
    assert_eq!((outcome.results.reads, outcome.unknown_writes, outcome.unfinished), (0, 0, 0));
    assert!(outcome.results.errors.is_empty(), "{outcome:?}");
    outcome.verdict().unwrap();
}

#[test]
fn values_larger_than_any_buffer_come_back_whole() {
    let server = Fake::store();
    let options = "--single --clients 3 --pipeline 4 --requests 200 --keys 5 --read-percent 50 \
                   --value-bytes 300000 --check";
    let outcome = measure(&[server.address], options);
    assert_eq!(outcome.results.ok, 200, "{outcome:?}");
    assert!(outcome.results.reads > outcome.misses, "{outcome:?}");
    outcome.verdict().unwrap();
}

#[test]
fn check_finds_a_store_that_forgets() {
    let server = Fake::start(|_, words| match &words[0][..] {
        b"GET" => Act::Say("$-1\r\n".into()),
        _ => Act::Serve,
    });
    let options = "--single --clients 2 --requests 400 --keys 3 --read-percent 50 --check";
    let outcome = measure(&[server.address], options);
    assert!(matches!(cause(outcome.verdict()), LoadError::Violations(1..)), "{outcome:?}");
}

#[test]
fn check_finds_the_value_of_another_key() {
    let first: OnceLock<Vec<u8>> = OnceLock::new();
    let server = Fake::start(move |_, words| match &words[0][..] {
        b"GET" => match first.get() {
            Some(value) => {
                let value = String::from_utf8(value.clone()).unwrap();
                Act::Say(format!("${}\r\n{value}\r\n", value.len()))
            }
            None => Act::Serve,
        },
        _ => {
            first.get_or_init(|| words[2].clone());
            Act::Serve
        }
    });
    let options = "--single --clients 2 --requests 400 --keys 50 --read-percent 50 --check";
    let outcome = measure(&[server.address], options);
    let violations = outcome.findings.violations.as_ref().unwrap();
    assert!(violations.contains_key("not a value of this key"), "{outcome:?}");
}

/// Starts a server that replies `MOVED` for all slots that it does not own.
fn owner_of(first: u16, last: u16, other: Arc<OnceLock<SocketAddr>>) -> Fake {
    Fake::start(move |_, words| {
        let slot = slot_of(&words[1]);
        if (first..=last).contains(&slot) {
            return Act::Serve;
        }
        Act::Say(format!("-MOVED {slot} {}\r\n", other.get().unwrap()))
    })
}

#[test]
fn moved_is_followed_and_the_map_is_refreshed() {
    let (a_knows, b_knows) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
    let a = owner_of(0, 8191, Arc::clone(&a_knows));
    let b = owner_of(8192, 16383, Arc::clone(&b_knows));
    a_knows.set(b.address).unwrap();
    b_knows.set(a.address).unwrap();
    // A's slot map is stale and assigns every slot to A. B, the target of `MOVED`, has the current
    // map.
    b.set_slots(&[(0, 8191, a.address), (8192, 16383, b.address)]);
    let options = "--clients 8 --pipeline 4 --requests 20000 --keys 1000 --check --read-percent 20";
    let outcome = measure(&[a.address], options);
    assert_eq!(outcome.results.ok, 20_000, "{outcome:?}");
    assert!(outcome.results.errors.is_empty(), "{outcome:?}");
    let moved = outcome.results.retries["MOVED, followed"];
    assert!(moved > 0 && moved < 2_000, "each slot moves once, not each request: {outcome:?}");
    assert!(b.commands() > 5_000, "half of the clients belong to B: {}", b.commands());
    outcome.verdict().unwrap();
}

#[test]
fn two_servers_that_point_at_each_other_are_given_up() {
    let (a_knows, b_knows) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
    let a = owner_of(1, 0, Arc::clone(&a_knows));
    let b = owner_of(1, 0, Arc::clone(&b_knows));
    a_knows.set(b.address).unwrap();
    b_knows.set(a.address).unwrap();
    let outcome = measure(&[a.address], "--clients 1 --requests 1 --retry-ms 300");
    assert_eq!(outcome.results.ok, 0);
    let errors: Vec<_> = outcome.results.errors.iter().collect();
    assert_eq!(errors, [(&"gave up: refused or unreachable for too long".to_owned(), &1)]);
    assert!(outcome.results.retries["MOVED, followed"] < 1_000, "{outcome:?}");
    assert!(matches!(cause(outcome.verdict()), LoadError::Outage(_)));
}

#[test]
fn refused_for_now_is_tried_again() {
    let server = scripted(vec![
        (1, Act::Say("-CLUSTERDOWN Hash slot not served\r\n".into())),
        (2, Act::Say("-TRYAGAIN no leader yet\r\n".into())),
    ]);
    let outcome = measure(&[server.address], "--clients 1 --requests 10");
    assert_eq!(outcome.results.ok, 10, "{outcome:?}");
    assert_eq!(outcome.results.retries["CLUSTERDOWN, retried"], 1);
    assert_eq!(outcome.results.retries["TRYAGAIN, retried"], 1);
    assert_eq!(server.commands(), 12);
}

#[test]
fn other_errors_are_counted_by_their_text_and_not_tried_again() {
    let server = Fake::start(|number, _| match number % 2 {
        0 => Act::Say("-OOM command not allowed\r\n".into()),
        _ => Act::Serve,
    });
    let outcome = measure(&[server.address], "--single --clients 1 --requests 10");
    assert_eq!(outcome.results.ok, 5, "{outcome:?}");
    assert_eq!(outcome.results.errors["OOM command not allowed"], 5);
    assert_eq!((outcome.unknown_writes, server.commands()), (0, 10));
}

#[test]
fn a_server_that_does_not_know_itself_makes_writes_unknown() {
    let server =
        scripted(vec![(3, Act::Say("-UNKNOWN outcome unknown: leadership was lost\r\n".into()))]);
    let outcome = measure(&[server.address], "--single --clients 1 --requests 10");
    assert_eq!((outcome.results.ok, outcome.unknown_writes), (9, 1), "{outcome:?}");
    assert_eq!(outcome.results.errors["UNKNOWN outcome unknown: leadership was lost"], 1);
    assert_eq!(server.commands(), 10, "never repeated");
}

#[test]
fn a_dropped_connection_makes_writes_unknown_and_the_run_goes_on() {
    let server = scripted(vec![(50, Act::Drop)]);
    let outcome = measure(&[server.address], "--single --clients 1 --pipeline 10 --requests 200");
    // Command 50 is the last of its batch of ten; the nine before it were answered.
    assert_eq!(outcome.unknown_writes, 1, "{outcome:?}");
    assert_eq!(outcome.results.ok, 199);
    assert_eq!(outcome.results.errors.values().sum::<u64>(), 1);
    assert_eq!(outcome.unfinished, 0);
    outcome.verdict().unwrap();
}

#[test]
fn a_stalled_server_times_out_and_the_run_goes_on() {
    let server = scripted(vec![(5, Act::Stall)]);
    let options = "--single --clients 1 --requests 20 --timeout-ms 2500";
    let outcome = measure(&[server.address], options);
    assert_eq!(outcome.results.errors["write: no reply in time"], 1, "{outcome:?}");
    assert_eq!((outcome.results.ok, outcome.unknown_writes), (19, 1));
    assert!(outcome.results.longest_pause_ms >= 2500.0, "{outcome:?}");
}

#[test]
fn a_server_that_speaks_something_else_is_not_believed() {
    let server = scripted(vec![(3, Act::Say("HTTP/1.1 400 Bad Request\r\n\r\n".into()))]);
    let outcome = measure(&[server.address], "--single --clients 1 --requests 10");
    assert_eq!(outcome.results.errors["write: not RESP"], 1, "{outcome:?}");
    assert_eq!(outcome.results.ok, 9);
}

#[test]
fn when_a_server_dies_its_clients_move_to_the_one_that_takes_over() {
    let dying = Arc::new(AtomicBool::new(false));
    let a = {
        let dying = Arc::clone(&dying);
        // A is slow while B lives, so that its clients do not use up the requests.
        Arc::new(Fake::start(move |_, _| {
            if !dying.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
            Act::Serve
        }))
    };
    let b = {
        let (a, dying) = (Arc::clone(&a), Arc::clone(&dying));
        // B drops every command from the 100th on, regardless of thread scheduling.
        Fake::start(move |number, _| {
            if number < 100 {
                return Act::Serve;
            }
            a.set_slots(&[(0, 16383, a.address)]);
            dying.store(true, Ordering::SeqCst);
            Act::Drop
        })
    };
    a.set_slots(&[(0, 8191, a.address), (8192, 16383, b.address)]);
    b.set_slots(&[(0, 8191, a.address), (8192, 16383, b.address)]);
    let addresses = [a.address, b.address];
    let run = std::thread::spawn(move || {
        measure(&addresses, "--clients 4 --requests 2000 --keys 1000 --check --read-percent 10")
    });
    while !dying.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(b);
    let outcome = run.join().unwrap();
    assert_eq!(outcome.asked.servers.len(), 2);
    let failed: u64 = outcome.results.errors.values().sum();
    assert_eq!(outcome.results.ok + failed, 2_000, "{outcome:?}");
    assert!(failed > 0 && failed < 200, "only what the dying server had: {outcome:?}");
}

#[test]
fn an_open_loop_keeps_its_schedule_and_counts_the_wait_for_a_stalled_server() {
    // One command takes 200 ms. Requests that are due in the meantime must not appear fast.
    let server = Fake::start(|number, _| {
        if number == 50 {
            std::thread::sleep(Duration::from_millis(200));
        }
        Act::Serve
    });
    let options = "--single --clients 1 --rate 1000 --requests 300";
    let outcome = measure(&[server.address], options);
    assert_eq!(outcome.results.ok, 300, "{outcome:?}");
    assert!(outcome.results.seconds >= 0.299, "the schedule spans 299 intervals: {outcome:?}");
    let intended = &outcome.results.latency;
    // Only one request in 300 is slow to serve, but every request that was due during its 200 ms
    // was delayed.
    assert!(intended.max_us >= 200_000.0 && intended.p90_us > 50_000.0, "{outcome:?}");
    assert!(intended.p90_us > 10.0 * outcome.service.p50_us, "{outcome:?}");
}

#[test]
fn an_overloaded_open_loop_says_what_it_could_not_send() {
    let server = Fake::start(|_, _| {
        std::thread::sleep(Duration::from_millis(20));
        Act::Serve
    });
    let outcome = measure(&[server.address], "--single --clients 1 --rate 10000 --seconds 0.5");
    assert!(outcome.results.ok <= 26, "{outcome:?}");
    assert!(outcome.unsent >= 4_900, "{outcome:?}");
    let intended = &outcome.results.latency;
    assert!(intended.count >= 4_900 && intended.p50_us > 100_000.0, "{outcome:?}");
}

#[test]
fn nothing_to_measure_is_an_error_that_says_why() {
    let closed = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap()
    };
    let error = setup_of(&arguments(&[closed], "")).unwrap_err().to_string();
    assert!(error.contains(&closed.to_string()) && error.contains("refused"), "{error}");

    let server = Fake::store();
    server.set_slots(&[]);
    let error = setup_of(&arguments(&[server.address], "")).unwrap_err().to_string();
    assert!(error.contains("no slot"), "{error}");

    let error = setup_of(&arguments(&[server.address], "--check --value-bytes 39")).unwrap_err();
    assert!(matches!(error, LoadError::ValueTooSmall), "{error}");
}

#[test]
fn a_server_without_cluster_mode_is_told_apart() {
    use std::io::{Read, Write};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.read(&mut [0; 256]).unwrap();
        stream.write_all(b"-ERR This instance has cluster support disabled\r\n").unwrap();
    });
    let error = setup_of(&arguments(&[address], "")).unwrap_err().to_string();
    assert!(error.contains("--single") && error.contains("disabled"), "{error}");
    server.join().unwrap();
}

#[test]
fn the_table_shows_what_went_wrong() {
    let server = scripted(vec![(2, Act::Say("-OOM no\r\n".into())), (3, Act::Drop)]);
    let outcome = measure(&[server.address], "--single --clients 1 --requests 10");
    let json = serde_json::to_value(outcome).unwrap();
    assert_eq!(json["ok"], 8);
    assert_eq!(json["errors"]["OOM no"], 1);
    assert_eq!(json["unknown_writes"], 1);
}

#[test]
fn a_server_with_tls_and_a_password_is_measured() {
    // The profiler of another test would crash the process if it sampled the key exchange, whose
    // assembly code it cannot unwind.
    let dir = tempfile::tempdir().unwrap();
    let (pem, password) = (dir.path().join("node.pem"), dir.path().join("password"));
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(&pem, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    std::fs::write(&password, "secret").unwrap();
    let free = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let config = LocalClusterConfig { nodes: 1, shards: 1, ..free };
    let _cluster = LocalCluster::start_with(&config, |mut node| {
        node.segment_mib = 16;
        node.admin = coracle::admin::AdminAddress::Off;
        node.tls = Some(coracle::tls::TlsConfig::new(&pem, &pem, &pem));
        let mut server = coracle_server::ServerConfig::default();
        server.requirepass_file = Some(password.clone());
        coracle_server::builder_with(node, server)
    })
    .unwrap();
    let setup = |options: &str| {
        let line = format!(
            "load --single --addr localhost:{} --seconds {SECONDS_MAX} {options}",
            config.port
        );
        setup_of(&parse(line.split_whitespace())).map_err(|error| error.to_string())
    };
    // Retry, because the first request to a server has a short timeout.
    let attempts = |options: String| (0..100).map(move |_| setup(&options));
    let tls = format!("--tls-ca {}", pem.display());
    for (options, advice) in [(String::new(), "--tls-ca"), (tls.clone(), "--password-file")] {
        assert!(attempts(options).any(|setup| setup.unwrap_err().contains(advice)), "{advice}");
    }
    let load = "--clients 3 --pipeline 8 --keys 5 --value-bytes 100000 --read-percent 50 --check --timeout-ms 60000";
    let setup = attempts(format!("{tls} --password-file {} {load}", password.display()))
        .find_map(Result::ok)
        .unwrap();
    let plan = Plan { requests: Some(200), ..Plan::unlimited(1) };
    let outcome = execute(&parse(["load"]), &setup, &plan).unwrap();
    assert_eq!(outcome.results.ok, 200, "{outcome:?}");
    outcome.verdict().unwrap();
}
