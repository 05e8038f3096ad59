//! Taking backups and restoring them into another cluster.

use std::fs::{DirEntry, File};
use std::io::{self, Write as _};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::operations::assert_has;
use crate::operations::site::{Site, run, say, until_has, words};
use crate::support::client::{Client, Effect};
use crate::support::snapshots::damage;
use crate::support::wait::{self, SOON};

/// Number of keys per tag. Write `n` goes to key `n % RING`, so the keys always hold the last
/// `RING` numbers.
const RING: u64 = 40;
/// Value size in bytes, large enough that a shard needs several chunks.
const WIDTH: usize = 32_000;
/// Pause between two writes of one tag.
const PAUSE: Duration = Duration::from_millis(20);
/// Hash tags that map to different shards in a three-shard cluster.
const TAGS: [&str; 3] = ["a", "b", "c"];

/// Repeats a command until it is acknowledged.
pub fn ask(client: &mut Client, line: &str) -> String {
    let parts = Vec::from_iter(line.split(' ').map(str::as_bytes));
    words(&client.run(line.split(' ').nth(1).unwrap(), &parts, Effect::Read, SOON).unwrap())
}

/// Runs a program with `input` in a pipe as its standard input.
pub fn run_with_input(mut command: Command, input: &[u8]) -> Result<String, String> {
    let (reader, mut writer) = io::pipe().unwrap();
    thread::scope(|scope| {
        scope.spawn(move || writer.write_all(input));
        let result = run(command.stdin(reader));
        // Close the pipe, in case the program has not read all of it.
        drop(command);
        result
    })
}

#[test]
fn a_backup_under_load_restores_to_one_moment_per_shard() {
    let mut source = Site::with(3, "--shards 3");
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
                    thread::sleep(PAUSE);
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
    assert_has(result.unwrap(), "121 keys and 1 user");

    let target = Site::with(2, "--cores 2 --shards 4");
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
    site.start_all("--shards 2 --requirepass-file password --insecure", "");
    assert_has(site.ctl("restore copy").unwrap_err(), "--password-file");
    let refused =
        |cause| assert_has(site.ctl("restore copy --password-file password").unwrap_err(), cause);
    refused("--value-mib 2");
    assert_has(site.ctl("restore copy --check").unwrap(), "intact");
    check_provenance(&site, "empty");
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

/// Checks that `restore --check` says where the backup in `dir` comes from.
fn check_provenance(site: &Site, dir: &str) {
    let parse = |line: &str| serde_json::from_str::<Value>(&site.ctl(line).unwrap()).unwrap();
    let (check, path) = (format!("restore {dir} --check"), format!("{dir}/backup.json"));
    let mut manifest: Value = serde_json::from_slice(&site.read(&path)).unwrap();
    let checked = parse(&format!("{check} --json"));
    assert_eq!(checked["began_unix_ms"], manifest["began_unix_ms"].as_u64().unwrap());
    assert_eq!(checked["cluster"], manifest["cluster"].as_str().unwrap());
    let uuid = checked["cluster_uuid"].as_str().unwrap();
    assert_has(site.ctl("inspect node-1 --quick").unwrap(), uuid);
    assert_has(site.ctl(&check).unwrap(), uuid);

    // The manifests of the first release have no UUID.
    manifest.as_object_mut().unwrap().remove("cluster_uuid");
    manifest["cluster"] = json!("shop");
    manifest["began_unix_ms"] = json!(951_782_400_000_u64);
    site.write(&path, manifest.to_string());
    assert_has(
        site.ctl(&check).unwrap(),
        "taken at 2000-02-29 00:00:00 UTC from cluster \"shop\"\n",
    );
}

#[test]
fn a_dash_stands_for_standard_input_or_output() {
    let site = Site::with(1, "--shards 2");
    ask(&mut site.client(), "SET a 1");
    let exported = site.ctl_command("export - --json").output().unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&exported.stderr).unwrap()["keys"], 1);
    site.ctl("export dump.rdb").unwrap();
    let dump = exported.stdout;
    assert_eq!(dump, site.read("dump.rdb"));

    assert_eq!(say(&mut site.connect(1), "FLUSHALL"), "OK");
    let piped = |bytes| run_with_input(site.ctl_command("import -"), bytes);
    assert_has(
        piped(&dump[..dump.len() - 1]).unwrap_err(),
        "standard input: the file is truncated",
    );
    assert_has(piped(&dump).unwrap(), "imported 1 key");
    assert_eq!(ask(&mut site.client(), "GET a"), "1");
    let file = File::open(site.path("dump.rdb")).unwrap();
    assert_has(run(site.ctl_command("import - --merge").stdin(file)).unwrap(), "imported 1 key");
    assert_has(site.ctl("import - -").unwrap_err(), "only once");

    let closed = site.ctl_command("export -").stdout(closed_pipe()).output().unwrap();
    assert_eq!((closed.status.code(), closed.stderr), (Some(1), Vec::new()));
    let terminal = || File::options().read(true).write(true).open("/dev/ptmx").unwrap();
    assert_has(run(site.ctl_command("export -").stdout(terminal())).unwrap_err(), "terminal");
    assert_has(
        run(site.ctl_command("import - --merge").stdin(terminal())).unwrap_err(),
        "terminal",
    );

    let traced = site.ctl_command("trace -").output().unwrap();
    assert!(serde_json::from_slice::<Value>(&traced.stdout).unwrap()["traceEvents"].is_array());
    assert_has(String::from_utf8_lossy(&traced.stderr), "to standard output");
}

/// Returns a pipe that has no reader, also not in a child that another test is about to start.
fn closed_pipe() -> io::PipeWriter {
    let (_, mut writer) = io::pipe().unwrap();
    wait::until("a closed pipe", SOON, || writer.write(b"x").err().ok_or_else(String::new));
    writer
}

#[test]
fn a_backup_replaces_a_damaged_snapshot() {
    let site = Site::with(1, "--shards 1");
    ask(&mut site.client(), "SET a 1");
    site.ctl("backup whole").unwrap();
    let damage = |kind: &str, position| {
        let files = std::fs::read_dir(site.path("node-1/core-000")).unwrap();
        let mut files = files.map(|file| file.unwrap().path());
        damage(
            &files.find(|file| file.extension().is_some_and(|it| it == kind)).unwrap(),
            position,
        );
    };
    for (kind, position) in [("chunks", 3), ("manifest", 30)] {
        damage(kind, position);
        assert_has(site.ctl(&format!("backup {kind}")).unwrap(), "1 key");
        assert_has(site.ctl(&format!("restore {kind} --check")).unwrap(), "intact");
    }
    site.wait_for_output(1, "is damaged and will be replaced");

    // Keys that have gone to standard output cannot be replaced.
    (0..3).for_each(|key| drop(ask(&mut site.client(), &format!("SETRANGE {key} 999999 x"))));
    site.ctl("backup large").unwrap();
    wait::until("the old snapshot to be removed", SOON, || {
        let files = std::fs::read_dir(site.path("node-1/core-000")).unwrap();
        let is_chunks = |file: &DirEntry| file.path().extension().is_some_and(|it| it == "chunks");
        let count = files.flatten().filter(is_chunks).count();
        (count == 1).then_some(()).ok_or(format!("{count} snapshots"))
    });
    damage("chunks", 2_900_000);
    let cut = run(site.ctl_command("export -").stdout(Stdio::null()));
    assert_has(cut.unwrap_err(), "the output is incomplete");
}

#[test]
fn a_backup_without_a_quorum_fails_and_leaves_nothing() {
    let mut site = Site::with(2, "--shards 1");
    site.kill(2);
    assert_has(site.ctl("backup copy --timeout-s 3").unwrap_err(), "shard 0 could not be copied");
    assert_eq!(std::fs::read_dir(site.path("copy")).unwrap().count(), 0);
}
