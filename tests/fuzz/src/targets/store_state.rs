//! Fuzzes the chunks in which a replica receives timers, a feed and the keys of the store. A state
//! that is accepted then gets ordinary requests.

use super::script::{step, steps};
use super::store;
use super::store_shard::{MEMORY, Shard, watched_writes};
use crate::{Seed, Target};

pub(super) const TARGET: Target =
    Target { name: "store_state", run, mend: None, seeds, memory: MEMORY };

fn run(data: &[u8]) {
    let chunks: Vec<_> = steps(data).map(|(_, chunk)| chunk).collect();
    let Ok(mut shard) = Shard::load(chunks.iter().map(|chunk| &chunk[..])) else { return };
    // The shard may still find that its state is inconsistent, and stop with an error.
    if store::seeds().iter().all(|requests| shard.run(&requests.bytes).is_ok()) {
        drop(shard.chunks());
    }
}

fn seeds() -> Vec<Seed> {
    let chunks = Shard::after(&watched_writes()).chunks().expect("the state can be sent");
    vec![Seed::new("watched", Vec::from_iter(chunks.iter().flat_map(|chunk| step(0, chunk))))]
}
