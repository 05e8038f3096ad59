//! Tests of the files of backups, without a cluster.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};

use coracle_base::NodeId;

use super::format::{Chunk, Cluster, Created, Fingerprint, Head, Manifest, PackId, State};
use super::pack::{Packer, Part};
use super::protocol::Known;
use super::repository::Repository;
use super::{BackupError, Backups, NewCluster, base, take};

const UUID: &str = "01234567-89ab-4def-8123-456789abcdef";
const FILES: [&str; 2] = ["00000001.backup", "packs/00000001-00000000000000ab.pack"];

/// Writes a backup of a fixed and a created shard. Its pack also has `loose` bytes of another shard.
fn write(dir: &Path, number: u32, loose: usize) {
    let repository = Repository::write(dir).unwrap();
    let mut packer = Packer::new(&repository, UUID, PackId(number, 0xab));
    let (name, kind) = ("../orders".to_owned(), "topic".to_owned());
    let created = Created { name, kind, parameters: vec![1, 2], replicas: Some(3) };
    let states = [(0, None), (1_000_001, Some(created))].map(|(shard, created)| {
        let mut chunk = Chunk(Fingerprint::of(b"old and new"), Vec::new());
        for data in [&b"old"[..], b" and new"] {
            packer.add_parts(shard, &mut chunk, &[Part::new(data)]).unwrap();
        }
        let head = Head { shard, index: 70, term: 3, layers: vec!["sessions".to_owned()] };
        let state = State { head, created, chunks: vec![chunk] };
        (state.clone(), packer.add_state(state).unwrap())
    });
    if let data @ [_, ..] = &vec![0; loose][..] {
        let mut chunk = Chunk(Fingerprint::of(data), Vec::new());
        packer.add_parts(1_000_002, &mut chunk, &[Part::new(data)]).unwrap();
    }
    packer.finish().unwrap();
    let kinds = serde_json::from_str(r#"{"the fixed shards": "0 to 0 of \"visits\""}"#).unwrap();
    let manifest = Manifest {
        number,
        began_unix_ms: 951_782_400_000,
        cluster: Cluster {
            name: "shop".to_owned(),
            uuid: UUID.to_owned(),
            fixed_shards: 1,
            kinds,
            protocol: None,
        },
        next_shard: 1_000_003,
        shards: 2,
        bytes: 22,
        packs: take::packs_of(&repository, states.into()).unwrap(),
        missing: Default::default(),
    };
    repository.commit(&manifest).unwrap();
}

#[track_caller]
fn damaged_file<T: std::fmt::Debug>(result: Result<T, BackupError>) -> PathBuf {
    let Err(BackupError::Damaged { path, .. }) = result else { panic!("{result:?}") };
    path
}

#[test]
fn the_format_is_that_of_the_golden_files() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/backup/testdata/v1");
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 5);
    for file in FILES {
        assert_eq!(fs::read(dir.path().join(file)).unwrap(), fs::read(golden.join(file)).unwrap());
    }
    assert_eq!(Backups::new(golden).verify().unwrap().shards, 2);
}

#[test]
fn a_manifest_with_newer_states_has_a_version_that_earlier_releases_refuse() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 0);
    let repository = Repository::write(dir.path()).unwrap();
    let mut manifest = repository.manifest(1).unwrap();
    (manifest.number, manifest.cluster.protocol) = (2, Some(9));
    repository.commit(&manifest).unwrap();
    let bytes = fs::read(dir.path().join("00000002.backup")).unwrap();
    assert_eq!(bytes[bytes.len() - 20..][..4], [2, 0, 0, 0]);
    assert_eq!(repository.manifest(2).unwrap().cluster.protocol, Some(9));
}

#[test]
fn any_changed_or_missing_byte_is_reported_with_its_file() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 0);
    for path in FILES.map(|file| dir.path().join(file)) {
        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 4;
            for bytes in [&changed, &whole[..at]] {
                fs::remove_file(&path).and_then(|()| fs::write(&path, bytes)).unwrap();
                assert_eq!(damaged_file(Backups::new(dir.path()).verify()), path);
            }
        }
        fs::write(&path, whole).unwrap();
    }
}

#[test]
fn damaged_data_stops_a_prune_and_a_restore_without_a_trace() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, parent) = (Backups::new(dir.path()), tempfile::tempdir().unwrap());
    (1..=2).for_each(|number| write(dir.path(), number, 0));
    let pack = dir.path().join("packs").join(PackId(2, 0xab).file_name());
    fs::write(&pack, [b"x", &fs::read(&pack).unwrap()[1..]].concat()).unwrap();
    assert_eq!(damaged_file(backups.prune(1)), pack);
    assert_eq!(damaged_file(backups.restore(&NewCluster::new(parent.path().join("new"), 1))), pack);
    assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    backups.number(1).verify().unwrap();
}

#[test]
fn a_prune_spares_readers_writers_and_an_unfinished_backup() {
    let dir = tempfile::tempdir().unwrap();
    let backups = Backups::new(dir.path());
    (1..=3).for_each(|number| write(dir.path(), number, 0));
    fs::remove_file(dir.path().join("00000003.backup")).unwrap();
    for open in [Repository::read, Repository::write] {
        let _user = open(dir.path()).unwrap();
        assert!(matches!(backups.prune(1), Err(BackupError::InUse(_))));
    }
    assert!(matches!(backups.prune(0), Err(BackupError::Refused(_))));
    assert_eq!(backups.prune(1).unwrap().backups, 1);
    let left = Repository::read(dir.path()).unwrap().pack_ids().unwrap();
    assert_eq!(left, [2, 3].map(|number| PackId(number, 0xab)).into());
    let stale = dir.path().join("packs").join(PackId(3, 0xab).file_name());
    fs::File::open(&stale).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    backups.prune(1).unwrap();
    assert!(!stale.exists());
}

#[test]
fn a_large_pack_that_is_mostly_obsolete_is_not_reused() {
    for (loose, is_reused) in [(1000, true), (2 << 20, false)] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 1, loose);
        let (repository, backup) = Backups::new(dir.path()).open().unwrap();
        let stored = &base::find(&repository, Some(backup), (2, UUID)).unwrap().shards[&0];
        assert_eq!([stored.newest.is_some(), !stored.chunks.is_empty()], [is_reused; 2]);
    }
}

#[test]
fn nodes_that_are_restored_separately_must_have_the_same_inputs() {
    let dir = tempfile::tempdir().unwrap();
    (1..=2).for_each(|number| write(dir.path(), number, 0));
    let identity = |number, nodes, node, uuid| {
        let manifest = Repository::read(dir.path()).unwrap().manifest(number).unwrap();
        NewCluster::new("new", nodes).only(NodeId(node), uuid).identity(&manifest).ok()
    };
    let uuid = Some(identity(1, 3, 1, None).unwrap());
    assert_eq!(identity(1, 3, 2, uuid), uuid);
    for wrong in [(2, 3, 2, uuid), (1, 5, 2, uuid), (1, 3, 4, uuid), (1, 3, 2, None)] {
        assert_eq!(identity(wrong.0, wrong.1, wrong.2, wrong.3), None, "{wrong:?}");
    }
}

#[test]
fn only_a_whole_known_chunk_counts_as_the_start_of_another() {
    let mut list = Vec::new();
    Known::put(&mut list, &Chunk(Fingerprint::of(&[1; 100]), Vec::new()));
    let find = |chunk: &[u8]| Known::decode(&list).find(chunk, Fingerprint::of(chunk));
    assert_eq!([find(&[1; 100]), find(&[1; 150])], [Some((0, 100)); 2]);
    assert_eq!([find(&[1; 99]), find(&[[1; 99], [2; 99]].concat())], [None; 2]);
}

#[test]
fn a_restore_keeps_the_owner_and_mode_of_a_prepared_directory() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
    let (dir, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    write(dir.path(), 1, 0);
    fs::set_permissions(&new, fs::Permissions::from_mode(0o710)).unwrap();
    // Only root can do this.
    let _ = chown(&new, Some(4321), Some(8765));
    let prepared = fs::metadata(&new).unwrap();
    Backups::new(dir.path()).restore(&NewCluster::new(new.path(), 1)).unwrap();
    assert_eq!(fs::metadata(&new).unwrap().mode(), prepared.mode());
    let mut paths = vec![new.path().to_owned()];
    while let Some(path) = paths.pop() {
        let found = fs::metadata(&path).unwrap();
        assert_eq!((found.uid(), found.gid()), (prepared.uid(), prepared.gid()), "{path:?}");
        paths.extend(fs::read_dir(path).into_iter().flatten().map(|it| it.unwrap().path()));
    }
}
