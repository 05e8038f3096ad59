//! Tests that the figures and the verdict of a run account for every request.

use super::*;

#[test]
fn a_request_that_times_out_is_in_the_latencies() {
    let server = scripted(vec![(1, Act::Stall)]);
    let outcome = measure(&[server.address], "--clients 1 --requests 3 --timeout-ms 200");
    assert_eq!(outcome.service.count, 3);
    assert!(outcome.service.max_us >= 200_000.0, "{outcome:?}");
}

#[test]
fn a_frozen_server_fails_the_run_and_every_due_request_is_counted() {
    let server = Fake::start(|number, _| if number == 1 { Act::Serve } else { Act::Stall });
    let options = "--clients 2 --pipeline 5 --rate 200 --seconds 0.5 --timeout-ms 200";
    let (setup, mut outcome) = execute_args(&arguments(&[server.address], options));
    let failed: u64 = outcome.results.errors.values().sum();
    assert_eq!(
        outcome.results.ok + outcome.results.late + failed + outcome.unsent,
        100,
        "{outcome:?}"
    );
    assert_eq!(outcome.results.latency.count, 100);
    outcome.findings.examine(&setup, &outcome.results);
    assert!(outcome.findings.outage.is_some() && outcome.verdict().is_err(), "{outcome:?}");
}

#[test]
fn one_dead_leader_fails_the_run() {
    let alive = Fake::store();
    let dying = Fake::start(|number, _| if number < 10 { Act::Serve } else { Act::Drop });
    for server in [&alive, &dying] {
        server.set_slots(&[(0, 8191, alive.address), (8192, 16383, dying.address)]);
    }
    let (result, _) = command(&[alive.address], "--clients 1 --keys 100 --requests 30");
    assert!(matches!(cause(result), LoadError::Outage(_)));
}

#[test]
fn a_run_that_recovers_succeeds() {
    let server = scripted((5..10).map(|number| (number, Act::Drop)).collect());
    let (result, json) = command(&[server.address], "--clients 1 --keys 9 --requests 20 --check");
    result.unwrap();
    assert_eq!((&json["ok"], &json["unknown_writes"]), (&15.into(), &5.into()));
}

#[test]
fn writes_that_keep_failing_fail_the_run_although_reads_succeed() {
    let server = Fake::start(|number, words| {
        std::thread::sleep(Duration::from_millis(if number == 15 { 1100 } else { 0 }));
        let is_full = number > 10 && words[0] == b"SET";
        if is_full { Act::Say("-NOSPACE\r\n".into()) } else { Act::Serve }
    });
    let (result, _) = command(&[server.address], "--clients 1 --requests 30 --read-percent 50");
    let error = result.unwrap_err().to_string();
    assert!(error.contains("writes kept failing: NOSPACE"), "{error}");
}

#[test]
fn the_timeline_of_an_open_loop_counts_from_the_due_time() {
    let server = Fake::start(|number, _| {
        std::thread::sleep(Duration::from_millis(if number == 1 { 300 } else { 0 }));
        Act::Serve
    });
    let args = arguments(&[server.address], "--clients 1 --rate 1000 --requests 600");
    let plan = Plan { interval: Duration::from_millis(100), ..args.resolve().unwrap().plan() };
    let mut seconds = execute(&args, &setup_of(&args).unwrap(), &plan).unwrap().results.progress;
    assert!(seconds[0].waiting_us >= 90_000.0, "{seconds:?}");
    seconds[0].max_us = None;
    assert!(seconds[0].line().contains("waiting for"));
    // Only one request is slow to serve, so no median would be high without the waits.
    let delayed = seconds.iter().filter(|second| second.ok > 2 && second.p50_us > Some(50_000.0));
    assert!(delayed.count() > 0, "{seconds:?}");
}

#[test]
fn the_warm_up_does_not_use_up_the_requests() {
    for options in ["--threads 2 --pipeline 3", "--rate 500"] {
        let server = Fake::store();
        let options = format!("--clients 2 --warmup 0.2 --requests 21 {options}");
        let outcome = measure(&[server.address], &options);
        assert_eq!(
            (outcome.results.ok, outcome.service.count, outcome.unsent),
            (21, 21, 0),
            "{outcome:?}"
        );
        assert!(outcome.results.seconds > 0.0);
        if outcome.asked.rate.is_some() {
            assert_eq!(server.commands(), 121);
        }
    }
}

#[test]
fn every_leader_gets_its_share_of_the_load() {
    let servers = [(); 2].map(|()| Fake::store());
    // The home slots of one, two and four clients all lie in ranges of the first server.
    let range =
        |index: u16| (index * 1024, index * 1024 + 1023, servers[index as usize % 2].address);
    servers[0].set_slots(&Vec::from_iter((0..16).map(range)));
    for options in ["--clients 1", "--clients 4 --pipeline 2", "--clients 2 --rate 100000"] {
        let before = servers[1].commands();
        measure(&[servers[0].address], &format!("--keys 1000 --requests 600 {options}"));
        assert!((220..380).contains(&(servers[1].commands() - before)), "{options}");
    }
}

#[test]
fn the_generator_is_the_bottleneck_only_if_it_is_busy() {
    let server = Fake::start(|_, _| {
        std::thread::sleep(Duration::from_millis(200));
        Act::Serve
    });
    let (_, outcome) = execute_args(&arguments(&[server.address], "--clients 1 --requests 2"));
    let generator = outcome.results.generator;
    assert!(generator.busy > 0.0 && !generator.is_bottleneck, "{outcome:?}");
}

#[test]
fn output_paths_are_checked_before_the_first_request() {
    let (server, dir) = (Fake::store(), tempfile::tempdir().unwrap());
    let options = format!("--preload --requests 1 --hdr-log {}/no/such", dir.path().display());
    let error = run(&arguments(&[server.address], &options)).unwrap_err();
    assert!(error.to_string().contains("no/such"), "{error}");
    assert_eq!(server.commands(), 0);
}

#[test]
fn a_sweep_checks_and_logs_all_its_steps() {
    let server = scripted(vec![(1, Act::Say("$5\r\nhello\r\n".into()))]);
    let log = tempfile::NamedTempFile::new().unwrap();
    let options = format!(
        "--sweep --sweep-max 200 --sweep-steps 2 --seconds 0.2 --clients 2 --keys 9 --check \
         --read-percent 100 --hdr-log {}",
        log.path().display()
    );
    let (result, json) = command(&[server.address], &options);
    assert!(matches!(cause(result), LoadError::Violations(1)));
    for (step, due) in [20, 40].into_iter().enumerate() {
        assert_eq!(json["sweep"]["steps"][step]["latency"]["count"], due, "{json}");
    }
    assert_eq!(std::fs::read_to_string(log.path()).unwrap().matches(",HISTF").count(), 2);
}

#[test]
fn a_sweep_fails_if_its_last_step_cannot_write() {
    // The first step has 20 writes, and the pipelines have room for all of them.
    let server = Fake::start(|number, words| match words[0] == b"SET" && number > 20 {
        true => Act::Say("-ERR the disk is full\r\n".into()),
        false => Act::Serve,
    });
    let options = "--single --sweep --sweep-max 200 --sweep-steps 2 --seconds 0.2 --clients 2 \
                   --pipeline 20";
    let (result, _) = command(&[server.address], options);
    assert!(matches!(cause(result), LoadError::Outage(_)));
}

#[test]
fn reads_do_not_end_the_stall_of_refused_writes() {
    let server = Fake::start(|_, command| {
        if command[0] == b"SET" { Act::Say("-ERR no\r\n".to_owned()) } else { Act::Serve }
    });
    let options = "--single --clients 1 --read-percent 50 --requests 200 --fault run@100:true";
    let stats = measure(&[server.address], options).results.stats;
    assert!(stats.reads > 0 && stats.last_stall.as_nanos() > 0);
    let writes = &stats.latencies.by_kind[0];
    let waited = writes.min() * writes.len() / 2;
    assert!(stats.last_stall.as_nanos() > waited.into(), "the stall spans all writes");
}
