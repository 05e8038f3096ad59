//! An open tree, with the threads that flush, compact and prefetch it.

use std::mem;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use coracle_io::fork::LockedFile;
use crossbeam_channel::{Sender, TrySendError};
use lsm_tree::Slice;

use super::error::StorageError;
use super::garbage::{Collector, Urgency};
use super::levels::{self, Step};
use super::limits::{
    COMPACTION_DELAY, COMPACTION_REST_FACTOR, COMPACTION_THREADS, FREEING_REST_FACTOR,
    GENERATION_AGE_MAX, POLL_INTERVAL, SURVEY_REST_FACTOR, SURVEY_REST_MAX,
};
use super::options::Options;
use super::tables::Tables;
use super::tree::{State, Totals, Tree};
use super::{bulk, files, rescue};

/// Dropping it waits for the threads, and does not flush: the Raft log has the recent writes.
pub(super) struct Database {
    tree: Arc<Tree>,
    threads: Vec<JoinHandle<()>>,
    /// Passes keys to the thread that prefetches, if that is idle.
    prefetcher: Option<Sender<Vec<Slice>>>,
    /// Declared last, so that it is released after the tree is closed.
    _lock: LockedFile,
}

impl Database {
    /// Opens a tree, which adds the size of its files to `totals`.
    pub fn start(path: &Path, options: Options, totals: Arc<Totals>) -> Result<Self, StorageError> {
        let mut database = Self::load(path, options, totals)?;
        bulk::finish_placing(&database).map_err(|error| database.error(error))?;
        database.spawn("store-flush", flush)?;
        database.spawn("store-collect", collect)?;
        database.spawn("store-remove", remove)?;
        for _ in 0..COMPACTION_THREADS {
            database.spawn("store-compact", compact)?;
        }
        let (prefetcher, batches) = crossbeam_channel::bounded(0);
        database.prefetcher = Some(prefetcher);
        database.spawn("store-prefetch", move |tree| {
            batches.iter().for_each(|keys| _ = tree.lookup.prefetch(&tree.tables(), keys));
            Ok(())
        })?;
        Ok(database)
    }

    #[cfg(test)]
    pub fn open(path: &Path, options: Options) -> Result<Self, StorageError> {
        Self::start(path, options, Arc::default())
    }

    /// Opens a tree that is neither flushed nor compacted.
    pub fn without_threads(path: &Path, options: Options) -> Result<Self, StorageError> {
        Self::load(path, options, Arc::default())
    }

    fn load(path: &Path, options: Options, totals: Arc<Totals>) -> Result<Self, StorageError> {
        let lock = files::lock(path)?;
        let began = Instant::now();
        let tree = Arc::new(Tree::open(path, options, totals)?);
        let (bytes, ms) = (tree.state().disk_bytes, began.elapsed().as_millis() as u64);
        tracing::info!(bytes, ms, "store opened");
        Ok(Self { tree, threads: Vec::new(), prefetcher: None, _lock: lock })
    }

    /// Starts to read the blocks of `keys`. Finding and requesting them takes longer than applying
    /// their commands, so another thread shares that work.
    pub fn prefetch(&self, keys: Vec<Slice>) {
        let left = match self.prefetcher.as_ref().filter(|_| self.lookup.needs_device()) {
            Some(prefetcher) => prefetcher.try_send(keys).err().map(TrySendError::into_inner),
            None => Some(keys),
        };
        if let Some(keys) = left {
            self.lookup.prefetch(&self.tables(), keys);
        }
    }

    /// Waits until the thread that prefetches is idle, and passes `keys` to it.
    #[cfg(test)]
    pub fn prefetch_in_background(&self, keys: Vec<Slice>) {
        let prefetcher = self.prefetcher.as_ref().expect("the thread runs");
        prefetcher.send_timeout(keys, Duration::from_secs(60)).expect("the thread becomes idle");
    }

    /// Closes the tree. Its tables stay readable through the result, even if damage keeps them from
    /// being opened again. There is none if their order is not final.
    pub fn close(mut self) -> Option<Tables> {
        self.end_threads();
        (!bulk::is_placing(&self)).then(|| Tables::of(&self.lsm))
    }

    fn end_threads(&mut self) {
        // A running compaction is not interrupted: `lsm-tree` would install its partial output.
        self.tree.update(|state| state.is_closing = true);
        self.prefetcher = None;
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }

    fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(&Tree) -> lsm_tree::Result<()> + Send + 'static,
    ) -> Result<(), StorageError> {
        let tree = Arc::clone(&self.tree);
        let thread = thread::Builder::new().name(name.into()).spawn(move || run(&tree, work));
        self.threads.push(thread.map_err(|error| StorageError::failed(&self.tree.path, error))?);
        Ok(())
    }
}

impl Deref for Database {
    type Target = Tree;

    fn deref(&self) -> &Tree {
        &self.tree
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.end_threads();
    }
}

/// Runs the `work` of a thread, and stops the tree if it fails.
fn run(tree: &Tree, work: impl FnOnce(&Tree) -> lsm_tree::Result<()>) {
    let has_failed = tree.gate.write(|| work(tree)).is_err();
    let Err(error) = tree.check() else { return };
    tree.fail(error.clone());
    if has_failed {
        coracle_wal::log_error!(%error, "the store has stopped");
    }
    // All shards report the error, and the operator may have to delete or restore these.
    if has_failed && error.is_damage() {
        for shard in rescue::unreadable(&tree.tables(), || !tree.state().is_closing) {
            coracle_wal::log_error!(%shard, "the damage is in the keys of this shard");
        }
    }
}

/// Writes each generation to disk when it is due.
fn flush(tree: &Tree) -> lsm_tree::Result<()> {
    while wait_for(tree, |state| tree.needs_flush(state)) {
        let sealed = tree.seal();
        while !tree.make_room(sealed.bytes)? {
            if !tree.update(|state| mem::replace(&mut state.cannot_flush, true)) {
                coracle_wal::log_warn!(path = %tree.path.display(), "the store is waiting for disk space");
            }
            if !sleep(tree, POLL_INTERVAL) {
                return Ok(());
            }
        }
        tree.update(|state| state.cannot_flush = false);
        tree.store(sealed)?;
    }
    Ok(())
}

/// Compacts whenever the tables or their use have changed.
fn compact(tree: &Tree) -> lsm_tree::Result<()> {
    let situation = |state: &State| {
        let (version, plan) = (tree.tables().version, tree.plan(state));
        Some((version, plan.do_reads_need_merge(), plan.defers_steps(), plan.top_tables()))
    };
    let mut compacted = None;
    sleep(tree, COMPACTION_DELAY);
    while wait_for(tree, |state| compacted != situation(state)) {
        compacted = situation(&tree.state());
        let (began, flushed) = (Instant::now(), tree.state().flushed);
        let step = levels::balance(tree)?;
        let has_no_room = step == Step::NoRoom;
        tree.update(|state| state.cannot_compact = has_no_room && !tree.is_room_claimed());
        if has_no_room {
            compacted = None;
            sleep(tree, POLL_INTERVAL);
        } else if step == Step::Taken {
            // Further steps only make room for later flushes, so they keep pace with those. After a
            // burst of writes, they would otherwise take the disk and the page cache from the reads.
            let rest = (began.elapsed() * COMPACTION_REST_FACTOR).min(GENERATION_AGE_MAX);
            sleep_unless(tree, rest, |state| {
                state.flushed > flushed
                    || state.slows_writers()
                    || tree.plan(state).do_reads_need_merge()
            });
        }
    }
    Ok(())
}

/// Frees the space of obsolete tables: gradually, unless it is needed.
fn remove(tree: &Tree) -> lsm_tree::Result<()> {
    let rest = |took: Duration| {
        tree.check_room().unwrap_or(false)
            && sleep(tree, (took * FREEING_REST_FACTOR).min(POLL_INTERVAL))
    };
    tree.obsolete.keep_during(|| {
        while sleep(tree, POLL_INTERVAL) {
            tree.obsolete.remove_in_parts(rest);
        }
    });
    Ok(())
}

/// Looks for garbage, and frees it.
fn collect(tree: &Tree) -> lsm_tree::Result<()> {
    let (mut collector, mut pause) = (Collector::default(), COMPACTION_DELAY);
    while sleep(tree, pause) {
        tree.check_room()?;
        let urgency = Urgency::of(tree)?;
        if collector.is_survey_due(tree, urgency) {
            collector.survey(tree, urgency, |took| yield_to_reads(tree, took));
        }
        let began = Instant::now();
        pause = match tree.is_running() && collector.collect(tree, urgency)? {
            // Leaves half of the time to flushes and compactions.
            true => began.elapsed(),
            false => POLL_INTERVAL,
        };
    }
    Ok(())
}

/// Rests after a part of a survey that `took` this long, unless writers may need the space.
fn yield_to_reads(tree: &Tree, took: Duration) {
    let is_mostly_read = tree.plan(&tree.state()).is_mostly_read();
    if is_mostly_read && Urgency::of(tree).is_ok_and(|it| it != Urgency::Tight) {
        let rest = (took * SURVEY_REST_FACTOR).min(SURVEY_REST_MAX);
        sleep_unless(tree, rest, |state| !tree.plan(state).is_mostly_read());
    }
}

/// Returns true after `time`, or false when the thread should end.
fn sleep(tree: &Tree, time: Duration) -> bool {
    sleep_unless(tree, time, |_| false)
}

/// Like [`sleep`], and returns early when `is_needed` is true.
fn sleep_unless(tree: &Tree, time: Duration, is_needed: impl Fn(&State) -> bool) -> bool {
    let (end, mut state) = (Instant::now() + time, tree.state());
    while !state.is_closing
        && !is_needed(&state)
        && let Some(rest) = end.checked_duration_since(Instant::now())
    {
        state = tree.pause(state, rest.min(POLL_INTERVAL));
    }
    !state.is_closing && tree.check().is_ok()
}

/// Returns true when `is_due` does, or false when the thread should end.
fn wait_for(tree: &Tree, is_due: impl Fn(&State) -> bool) -> bool {
    let mut state = tree.state();
    while !state.is_closing && tree.check().is_ok() {
        if is_due(&state) {
            return true;
        }
        state = tree.pause(state, POLL_INTERVAL);
    }
    false
}
