//! Runs `--check` against servers that lose data, and against correct servers that misbehave.

use std::sync::Mutex;

use super::*;

fn is_write(words: &[Vec<u8>]) -> bool {
    words[0] == b"SET"
}

fn acknowledge() -> Act {
    Act::Say("+OK\r\n".into())
}

/// Starts a server that acknowledges every write, but keeps only the first of each key.
fn keeping_first_values() -> Fake {
    let data = Data::default();
    Fake::over(&data.clone(), move |_, words| {
        let exists = data.lock().unwrap().contains_key(&words[1]);
        if is_write(words) && exists { acknowledge() } else { Act::Serve }
    })
}

#[test]
fn dropped_writes_are_found_without_any_read_in_the_load() {
    let server = Fake::start(|_, words| if is_write(words) { acknowledge() } else { Act::Serve });
    let (result, json) = command(&[server.address], "--single --check --keys 10 --requests 300");
    assert!(matches!(cause(result), LoadError::Violations(10)));
    assert_eq!(json["violations"]["acknowledged write lost"], 10);
    assert!(json["read_back"]["examples"][0].as_str().unwrap().starts_with("load:00000000000 on"));
}

#[test]
fn one_dropped_overwrite_is_found() {
    let server = scripted(vec![(100, acknowledge())]);
    let (_, json) = command(&[server.address], "--check --clients 1 --keys 3 --requests 100");
    assert_eq!(json["violations"], serde_json::json!({"stale value": 1}));
}

#[test]
fn stale_values_of_a_contended_key_are_found_during_the_run() {
    let server = keeping_first_values();
    let options = "--check --clients 8 --threads 2 --pipeline 4 --keys 1 --requests 1000 \
                   --read-percent 30";
    let outcome = measure(&[server.address], options);
    assert!(outcome.findings.violations.unwrap().contains_key("stale value"));
}

#[test]
fn a_wrong_value_during_the_warm_up_counts() {
    let server = scripted(vec![(1, Act::Say("$5\r\nhello\r\n".into()))]);
    let options = "--check --clients 1 --read-percent 100 --rate 50 --warmup 0.1 --requests 1";
    let (result, _) = command(&[server.address], options);
    assert!(matches!(cause(result), LoadError::Violations(1)));
}

#[test]
fn a_correct_server_that_refuses_drops_and_delays_passes() {
    let (data, delayed) = (Data::default(), Mutex::new(Vec::new()));
    let server = Fake::over(&data.clone(), move |number, words| match number % 400 {
        // A write with an unknown outcome takes effect long after later writes.
        50 | 150 if is_write(words) => {
            delayed.lock().unwrap().push((words[1].clone(), words[2].clone()));
            if number % 400 == 50 { Act::Drop } else { Act::Say("-UNKNOWN\r\n".into()) }
        }
        300 => {
            data.lock().unwrap().extend(delayed.lock().unwrap().drain(..));
            Act::Serve
        }
        100 => Act::ServeAndDrop,
        _ if number % 37 == 0 => Act::Say("-TRYAGAIN later\r\n".into()),
        _ => Act::Serve,
    });
    let options = "--single --check --clients 9 --threads 3 --pipeline 3 --keys 20 --requests 4000 \
                   --read-percent 50 --rmw-percent 10 --value-bytes 40,300 --retry-ms 60000";
    let (_, json) = command(&[server.address], options);
    assert_eq!(json["violations"], serde_json::json!({}), "{json}");
    assert_eq!(
        (&json["read_back"]["keys"], &json["read_back"]["unverified"]),
        (&20.into(), &0.into())
    );
    assert!(json["unknown_writes"].as_u64() > Some(0), "{json}");
}

#[test]
fn keys_that_cannot_be_read_back_fail_the_check() {
    let refuse = || Act::Say("-NOPERM no reads\r\n".into());
    let server = Fake::start(move |_, words| if is_write(words) { Act::Serve } else { refuse() });
    let options = "--check --clients 1 --keys 2 --requests 20 --retry-ms 100";
    let error = command(&[server.address], options).0.unwrap_err().to_string();
    assert!(error.contains("2 keys could not be read back") && error.contains("NOPERM"), "{error}");
}

#[test]
fn a_replica_may_lag_and_one_that_cannot_be_read_is_named() {
    let data = Data::default();
    let leader = Fake::over(&data, |_, _| Act::Serve);
    let lagging = Fake::over(&data, |number, _| match number {
        ..=12 => Act::Say("$-1\r\n".into()),
        _ => Act::Serve,
    });
    let broken = Fake::start(|_, _| Act::Say("-NOPERM no reads\r\n".into()));
    leader.set_replicas(&[lagging.address, broken.address]);
    let (result, json) = command(&[leader.address], "--check --clients 2 --keys 5 --requests 100");
    result.unwrap();
    assert_eq!(json["read_back"]["copies_min"], 2);
    let unreadable = json["read_back"]["unreadable_replicas"].as_object().unwrap();
    assert_eq!(Vec::from_iter(unreadable.keys()), [&broken.address.to_string()]);
    assert_eq!(broken.commands(), 5, "a permanent error is not retried");
}

#[test]
fn a_replica_is_compared_after_temporary_errors() {
    let data = Data::default();
    let leader = Fake::over(&data, |_, _| Act::Serve);
    let replica = Fake::over(&data, |number, _| match number {
        1 => Act::Drop,
        3 => Act::Say("-LOADING the data\r\n".into()),
        5 | 8 => Act::Say("-TRYAGAIN later\r\n".into()),
        _ => Act::Serve,
    });
    leader.set_replicas(&[replica.address]);
    let (result, json) = command(&[leader.address], "--check --clients 2 --keys 5 --requests 100");
    result.unwrap();
    assert_eq!(json["read_back"]["copies_min"], 2, "{json}");
    assert_eq!(json["read_back"]["unreadable_replicas"], serde_json::json!({}));
    assert_eq!(replica.commands(), 5 + 4, "only the failed reads are repeated");
}

#[test]
fn a_dead_replica_is_named_and_delays_the_check_only_once() {
    let data = Data::default();
    let [leader, replica] = [(); 2].map(|()| Fake::over(&data, |_, _| Act::Serve));
    let dead = Fake::start(|_, _| Act::Drop);
    leader.set_replicas(&[replica.address, dead.address]);
    let options = "--check --clients 2 --pipeline 50 --keys 2000 --requests 2000";
    let (mut setup, mut outcome) = execute_args(&arguments(&[leader.address], options));
    setup.give_up = Duration::from_millis(100);
    outcome.findings.examine(&setup, &outcome.results);
    outcome.verdict().unwrap();
    let read_back = outcome.findings.read_back.unwrap();
    assert!(read_back.keys > 1024, "the keys must fill several pipelines: {read_back:?}");
    assert_eq!(read_back.copies_min, Some(2));
    assert_eq!(
        Vec::from_iter(read_back.unreadable_replicas.into_keys()),
        [dead.address.to_string()]
    );
    // Each attempt ends at its first command, and at most two pauses fit into the retry time.
    assert!(dead.commands() <= 3, "{} attempts", dead.commands());
}

#[test]
fn a_replica_that_never_catches_up_fails_the_check() {
    let (leader, empty) = (Fake::store(), Fake::store());
    leader.set_replicas(&[empty.address]);
    let (mut setup, mut outcome) =
        execute_args(&arguments(&[leader.address], "--check --clients 2 --keys 5 --requests 100"));
    setup.give_up = Duration::from_millis(100);
    outcome.findings.examine(&setup, &outcome.results);
    assert!(matches!(cause(outcome.verdict()), LoadError::Violations(5)), "{outcome:?}");
    let text = outcome.findings.read_back.unwrap().examples.concat();
    assert!(text.contains(&format!("on {}: replicas differ", empty.address)), "{text}");
}

#[test]
fn writes_count_as_acknowledged_only_after_waitaof() {
    // The server forgets the writes for which it reports too few copies.
    let server = Fake::start(|_, words| match &words[0][..] {
        b"WAITAOF" => Act::Say("*2\r\n:1\r\n:0\r\n".into()),
        b"SET" => acknowledge(),
        _ => Act::Serve,
    });
    let options =
        "--single --check --waitaof 1 --clients 1 --keys 1 --requests 40 --read-percent 50";
    let (result, json) = command(&[server.address], options);
    assert!(matches!(cause(result), LoadError::Outage(_)));
    assert_eq!(json["unknown_writes"].as_u64().unwrap() + json["reads"].as_u64().unwrap(), 40);
}
