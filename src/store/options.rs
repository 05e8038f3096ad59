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
    /// Two generations are in memory at once, and the caches have the other half.
    pub fn generation_bytes(self) -> u64 {
        self.memory_bytes / 4
    }

    /// Returns how much larger the active generation may grow, up to twice its size, beside the `cached`
    /// bytes and a generation of `sealed` bytes. Room for a usual generation always remains.
    pub fn spare_bytes(self, cached: u64, sealed: u64) -> u64 {
        let usual = self.generation_bytes();
        self.memory_bytes.saturating_sub(cached + sealed.max(usual) + usual).min(usual)
    }

    pub fn value_cache_bytes(self) -> u64 {
        self.memory_bytes / VALUE_CACHE_ONE_IN
    }

    pub fn block_cache_bytes(self) -> u64 {
        self.memory_bytes / 2 - self.value_cache_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generations_borrow_only_what_the_caches_leave() {
        let options = Options {
            memory_bytes: 128,
            trees: 1,
            free_bytes: |_| Ok(0),
            wait_max: Duration::ZERO,
        };
        let sizes = [0, 16, 48, 64].map(|cached| {
            let first = 32 + options.spare_bytes(cached, 0);
            [cached, first, 32 + options.spare_bytes(cached, first)]
        });
        assert_eq!(sizes, [[0, 64, 64], [16, 64, 48], [48, 48, 32], [64, 32, 32]]);
    }
}
