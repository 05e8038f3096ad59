//! Taking backups and restoring them into another cluster.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;

use crate::assert_has;
use crate::site::{Site, say, until_has, words};
use crate::support::client::{Client, Effect};
use crate::support::snapshots::damage;
use crate::support::wait::{self, SOON};

/// Number of keys per tag. Write `n` goes to key `n % RING`, so the keys always hold the last
/// `RING` numbers.
const RING: u64 = 300;
/// Value size in bytes, large enough that a shard needs several chunks.
const WIDTH: usize = 8000;
/// Hash tags that map to different shards in a three-shard cluster.
const TAGS: [&str; 3] = ["a", "b", "c"];

/// Repeats a command until it is acknowledged.
pub fn ask(client: &mut Client, line: &str) -> String {
    let parts = Vec::from_iter(line.split(' ').map(str::as_bytes));
    words(&client.run(line.split(' ').nth(1).unwrap(), &parts, Effect::Read, SOON).unwrap())
}

#[test]
fn a_backup_under_load_restores_to_one_moment_per_shard() {
    let (_alone, mut source) = (wait::alone(), Site::with(3, "--shards 3"));
    until_has("OK", || say(&mut source.connect(1), "ACL SETUSER ann on >pw ~a* +get"));
    ask(&mut source.client(), "SET expiring 1 PXAT 4000000000000");
    ask(&mut source.client(), "SESSION OPEN a");
    source.ctl("transfer 2 --to 3").unwrap();
    let (acknowledged, stop) = (TAGS.map(|_| AtomicU64::new(0)), AtomicBool::new(false));
    let (before, result) = thread::scope(|scope| {
        let writers = Vec::from_iter(TAGS.iter().zip(&acknowledged).map(|(tag, acknowledged)| {
            let (mut client, stop) = (source.client(), &stop);
            scope.spawn(move || {
                for number in (1..).take_while(|_| !stop.load(SeqCst)) {
                    assert_eq!(
                        ask(
                            &mut client,
                            &format!("SET {{{tag}}}{} {number:0WIDTH$}", number % RING)
                        ),
                        "OK"
                    );
                    acknowledged.store(number, SeqCst);
                }
            })
        }));
        let counts = || acknowledged.each_ref().map(|count| count.load(SeqCst));
        let is_filled = || {
            counts().iter().all(|count| *count > RING)
                || writers.iter().any(|writer| writer.is_finished())
        };
        wait::until("all keys", SOON * 20, || is_filled().then_some(()).ok_or_else(String::new));
        source.kill(3);
        let taken = (counts(), source.ctl("backup nightly/1"));
        stop.store(true, SeqCst);
        taken
    });
    assert_has(result.unwrap(), "901 keys and 1 user");

    let target = Site::with(2, "--cores 2 --shards 7");
    target.ctl(&format!("restore {}", source.path("nightly/1").display())).unwrap();
    let mut client = target.client();
    for (tag, before) in TAGS.iter().zip(before) {
        let mut numbers =
            Vec::from_iter((0..RING).map(|key| {
                ask(&mut client, &format!("GET {{{tag}}}{key}")).parse::<u64>().unwrap()
            }));
        numbers.sort_unstable();
        assert_eq!(
            numbers,
            Vec::from_iter(numbers[0]..numbers[0] + RING),
            "not one moment of {tag}"
        );
        assert!(numbers[0] + RING > before, "a write of {tag} from before the backup is missing");
    }
    assert_eq!(ask(&mut client, "PEXPIRETIME expiring"), "4000000000000");
    assert_has(say(&mut target.log_in(2, "ann pw"), "GET b"), "NOPERM");
}

#[test]
fn a_restore_that_cannot_be_right_writes_nothing() {
    let mut site = Site::with(1, "--value-mib 2 --shards 2");
    assert_has(site.ctl("backup empty").unwrap(), "0 keys");
    ask(&mut site.client(), "SET b small");
    ask(&mut site.client(), "SETRANGE a 1500000 x");
    site.ctl("backup copy").unwrap();
    assert_has(site.ctl("backup copy").unwrap_err(), "already exists");
    assert_has(site.ctl("restore copy").unwrap_err(), "--merge");
    assert_has(site.ctl("restore copy --merge").unwrap(), "restored 2 keys");
    assert_eq!(say(&mut site.connect(1), "FLUSHALL"), "OK");

    site.write("password", "pw");
    site.start_all("--shards 2 --requirepass-file password", "");
    assert_has(site.ctl("restore copy").unwrap_err(), "--password-file");
    let refused =
        |cause| assert_has(site.ctl("restore copy --password-file password").unwrap_err(), cause);
    refused("--value-mib 2");
    assert_has(site.ctl("restore copy --check").unwrap(), "intact");
    let mut keys = site.read("copy/keys.rdb");
    keys[1000] ^= 1;
    for (bytes, cause) in [
        (&keys[..], "checksum"),
        (&keys[..999], "truncated"),
        (&site.read("empty/keys.rdb"), "not the file"),
    ] {
        site.write("copy/keys.rdb", bytes);
        refused(cause);
    }
    std::fs::remove_file(site.path("copy/backup.json")).unwrap();
    refused("not a finished backup");
    assert_eq!(say(&mut site.log_in(1, "pw"), "DBSIZE"), "0");
}

#[test]
fn a_backup_replaces_a_damaged_snapshot() {
    let site = Site::with(1, "--shards 1");
    ask(&mut site.client(), "SET a 1");
    site.ctl("backup whole").unwrap();
    for (kind, position) in [("chunks", 3), ("manifest", 30)] {
        let files = std::fs::read_dir(site.path("node-1/core-000")).unwrap();
        let mut files = files.map(|file| file.unwrap().path());
        damage(
            &files.find(|file| file.extension().is_some_and(|it| it == kind)).unwrap(),
            position,
        );
        assert_has(site.ctl(&format!("backup {kind}")).unwrap(), "1 key");
        assert_has(site.ctl(&format!("restore {kind} --check")).unwrap(), "intact");
    }
    site.wait_for_output(1, "is damaged and will be replaced");
}

#[test]
fn a_backup_without_a_quorum_fails_and_leaves_nothing() {
    let mut site = Site::with(2, "--shards 1");
    site.kill(2);
    assert_has(site.ctl("backup copy --timeout-s 1").unwrap_err(), "shard 0 could not be copied");
    assert_eq!(std::fs::read_dir(site.path("copy")).unwrap().count(), 0);
}
