//! The commands for the backups of embedded state machines: credentials, kills and full disks.

use std::fs;
use std::path::Path;

use coracle::backup::{BackupError, Backups};
use coracle::{App, Log, Node, Start};

use super::assert_has;
use super::no_fixed_shards::connect;
use super::site::{Site, run};
use crate::support::small_disk::SmallDisk;
use crate::support::wait::{self, SOON};

fn start(site: &Site, dir: &Path, settings: &str) -> Node {
    let mut config = site.app_config(1, dir, settings);
    config.segment_mib = 64;
    site.start_app(config, &App::new().kind("log", Log::new())).unwrap()
}

fn append(node: &Node, record: &[u8]) {
    connect(node).create::<Log>("orders", "log").wait().unwrap().write(record).wait().unwrap();
}

fn last(node: &Node, name: &str) -> Vec<u8> {
    let log = connect(node).shard::<Log>(name).wait().unwrap();
    log.read_feed(Start::Last).wait().unwrap()[0].value.to_vec()
}

fn verify_all(dir: &Path) {
    for backup in Backups::new(dir).list().unwrap() {
        Backups::new(dir).number(backup.number).verify().unwrap();
    }
}

#[test]
fn both_ports_require_the_admin_token() {
    let site = Site::new(1);
    site.write("token", "secret");
    let settings = format!("insecure = true\nadmin_token_file = {:?}", site.path("token"));
    let node = start(&site, &site.data_dir(1), &settings);
    append(&node, b"paid");
    for command in ["backup copy --rate-mib 10", "restore copy --shard orders --as a/../b"] {
        assert_has(site.ctl(command).unwrap_err(), "needs the admin token");
        site.ctl(&format!("{command} --token-file token")).unwrap();
    }
    assert_eq!(last(&node, "a/../b"), b"paid");
    let (client, backups) = (connect(&node), Backups::new(site.path("copy")));
    for wrong in [backups.clone(), backups.clone().token("wrong")] {
        assert!(matches!(client.backup(&wrong).wait(), Err(BackupError::Denied(_))));
        let restored = client.restore_shard(wrong, "orders", "c").wait();
        assert!(matches!(restored, Err(BackupError::Denied(_))));
    }
    client.backup(backups.token("secret")).wait().unwrap();
    assert_has(site.ctl("backups copy").unwrap(), "backup 2: 2 shards");
    assert_has(site.ctl("restore copy --check --number 1").unwrap(), "intact: backup 1: 1 shard");
}

/// Runs `command` with a fault at each occurrence of each of the system `calls`, and `check` after
/// every run. `strace` counts the calls of each thread separately.
fn at_each_step(site: &Site, command: &str, calls: &[&str], mut check: impl FnMut()) {
    let ctl = env!("CARGO_BIN_EXE_coraclectl");
    for fault in calls {
        let call = fault.split(':').next().unwrap();
        let faults = (1..).take_while(|nth| {
            let options = format!("-f -o trace -e trace={call} -e inject={fault}:when={nth}");
            let mut strace = site.command("strace", &options);
            strace.args([ctl, "--admin", &site.admin_address(1).to_string()]);
            let output = run(strace.args(command.split(' '))).unwrap_or_else(|output| output);
            assert!(!output.contains("panicked"), "{output}");
            check();
            let trace = String::from_utf8(site.read("trace")).unwrap();
            trace.contains("INJECTED") || trace.contains("SIGKILL")
        });
        assert_ne!(faults.count(), 0, "{command} never calls {call}");
    }
}

#[test]
#[ignore = "needs strace"]
fn a_command_that_fails_at_any_step_can_be_repeated() {
    const SYNCS: [&str; 2] = ["fsync:signal=KILL", "fsync:error=ENOSPC"];
    let site = Site::new(1);
    let (node, dir) = (start(&site, &site.data_dir(1), ""), site.path("copy"));
    let (client, backups) = (connect(&node), Backups::new(&dir));
    let change_and_back_up = |is_full| {
        client.backup(backups.clone().full(is_full)).wait().unwrap();
        append(&node, b"paid");
    };
    append(&node, b"paid");
    change_and_back_up(false);
    let writes = ["write:signal=KILL", "renameat2:signal=KILL"];
    at_each_step(&site, "backup copy", &[&SYNCS[..], &writes].concat(), || {
        change_and_back_up(false)
    });
    verify_all(&dir);
    at_each_step(
        &site,
        "prune copy --keep 1",
        &[SYNCS[0], SYNCS[1], "/^unlink:signal=KILL"],
        || {
            verify_all(&dir);
            backups.prune(1).unwrap();
            change_and_back_up(true);
        },
    );
    assert_eq!(fs::read_dir(dir.join("packs")).unwrap().count(), 2);

    // Each request is one call, so this covers every step of the protocol.
    let restore = "restore copy --shard orders --as again";
    at_each_step(&site, restore, &["sendto:signal=KILL"], || {
        wait::until("a healthy cluster", SOON, || site.ctl("health"));
        if let Err(error) = site.ctl(restore) {
            assert_has(error, "exists");
        }
        assert_eq!(last(&node, "again"), b"paid");
        client.delete_shard("again").wait().unwrap();
    });
    drop((client, node));

    let restore = "restore copy --into new --nodes 1";
    at_each_step(&site, restore, &SYNCS, || {
        if site.path("new").exists() {
            assert_eq!(last(&start(&site, &site.path("new/node-1"), ""), "orders"), b"paid");
            fs::remove_dir_all(site.path("new")).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_backup_and_a_restore_finish_once_a_full_disk_has_room() {
    let disk = SmallDisk::mount(128 << 20).unwrap();
    let site = Site::new(1);
    std::os::unix::fs::symlink(disk.path(), site.path("small")).unwrap();
    let node = start(&site, &site.data_dir(1), "");
    append(&node, b"paid");
    site.ctl("backup small/copy").unwrap();
    (0..4).for_each(|nth| append(&node, &vec![nth; 1_000_000]));
    for command in ["backup small/copy", "restore small/copy --into small/new --nodes 1"] {
        let filler = disk.fill_except(1 << 20);
        assert_has(site.ctl(command).unwrap_err(), "space");
        verify_all(&site.path("small/copy"));
        fs::remove_file(filler).unwrap();
        site.ctl(command).unwrap();
    }
    let filler = disk.fill();
    assert_has(site.ctl("prune small/copy --keep 1").unwrap(), "removed 1 backup");
    fs::remove_file(filler).unwrap();
    drop(node);
    assert_eq!(last(&start(&site, &site.path("small/new/node-1"), ""), "orders")[0], 3);
}
