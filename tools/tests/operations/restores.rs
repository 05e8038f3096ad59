//! Backups despite stopped shards, damage and limited file systems, and what a restore gives back.

use std::fs;

use coracle::backup::{BackupError, Backups, NewCluster};
use coracle::store::{KeyRange, WriteBatch};
use coracle::{Client, Node, ShardId, ShardSpec, Store};

use super::assert_has;
use super::no_fixed_shards::{self, Cell, connect};
use super::shop::{self, Command, Shop, order};
use super::site::{Site, run, until_has};

fn start_restored(site: &Site) -> (Node, Client) {
    let node = shop::try_start(site, &site.path("new/node-1"), "").unwrap();
    let client = connect(&node);
    (node, client)
}

fn restore(site: &Site, old: Node) -> (Node, Client) {
    drop(old);
    Backups::new(site.path("copy")).restore(&NewCluster::new(site.path("new"), 1)).unwrap();
    start_restored(site)
}

fn orders(client: &Client, shard: impl Into<coracle::ShardRef>) -> u64 {
    client.shard::<Shop>(shard.into()).wait().unwrap().read(&false).wait().unwrap()
}

/// Stops a shop, which has one more order by then.
fn stop(site: &Site, shop: &coracle::Shard<Shop>) {
    let message = format!("stopped {}", shop.id());
    shop.write(&order("eve", 1, "lost")).wait().unwrap();
    let _write = shop.write(&Command::Panic(message.clone()));
    until_has(&message, || site.ctl("status --json").unwrap_or_else(|output| output));
}

#[test]
fn a_stopped_shard_is_named_and_keeps_its_last_good_copy() {
    let site = Site::new(1);
    let node = shop::start_replayed(&site);
    let client = connect(&node);
    let [healthy, old] = ["healthy", "old"].map(|name| shop::open(&client, name, "disk"));
    site.ctl("backup copy").unwrap();
    healthy.write(&order("bob", 2, "jam")).wait().unwrap();
    let fixed = client.shard::<Shop>(ShardId(1)).wait().unwrap();
    [old, shop::open(&client, "new", "memory"), fixed].iter().for_each(|it| stop(&site, it));

    for (command, has_old) in [("copy", true), ("copy --full", true), ("other", false)] {
        let error = site.ctl(&format!("backup {command} --timeout-s 2")).unwrap_err();
        let old = if has_old { "is an older copy" } else { "is missing" };
        for part in
            [format!("shard 1 {old}"), format!("\"old\" {old}"), "\"new\" is missing".into()]
        {
            assert_has(&error, &part);
        }
    }
    assert_has(site.ctl("prune copy --keep 1").unwrap(), "no complete backup is left");
    // Damage elsewhere in the only backup must not hide those copies.
    fs::write(site.path("copy/00000003.backup"), "damaged").unwrap();
    site.ctl("backup copy --timeout-s 2").unwrap_err();
    site.ctl("prune copy --keep 1").unwrap();
    let missing = Backups::new(site.path("copy")).verify().unwrap().missing;
    let names = Vec::from_iter(missing.iter().map(|it| it.name.as_deref()));
    assert_eq!(names, [None, Some("old"), Some("new")]);

    site.ctl("restore copy --shard healthy --as a").unwrap();
    assert_has(site.ctl("restore copy --shard old --as b").unwrap_err(), "--incomplete");
    site.ctl("restore copy --shard old --as b --incomplete").unwrap();
    assert_eq!(["a", "b"].map(|name| orders(&client, name)), [2, 1]);

    drop((client, node));
    assert_has(site.ctl("restore other --into new --nodes 1").unwrap_err(), "--incomplete");
    assert_has(
        site.ctl("restore other --into new --nodes 1 --incomplete").unwrap(),
        "\"old\" is missing",
    );
    let (_node, client) = start_restored(&site);
    assert_eq!((orders(&client, "healthy"), client.list_shards().wait().unwrap().len()), (2, 1));
    let empty = client.shard::<Shop>(ShardId(1)).wait().unwrap();
    assert_eq!(empty.write(&order("ada", 1, "tea")).wait(), Ok(1));
}

#[test]
fn without_a_quorum_of_the_catalog_a_backup_has_the_shards_of_the_previous_one() {
    let site = Site::new(3);
    let mut nodes = Vec::from_iter((1..=3).map(|id| no_fixed_shards::start(&site, id, 1)));
    let client = connect(&nodes[0]);
    // The client places them in turn, so each node gets one.
    let create = |name| client.create::<Cell>(name, ShardSpec::new("cell").replicas(1)).wait();
    until_has("All voters are caught up", || site.ctl("health").unwrap_or_else(|output| output));
    let cells = ["a", "b", "c"].map(|name| create(name).unwrap());
    site.ctl("backup copy").unwrap();
    cells.iter().for_each(|cell| _ = cell.write(&7).wait().unwrap());
    until_has("1 2 3", || site.ctl("shards 1000000").unwrap());
    nodes.truncate(1);

    assert_has(
        site.ctl("backup copy --timeout-s 3").unwrap_err(),
        "the list of shards is an older copy",
    );
    let backup = Backups::new(site.path("copy")).verify().unwrap();
    assert_eq!((backup.number, backup.shards, backup.missing.len()), (2, 3, 3));
}

#[test]
fn a_later_backup_adds_what_has_changed_and_avoids_damage() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let (client, backups) = (connect(&node), Backups::new(site.path("copy")));
    let store = client.create::<Store>("users", "store").wait().unwrap();
    let put = |batch: WriteBatch, nth: u32| batch.put((2 * nth).to_be_bytes(), [nth as u8; 1000]);
    (0..8).for_each(|at| {
        _ = store.write((at * 500..at * 500 + 500).fold(WriteBatch::new(), put)).wait()
    });
    let back_up = |new_key: Option<u32>| {
        new_key.into_iter().for_each(|key| store.put(key.to_be_bytes(), "new").wait().unwrap());
        client.backup(&backups).wait().unwrap().added_bytes
    };
    let damage_largest_pack = |since: u32| {
        let packs = fs::read_dir(site.path("copy/packs")).unwrap().flatten();
        let packs = packs.filter(|it| it.file_name().to_str() >= Some(&format!("{since:08}")));
        let pack = packs.max_by_key(|it| it.metadata().unwrap().len()).unwrap().path();
        let mut bytes = fs::read(&pack).unwrap();
        bytes[3_500_000] ^= 1;
        fs::write(pack, bytes).unwrap();
    };
    assert!(back_up(None) > 4_000_000);
    assert!(back_up(Some(1)) < 100_000);

    damage_largest_pack(1);
    assert!(matches!(backups.verify(), Err(BackupError::Damaged { .. })));
    assert!(back_up(None) > 3_900_000);
    backups.verify().unwrap();
    // This backup finds the damage itself, after it has taken the first chunks as they were.
    damage_largest_pack(3);
    back_up(Some(7001));
    backups.prune(1).unwrap();
    let mut names = fs::read_dir(site.path("copy/packs")).unwrap().flatten().map(|it| it.path());
    assert!(names.all(|path| path.extension().unwrap() == "pack"));

    client.restore_shard(&backups, "users", "again").wait().unwrap();
    let [old, new] = ["users", "again"].map(|name| {
        client.shard::<Store>(name).wait().unwrap().scan(KeyRange::all(), 9999).wait().unwrap()
    });
    assert!(old.len() == 4002 && old == new);
}

#[test]
#[ignore = "needs strace"]
fn backups_work_without_locks_links_and_renames() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let shop = shop::open(&connect(&node), "shop", "disk");
    let lacks = "-e inject=flock:error=ENOSYS -e inject=/^link:error=EIO";
    let ctl = |renames: &str, command: &str| {
        let mut strace =
            site.command("strace", &format!("-f -o trace {lacks} -e inject={renames}"));
        strace.args([
            env!("CARGO_BIN_EXE_coraclectl"),
            "--admin",
            &site.admin_address(1).to_string(),
        ]);
        run(strace.args(command.split(' '))).unwrap()
    };
    for renames in ["renameat2:error=EINVAL", "/^rename:error=ENOSYS"] {
        shop.write(&Command::Work).wait().unwrap();
        for command in ["backup copy", "prune copy --keep 1", "restore copy --check"] {
            ctl(renames, command);
        }
    }
    site.ctl("restore copy --shard shop --as again").unwrap();
    assert_eq!(orders(&connect(&node), "again"), 1);
}

#[test]
fn no_revision_of_a_lost_history_is_given_out_again() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let client = connect(&node);
    let open = |client: &Client, name| client.create::<Store>(name, "store").wait().unwrap();
    let revisions = |client: &Client| {
        let plain = open(client, "plain").get_item("key").wait().unwrap().unwrap().revision;
        let claim = WriteBatch::new().if_absent("lock").put("lock", "");
        [plain, open(client, "late").commit(claim).wait().unwrap().unwrap()]
    };
    open(&client, "plain").put("key", "saved").wait().unwrap();
    client.backup(site.path("copy")).wait().unwrap();
    open(&client, "plain").put("key", "lost").wait().unwrap();
    let old = revisions(&client);
    let (node, client) = restore(&site, node);
    let new = revisions(&client);
    assert!(new[0] > old[0] && new[1] > old[1], "{old:?} {new:?}");
    drop((client, node));
    let (_node, client) = start_restored(&site);
    assert_eq!(open(&client, "plain").get_item("key").wait().unwrap().unwrap().revision, new[0]);
}

#[test]
fn a_watch_resumes_on_a_shard_that_was_restored_alone() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let client = connect(&node);
    ["a", "b"]
        .into_iter()
        .for_each(|name| _ = client.create::<Store>(name, "store").wait().unwrap());
    client.backup(site.path("copy")).wait().unwrap();
    // All shards of a restored cluster have the same history.
    let (_node, client) = restore(&site, node);
    fs::remove_dir_all(site.path("copy")).unwrap();
    let [store, other] = ["a", "b"].map(|name| client.shard::<Store>(name).wait().unwrap());
    drop(other.watch(KeyRange::all()).wait().unwrap());
    (0..5).for_each(|nth| other.put([nth], "").wait().unwrap());
    let mut watch = store.watch(KeyRange::all()).wait().unwrap();
    ["seen", "unseen"].into_iter().for_each(|key| store.put(key, "").wait().unwrap());
    watch.blocking().next().unwrap().unwrap();
    client.backup(site.path("copy")).wait().unwrap();
    client.restore_shard(site.path("copy"), "a", "again").wait().unwrap();
    let again = client.shard::<Store>("again").wait().unwrap();
    let mut resumed = again.resume_watch(watch.position()).wait().unwrap();
    assert_eq!(resumed.blocking().next().unwrap().unwrap().key, "unseen");
    assert_has(other.resume_watch(watch.position()).wait().unwrap_err().to_string(), "position");
}
