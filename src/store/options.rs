//! [`Options`]: the resources of a tree.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::limits::VALUE_CACHE_ONE_IN;

#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub memory_bytes: u64,
    /// The number of trees in the node.
    pub trees: u64,
    pub free_bytes: fn(&Path) -> io::Result<u64>,
    /// How long writers wait for disk space.
    pub wait_max: Duration,
}

impl Options {
    pub fn value_cache_bytes(self) -> u64 {
        self.memory_bytes / VALUE_CACHE_ONE_IN
    }

    pub fn block_cache_bytes(self) -> u64 {
        self.memory_bytes / 2 - self.value_cache_bytes()
    }
}
