//! Replaces the directories of all cores in one atomic step.
//!
//! | in the data directory | meaning | at the next start |
//! |---|---|---|
//! | `new-cores.tmp/` | the new cores are being written, and the old ones are current | it is removed |
//! | `new-cores-N/` | N new cores are current; those that it lacks are already in place | the rest are moved into place |
//!
//! Renaming the first to the second commits the change. Every later step can be repeated. All
//! functions here block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle_base::CoreId;
use coracle_io::directory::if_found;

use super::sealed::Identity;
use super::{core_dir, is_empty, write_identity};
use crate::limits::CORES_MAX;

const DRAFT: &str = "new-cores.tmp";
const COMMITTED_PREFIX: &str = "new-cores-";

/// Creates `cores` empty core directories that may replace the `old` ones. Returns their parent.
pub(in crate::node) fn begin(path: &Path, old: u16, cores: u16) -> io::Result<PathBuf> {
    check_replaceable(path, old)?;
    let draft = path.join(DRAFT);
    fs::create_dir(&draft)?;
    (0..cores).try_for_each(|core| fs::create_dir(core_dir(&draft, CoreId(core))))?;
    Ok(draft)
}

/// Checks that the core directories can be renamed, that only the `old` ones have data, and that
/// they have no files that would be lost.
pub(super) fn check_replaceable(path: &Path, old: u16) -> io::Result<()> {
    let device = fs::metadata(path)?.dev();
    for core in 0..CORES_MAX {
        let dir = core_dir(path, CoreId(core));
        let Some(found) = if_found(fs::symlink_metadata(&dir))? else { continue };
        let flaw = if !found.is_dir() || found.dev() != device {
            "is a link, a file or a mount point, which cannot be replaced"
        } else if core >= old && !is_empty(&dir) {
            "has files, although the node does not have that core"
        } else if let Some(file) = file_of_operator(&dir)? {
            &format!("has the file {file}, which would be deleted; move such files elsewhere")
        } else {
            continue;
        };
        return Err(io::Error::other(format!("{} {flaw}", dir.display())));
    }
    Ok(())
}

/// Returns the name of an archived segment, or of any other file that a core does not manage.
fn file_of_operator(dir: &Path) -> io::Result<Option<String>> {
    let is_managed = |name: &str| {
        let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
        match stem.split('-').next() {
            Some("snap") => ["manifest", "chunks", "offer", "part"].contains(&extension),
            Some("seg" | "spare" | "fill" | "tail" | "differs" | "scrub" | "LOCK") => {
                extension.is_empty()
            }
            _ => name.starts_with(".tmp"),
        }
    };
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !is_managed(&name) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Makes the `cores` new cores the current ones. Their files must be durable.
pub(in crate::node) fn commit(path: &Path, cores: u16) -> io::Result<()> {
    sync(&path.join(DRAFT))?;
    fs::rename(path.join(DRAFT), committed_dir(path, cores))
}

/// Returns the number of cores of a change that is committed but not finished.
pub(in crate::node) fn committed(path: &Path) -> io::Result<Option<u16>> {
    for cores in 1..=CORES_MAX {
        if committed_dir(path, cores).try_exists()? {
            return Ok(Some(cores));
        }
    }
    Ok(None)
}

fn committed_dir(path: &Path, cores: u16) -> PathBuf {
    path.join(format!("{COMMITTED_PREFIX}{cores}"))
}

/// Removes new cores that are not committed. Puts committed ones in place, and updates `identity`.
pub(super) fn settle(path: &Path, identity: &mut Identity) -> io::Result<()> {
    if_found(fs::remove_dir_all(path.join(DRAFT)))?;
    let Some(cores) = committed(path)? else { return Ok(()) };
    let source = committed_dir(path, cores);
    // The commit must be durable before any old core is removed.
    sync(path)?;
    for core in (0..CORES_MAX).map(CoreId) {
        let (from, to) = (core_dir(&source, core), core_dir(path, core));
        if core.0 >= cores {
            if_found(fs::remove_dir_all(&to))?;
        } else if from.try_exists()? {
            if_found(fs::remove_dir_all(&to))?;
            fs::rename(from, to)?;
        }
    }
    sync(path)?;
    sync(&source)?;
    identity.cores = cores;
    write_identity(path, identity)?;
    fs::remove_dir(source)?;
    sync(path)
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_base::NodeId;

    use super::*;
    use crate::node::config::Config;
    use crate::node::data_dir::{DataDir, FORMAT, inspect};

    fn config(path: &Path, cores: u16) -> Config {
        let members = vec!["1=a:1,a:100".parse().unwrap()];
        Config { cores, ..Config::new(NodeId(1), path, members) }
    }

    fn mark(parent: &Path, cores: u16, text: &str) {
        for core in 0..cores {
            fs::write(core_dir(parent, CoreId(core)).join("seg-1"), text).unwrap();
        }
    }

    /// Creates a data directory with `old` cores, and `new` cores that are not committed.
    fn drafted(old: u16, new: u16) -> tempfile::TempDir {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(&config(temp.path(), old)).unwrap();
        write_identity(temp.path(), &Identity { format: FORMAT, ..dir.identity.clone() }).unwrap();
        mark(temp.path(), old, "old");
        mark(&begin(temp.path(), old, new).unwrap(), new, "new");
        temp
    }

    /// Opens the data directory, and returns the mark of each core directory.
    fn marks(path: &Path, cores: u16) -> Vec<String> {
        assert!(inspect(&config(path, cores)).is_ok());
        DataDir::open(&config(path, cores)).unwrap();
        assert!(!path.join(DRAFT).exists() && committed(path).unwrap().is_none());
        let read = |core| fs::read_to_string(core_dir(path, CoreId(core)).join("seg-1")).ok();
        (0..CORES_MAX).filter_map(read).collect()
    }

    #[test]
    fn the_old_cores_stay_until_the_new_ones_are_committed() {
        assert_eq!(marks(drafted(3, 2).path(), 3), ["old"; 3]);
    }

    #[test]
    fn a_committed_change_is_finished_after_a_crash_at_any_step() {
        for (old, new) in [(3, 2), (1, 2)] {
            for steps in 0..=2 * new {
                let temp = drafted(old, new);
                let path = temp.path();
                commit(path, new).unwrap();
                for step in 0..steps {
                    let [from, to] = [&committed_dir(path, new), path]
                        .map(|parent| core_dir(parent, CoreId(step / 2)));
                    match step % 2 {
                        0 => _ = if_found(fs::remove_dir_all(to)).unwrap(),
                        _ => fs::rename(from, to).unwrap(),
                    }
                }
                assert_eq!(marks(path, new), ["new"; 2], "{old} cores, {steps} steps");
            }
        }
    }

    #[test]
    fn links_archives_and_cores_that_the_identity_lacks_are_not_replaced() {
        let temp = drafted(2, 1);
        let refusal = |old| check_replaceable(temp.path(), old).unwrap_err().to_string();
        assert!(refusal(1).contains("core-001 has files"));
        std::os::unix::fs::symlink("core-000", core_dir(temp.path(), CoreId(2))).unwrap();
        assert!(refusal(3).contains("core-002 is a link"));
        fs::write(core_dir(temp.path(), CoreId(0)).join("archive-1"), "").unwrap();
        assert!(refusal(2).contains("core-000 has the file archive-1"));
        assert!(inspect(&config(temp.path(), 1)).is_err());
    }
}
