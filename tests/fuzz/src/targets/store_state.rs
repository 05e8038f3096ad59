//! Fuzzes the chunks in which a replica receives timers, a feed and the keys of the store. A state
//! that is accepted then gets ordinary requests.

use std::time::{Duration, UNIX_EPOCH};

use coracle_shard::feed::{Question, Start};

use super::script::{step, steps};
use super::store;
use super::store_shard::{MEMORY, QUERY, READ, Shard, mend_places, read_from, watched_writes};
use crate::{Seed, Target};

pub(super) const TARGET: Target =
    Target { name: "store_state", run, mend: Some(mend), seeds, memory: MEMORY };

fn run(data: &[u8]) {
    let chunks: Vec<_> = steps(data).map(|(_, chunk)| chunk).collect();
    if let Ok(shard) = Shard::load(chunks.iter().map(|chunk| &chunk[..])) {
        exercise(shard);
    }
}

/// Sends ordinary requests to `shard`. Returns true if it has handled them all.
pub(super) fn exercise(mut shard: Shard) -> bool {
    // The shard may still find that its state is inconsistent, and stop with an error.
    let locate = Question::Locate(Start::Time(UNIX_EPOCH + Duration::from_secs(1))).encode();
    shard.run(&[step(READ, read_from(1)), step(QUERY, locate)].concat()).is_ok()
        && store::seeds().iter().all(|requests| shard.run(&requests.bytes).is_ok())
        && shard.chunks().is_ok()
}

/// Corrects the places in the chunks that start a segment, and in the last chunk of the feed.
fn mend(mut data: &mut [u8]) {
    while let Some(&mut [_, length]) = data.split_off_mut(..2) {
        match data.split_off_mut(..length.into()) {
            Some([0, start @ ..]) => mend_places(start, 1),
            Some([2, _, bounds @ ..]) => return mend_places(bounds, 2),
            _ => {}
        }
    }
}

fn seeds() -> Vec<Seed> {
    let chunks = Shard::after(&watched_writes()).chunks().expect("the state can be sent");
    vec![Seed::new("watched", Vec::from_iter(chunks.iter().flat_map(|chunk| step(0, chunk))))]
}
