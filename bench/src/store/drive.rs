//! [`Driver`]: keeps a fixed number of operations in flight from one thread, and checks each read.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle::store::{KeyRange, Pending, StoreClient, WriteBatch};
use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use hdrhistogram::Histogram;

use super::LoadArgs;
use super::error::StoreError;
use super::ycsb::{Generator, Operation, Workload, belongs_to, key};
use crate::harness::wait::Deadline;
use crate::interrupt::Interrupted;
use crate::latency::latency_histogram;

/// Longer than any run. Each operation has the client's timeout.
const FOREVER: Duration = Duration::from_secs(365 * 86_400);

/// The number of jobs in a queue, once it has filled.
const QUEUE_JOBS: u64 = 16;
/// The life of a key that expires.
const TTL: Duration = Duration::from_secs(10);

/// The load generator. It remembers the inserted records from one phase to the next.
pub struct Driver {
    store: StoreClient,
    args: LoadArgs,
    state: RefCell<State>,
}

struct State {
    generator: Generator,
    value: Vec<u8>,
    next_record: u64,
    /// The unacknowledged inserts, if the workload also reads.
    inserting: BTreeSet<u64>,
    /// The number of the next job in each client's queue.
    next_jobs: Vec<u64>,
    latency: Histogram<u64>,
}

impl Driver {
    pub fn new(store: StoreClient, args: LoadArgs) -> Self {
        let state = State {
            generator: Generator::new(args.records, args.distribution),
            value: vec![0; args.value_bytes as usize],
            next_record: 0,
            inserting: BTreeSet::new(),
            next_jobs: vec![0; args.in_flight as usize],
            latency: latency_histogram(),
        };
        Self { store, args, state: RefCell::new(state) }
    }

    /// Runs `workload` until `stop` is set or the records are loaded, and then waits for the
    /// operations in flight. Returns the latencies of all operations, in nanoseconds.
    ///
    /// # Errors
    /// An operation failed, or a read returned a wrong value.
    pub fn run(
        &mut self,
        workload: Workload,
        stop: &AtomicBool,
    ) -> Result<Histogram<u64>, StoreError> {
        let clients = (0..self.args.in_flight).map(|number| self.client(number, workload, stop));
        let all = FuturesUnordered::from_iter(clients).try_collect::<()>();
        Deadline::after(FOREVER).wait(all).ok_or(Interrupted)??;
        Ok(std::mem::replace(&mut self.state.get_mut().latency, latency_histogram()))
    }

    async fn client(
        &self,
        number: u32,
        workload: Workload,
        stop: &AtomicBool,
    ) -> Result<(), StoreError> {
        let mut began = Instant::now();
        while let Some(operation) = self.next(workload) {
            self.perform(number, operation, workload).await?;
            let ended = Instant::now();
            self.state.borrow_mut().latency.saturating_record((ended - began).as_nanos() as u64);
            began = ended;
            // Check this last, so that a phase has operations even if its thread starts late.
            if stop.load(Ordering::Relaxed) {
                break;
            }
        }
        Ok(())
    }

    fn next(&self, workload: Workload) -> Option<Operation> {
        let state = &mut *self.state.borrow_mut();
        let stored = state.inserting.first().copied().unwrap_or(state.next_record);
        let is_loaded = workload == Workload::Load && stored >= self.args.records;
        (!is_loaded).then(|| state.generator.operation(workload, stored))
    }

    async fn perform(
        &self,
        client: u32,
        operation: Operation,
        workload: Workload,
    ) -> Result<(), StoreError> {
        match operation {
            Operation::Insert => {
                let record = self.begin_insert(workload);
                self.put(record).await?;
                self.state.borrow_mut().inserting.remove(&record);
            }
            Operation::Read(record) => self.read(record).await?,
            Operation::Update(record) => self.put(record).await?,
            Operation::Modify(record) => {
                self.read(record).await?;
                self.put(record).await?;
            }
            Operation::Requeue => self.requeue(client).await?,
            Operation::PutExpiring(number) => {
                let key = [&key(number)[..], b"/lease"].concat();
                self.with_value(number, |value| self.store.put_expiring(key, value, TTL)).await?;
            }
            Operation::Scan(record, limit) => {
                let pairs =
                    self.store.scan(KeyRange::all().at_or_after(key(record)), limit).await?;
                if !pairs.first().is_some_and(|(_, value)| belongs_to(value, record)) {
                    return Err(StoreError::WrongRecord(record));
                }
            }
        }
        Ok(())
    }

    async fn requeue(&self, queue: u32) -> Result<(), StoreError> {
        // The first part keeps a queue in one range, and the tag gives its jobs one hash.
        let prefix = [&key(queue.into())[..], format!("{{{queue}}}").as_bytes()].concat();
        let job = |number: u64| [&prefix[..], &number.to_be_bytes()].concat();
        let next = self.state.borrow().next_jobs[queue as usize];
        let mut batch = self.with_value(next, |value| WriteBatch::new().put(job(next), value));
        if let Some(oldest) = next.checked_sub(QUEUE_JOBS) {
            let shard = self.store.shard_of(&prefix);
            let head = self.store.scan_shard(shard, KeyRange::prefix(&prefix), 1).await?;
            if !head.first().is_some_and(|(_, value)| belongs_to(value, oldest)) {
                return Err(StoreError::WrongJob(queue));
            }
            batch = batch.delete(job(oldest));
        }
        self.store.write(batch).await?;
        self.state.borrow_mut().next_jobs[queue as usize] += 1;
        Ok(())
    }

    fn begin_insert(&self, workload: Workload) -> u64 {
        let state = &mut *self.state.borrow_mut();
        if workload != Workload::Load {
            state.inserting.insert(state.next_record);
        }
        state.next_record += 1;
        state.next_record - 1
    }

    async fn read(&self, record: u64) -> Result<(), StoreError> {
        let value = self.store.get(key(record)).await?;
        value
            .is_some_and(|value| belongs_to(&value, record))
            .then_some(())
            .ok_or(StoreError::WrongRecord(record))
    }

    fn put(&self, record: u64) -> Pending<()> {
        self.with_value(record, |value| self.store.put(key(record), value))
    }

    fn with_value<T>(&self, record: u64, take: impl FnOnce(&[u8]) -> T) -> T {
        let State { generator, value, .. } = &mut *self.state.borrow_mut();
        generator.fill(record, value);
        take(value)
    }
}
