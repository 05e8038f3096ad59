//! Checks that other users of the machine can read no data.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle::backup::{Backups, NewCluster};
use coracle::wal::SharedLog;
use coracle::{App, Log, Node, Store};

use super::cluster::Cluster;

/// Returns the files with content that a group or other users can reach and read.
fn exposed(path: &Path) -> Vec<PathBuf> {
    let found = fs::metadata(path).unwrap();
    match fs::read_dir(path) {
        _ if found.permissions().mode() & 0o077 == 0 => Vec::new(),
        Ok(entries) => entries.flat_map(|it| exposed(&it.unwrap().path())).collect(),
        Err(_) => Vec::from_iter((found.len() > 0).then(|| path.to_owned())),
    }
}

fn expose(path: &Path) {
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn data_is_private_in_directories_that_all_users_can_read() {
    let app = App::new().fixed("keys", Store::new(), 1).kind("log", Log::new());
    let mut cluster = Cluster::new(1, 0);
    let root = cluster.dir.path().to_owned();
    expose(&root);
    let client = cluster.start_all(|config| Node::for_app(config, &app));
    client.shard::<Store>(0).wait().unwrap().put("key", "secret").wait().unwrap();
    client.create::<Log>("log", "log").wait().unwrap().write("secret").wait().unwrap();
    let backups = root.join("backups");
    client.backup(&backups).wait().unwrap();
    cluster.stop_all();
    Backups::new(&backups).restore(&NewCluster::new(root.join("restored"), 1)).unwrap();
    SharedLog::open(root.join("log")).wait().unwrap().close().wait().unwrap();
    assert_eq!(exposed(&root), [] as [PathBuf; 0]);

    // Earlier releases left these to the umask.
    let dir = root.join("node-1");
    for name in ["", "state", "state/store", "catalog", "created-layers", "kinds", "LOCK"] {
        expose(&dir.join(name));
    }
    cluster.start_all(|config| Node::for_app(config, &app));
    cluster.stop_all();
    assert_eq!(exposed(&root), [] as [PathBuf; 0]);
    assert_eq!(fs::metadata(dir).unwrap().permissions().mode() & 0o777, 0o755);
}
