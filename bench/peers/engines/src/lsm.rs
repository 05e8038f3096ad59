//! `lsm-tree` without a log, with the memory and the levels of `coracle::store`.

use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use lsm_tree::compaction::Leveled;
use lsm_tree::config::PinningPolicy;
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, Guard, SeqNo, SequenceNumberCounter};

use crate::embedded::{Engine, Reader, count};
use crate::error::{Error, Result};
use crate::workload::Key;

// See `src/store/limits.rs` in Coracle for the reasons.
const WRITE_OVERHEAD_BYTES: usize = 128;
const LEVEL_0_TABLES: u8 = 10;
const LEVEL_0_RUNS_MAX: usize = 26;
const TABLE_BYTES_MAX: u64 = 64 << 20;
const IDLE_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Lsm {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    tree: AnyTree,
    seqno: SequenceNumberCounter,
    memtable_bytes: u64,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    active_bytes: u64,
    last_write: Option<Instant>,
    is_closing: bool,
    failure: Option<Arc<lsm_tree::Error>>,
}

impl Engine for Lsm {
    fn open(dir: &Path, memory_bytes: u64) -> Result<Self> {
        let seqno = SequenceNumberCounter::default();
        let tree = Config::new(dir, seqno.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(Cache::with_capacity_bytes(memory_bytes / 2)))
            .index_block_pinning_policy(PinningPolicy::new([true, false]))
            .filter_block_pinning_policy(PinningPolicy::new([true, false]))
            .index_block_partitioning_policy(PinningPolicy::new([false, true]))
            .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
            .open()?;
        seqno.set(tree.get_highest_persisted_seqno().map_or(0, |highest| highest + 1));
        let (state, changed) = Default::default();
        let memtable_bytes = memory_bytes / 4;
        let shared = Arc::new(Shared { tree, seqno, memtable_bytes, state, changed });
        let threads = vec![
            shared.spawn(Shared::keep_flushing),
            shared.spawn(|shared| shared.keep_compacting(true)),
            shared.spawn(|shared| shared.keep_compacting(false)),
        ];
        Ok(Self { shared, threads })
    }

    fn reader(&self) -> Result<impl Reader> {
        Ok(&self.shared.tree)
    }

    fn commit(&self, writes: &[(Key, &[u8])]) -> Result<()> {
        let shared = &*self.shared;
        let costs =
            writes.iter().map(|(key, value)| key.len() + value.len() + WRITE_OVERHEAD_BYTES);
        let bytes = costs.sum::<usize>() as u64;
        let mut state = shared.wait_for(|state| {
            !shared.is_full(state) && shared.tree.l0_run_count() < LEVEL_0_RUNS_MAX
        });
        state.check()?;
        state.active_bytes += bytes;
        state.last_write = Some(Instant::now());
        let is_full = shared.is_full(&state);
        drop(state);
        let seqno = shared.seqno.next();
        for (key, value) in writes {
            shared.tree.insert(&key[..], *value, seqno);
        }
        if is_full {
            shared.changed.notify_all();
        }
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.shared.flush()?;
        self.shared.state().check()
    }
}

impl Reader for &AnyTree {
    fn get(&self, key: &Key) -> Result<bool> {
        Ok(AbstractTree::get(*self, key, SeqNo::MAX)?.is_some())
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        Ok(count(self.range(&from[..].., SeqNo::MAX, None).take(limit).map(Guard::into_inner))?)
    }
}

impl Drop for Lsm {
    fn drop(&mut self) {
        self.shared.update(|state| state.is_closing = true);
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
    }
}

impl Shared {
    fn spawn(self: &Arc<Self>, work: fn(&Self) -> lsm_tree::Result<()>) -> JoinHandle<()> {
        let shared = Arc::clone(self);
        thread::spawn(move || {
            if let Err(error) = work(&shared) {
                shared.update(|state| state.failure = Some(error.into()));
            }
        })
    }

    fn keep_flushing(&self) -> lsm_tree::Result<()> {
        let is_due =
            |state: &State| self.is_full(state) || state.active_bytes > 0 && state.is_idle();
        while self.wait_for(is_due).is_running() {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&self) -> lsm_tree::Result<()> {
        let lock = self.tree.get_flush_lock();
        self.tree.rotate_memtable();
        self.update(|state| state.active_bytes = 0);
        self.tree.flush(&lock, SeqNo::MAX)?;
        self.update(|_| ());
        Ok(())
    }

    /// Compacts whenever the tables have changed. Leveled compaction may find no step to take
    /// although level 0 is full, so one thread `rescues` the writers with a major compaction.
    fn keep_compacting(&self, rescues: bool) -> lsm_tree::Result<()> {
        let table_bytes = self.memtable_bytes.min(TABLE_BYTES_MAX);
        let strategy = || {
            let level_1_bytes = table_bytes * u64::from(LEVEL_0_TABLES);
            let growth = (self.tree.disk_space() as f32 / level_1_bytes as f32).max(2.0);
            let leveled = Leveled::default()
                .with_l0_threshold(LEVEL_0_TABLES)
                .with_table_target_size(table_bytes)
                .with_level_ratio_policy(vec![growth.powf(growth.log10().ceil().recip())]);
            Arc::new(leveled)
        };
        let version = || Some(self.tree.current_version().id());
        let mut compacted = None;
        while self
            .wait_for(|state| compacted != version() || rescues && self.is_stuck(state))
            .is_running()
        {
            if compacted == version() {
                self.tree.major_compact(table_bytes, SeqNo::MAX)?;
            } else {
                compacted = version();
                self.tree.compact(strategy(), SeqNo::MAX)?;
            }
            self.update(|_| ());
        }
        Ok(())
    }

    fn is_stuck(&self, state: &State) -> bool {
        state.is_idle()
            && self.tree.l0_run_count() >= LEVEL_0_RUNS_MAX
            && !matches!(&self.tree, AnyTree::Standard(tree) if tree.is_compacting())
    }

    fn is_full(&self, state: &State) -> bool {
        state.active_bytes >= self.memtable_bytes
    }

    /// Waits until `is_due` holds or the engine stops.
    fn wait_for(&self, is_due: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state();
        while state.is_running() && !is_due(&state) {
            state = self.changed.wait_timeout(state, POLL_INTERVAL).expect("panics abort").0;
        }
        state
    }

    /// Changes the state, and wakes all threads that wait for the state or the tables.
    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        self.changed.notify_all();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("panics abort")
    }
}

impl State {
    fn is_running(&self) -> bool {
        !self.is_closing && self.failure.is_none()
    }

    fn is_idle(&self) -> bool {
        self.last_write.is_none_or(|time| time.elapsed() >= IDLE_TIME)
    }

    fn check(&self) -> Result<()> {
        self.failure.clone().map_or(Ok(()), |error| Err(Error::Background(error)))
    }
}
