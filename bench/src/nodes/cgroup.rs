//! [`Cgroup`]: a limit on the memory of one node, including its page cache.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::ClusterError;

/// A memory cgroup of version 1 or 2. Dropping it removes it, so end its processes first.
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates the cgroup of node `id`.
    ///
    /// # Errors
    /// [`ClusterError::Cgroup`].
    pub fn create(parent: Option<&Path>, id: u16, mib: u64) -> Result<Self, ClusterError> {
        let parent = parent.map_or_else(default_parent, Path::to_owned);
        let path = parent.join(format!("coracle-bench-{}-{id}", std::process::id()));
        let failed = |source| ClusterError::Cgroup { path: parent.clone(), source };
        fs::create_dir(&path).map_err(failed)?;
        let cgroup = Self(path);
        let version_2 = cgroup.0.join("memory.max");
        let limit =
            if version_2.exists() { version_2 } else { cgroup.0.join("memory.limit_in_bytes") };
        // Only a cgroup with the memory controller has the file. Never create it.
        fs::metadata(&limit)
            .and_then(|_| fs::write(&limit, (mib << 20).to_string()))
            .map_err(failed)?;
        Ok(cgroup)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("cannot remove the cgroup {}: {error}", self.0.display());
        }
    }
}

/// With version 2, a cgroup that has processes cannot limit its children, so use the root.
fn default_parent() -> PathBuf {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    match own.lines().find_map(|line| line.split_once(":memory:")) {
        Some((_, path)) => format!("/sys/fs/cgroup/memory{path}").into(),
        None => "/sys/fs/cgroup".into(),
    }
}
