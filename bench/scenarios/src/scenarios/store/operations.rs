//! [`Operations`]: performs the operations of a workload on the store, and checks each read.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use coracle::Call;
use coracle::store::{self, KeyRange, StoreClient, WriteBatch};
use coracle_bench::driver::Kind;
use coracle_bench::frame::Fallible;

use super::LoadArgs;
use super::ycsb::{Generator, Operation, Workload, belongs_to, key};

/// The number of jobs in a queue, once it has filled.
const QUEUE_JOBS: u64 = 16;
/// The life of a key that expires.
const TTL: Duration = Duration::from_secs(10);

/// The workload on one store. It remembers the inserted records from one phase to the next.
pub struct Operations {
    store: StoreClient,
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
}

impl Operations {
    pub fn new(store: StoreClient, args: LoadArgs) -> Self {
        let state = State {
            generator: Generator::new(args.records, args.distribution),
            value: vec![0; args.value_bytes as usize],
            next_record: 0,
            inserting: BTreeSet::new(),
            next_jobs: vec![0; args.in_flight as usize],
        };
        Self { store, state: RefCell::new(state) }
    }

    /// Performs the next operation of `client`. Fails if it does, or if it reads a wrong value.
    pub async fn perform(&self, client: u32, workload: Workload) -> Fallible<Kind> {
        let operation = {
            let state = &mut *self.state.borrow_mut();
            let stored = state.inserting.first().copied().unwrap_or(state.next_record);
            state.generator.operation(workload, stored)
        };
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
                check(record, pairs.first().map(|(_, value)| &value[..]))?;
            }
        }
        let is_read = matches!(operation, Operation::Read(_) | Operation::Scan(..));
        Ok(if is_read { Kind::Read } else { Kind::Write })
    }

    async fn requeue(&self, queue: u32) -> Fallible {
        // The first part keeps a queue in one range, and the tag gives its jobs one hash.
        let prefix = [&key(queue.into())[..], format!("{{{queue}}}").as_bytes()].concat();
        let job = |number: u64| [&prefix[..], &number.to_be_bytes()].concat();
        let next = self.state.borrow().next_jobs[queue as usize];
        let mut batch = self.with_value(next, |value| WriteBatch::new().put(job(next), value));
        if let Some(oldest) = next.checked_sub(QUEUE_JOBS) {
            let shard = self.store.shard_of(&prefix);
            let head = self.store.scan_shard(shard, KeyRange::prefix(&prefix), 1).await?;
            if !head.first().is_some_and(|(_, value)| belongs_to(value, oldest)) {
                return Err(format!("queue {queue} does not start with its oldest job").into());
            }
            batch = batch.delete(job(oldest));
        }
        self.store.apply(batch).await?;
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

    async fn read(&self, record: u64) -> Fallible {
        check(record, self.store.get(key(record)).await?.as_deref())
    }

    fn put(&self, record: u64) -> Call<(), store::Error> {
        self.with_value(record, |value| self.store.put(key(record), value))
    }

    fn with_value<T>(&self, record: u64, take: impl FnOnce(&[u8]) -> T) -> T {
        let State { generator, value, .. } = &mut *self.state.borrow_mut();
        generator.fill(record, value);
        take(value)
    }
}

fn check(record: u64, value: Option<&[u8]>) -> Fallible {
    match value {
        Some(value) if belongs_to(value, record) => Ok(()),
        _ => Err(format!("record {record} is missing or has a wrong value").into()),
    }
}
