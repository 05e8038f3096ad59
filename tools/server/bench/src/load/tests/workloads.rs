//! Tests that the servers receive the workload that was asked for.

use std::collections::BTreeSet;

use super::*;

#[test]
fn the_preload_writes_every_key_with_the_sizes_of_the_file_and_is_not_measured() {
    let (data, file) = (Data::default(), tempfile::NamedTempFile::new().unwrap());
    let server = Fake::over(&data, |_, _| Act::Serve);
    let text = "preload = true\nkeys = 9\nread_percent = 100\nvalue_bytes = '50:3,700'\n";
    std::fs::write(&file, text).unwrap();
    let options = format!(
        "--workload {} --keys 301 --clients 3 --threads 2 --requests 50 --check",
        file.path().display()
    );
    let (result, json) = command(&[server.address], &options);
    result.unwrap();
    assert_eq!((&json["ok"], &json["misses"]), (&50.into(), &0.into()));
    assert_eq!((server.keys(), &json["read_back"]["keys"]), (301, &301.into()));
    let sizes = BTreeSet::from_iter(data.lock().unwrap().values().map(Vec::len));
    assert_eq!(sizes, BTreeSet::from([50, 700]));
}

#[test]
fn a_preload_that_fails_ends_the_run() {
    let server = scripted(vec![(3, Act::Say("-OOM no\r\n".into()))]);
    let (result, _) = command(&[server.address], "--preload --keys 9 --clients 1 --requests 5");
    assert!(matches!(cause(result), LoadError::Preload(text) if text == "OOM no (1)"));
    assert_eq!(server.commands(), 9);
}

#[test]
fn ycsb_workloads_send_their_requests() {
    for (letter, expected) in [("a", 200), ("b", 380), ("c", 400), ("d", 380), ("f", 200)] {
        let server = Fake::store();
        let options = format!("--ycsb {letter} --keys 50 --clients 4 --pipeline 2 --requests 400");
        let (result, json) = command(&[server.address], &options);
        result.unwrap();
        let reads = json["reads"].as_u64().unwrap();
        assert!(reads.abs_diff(expected) <= (400 - expected).min(40) * 3 / 4, "{letter}: {reads}");
        assert_eq!((&json["ok"], &json["misses"]), (&400.into(), &0.into()), "{letter}");
        let others = |of| if letter == of { 400 - reads } else { 0 };
        assert_eq!(server.keys() as u64, 50 + others("d"), "{letter}");
        assert_eq!(server.commands(), 450 + others("f"), "{letter}");
    }
}

#[test]
fn contradicting_options_are_refused() {
    let server = Fake::store();
    for (options, advice) in [
        ("--ycsb d --read-percent 99", "exceed 100 %"),
        ("--sweep --rate 5", "cannot be combined"),
        ("--check --value-bytes 100,39", "--value-bytes 40 or more"),
    ] {
        let error = run(&arguments(&[server.address], options)).unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
}
