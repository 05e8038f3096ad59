//! Runs a workload on an etcd cluster, with one task per request in flight.

use std::sync::Arc;

use etcd_client::{Client, Compare, CompareOp, GetOptions, KvClient, Txn, TxnOp};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::error::{Error, Result};
use crate::workload::{Key, Operation, Phase, SCAN_RECORDS_MAX, hex, key, mix};

const CONNECTIONS_PER_ENDPOINT: usize = 4;

pub struct Etcd {
    connections: Vec<KvClient>,
    in_flight: usize,
    runtime: Runtime,
}

impl Etcd {
    pub fn connect(endpoints: &[String], in_flight: usize, threads: usize) -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
        let connect = async |endpoint| -> Result<KvClient> {
            let mut client = Client::connect([endpoint], None).await?;
            client.status().await?; // the connection is only opened by the first request
            Ok(client.kv_client().max_decoding_message_size(usize::MAX))
        };
        let endpoints = endpoints.iter().cycle().take(endpoints.len() * CONNECTIONS_PER_ENDPOINT);
        let connections =
            endpoints.map(|endpoint| runtime.block_on(connect(endpoint))).collect::<Result<_>>()?;
        Ok(Self { connections, in_flight, runtime })
    }

    /// Returns the number of operations that all tasks completed.
    pub fn run(&self, phase: &Arc<Phase>) -> Result<u64> {
        self.runtime.block_on(async {
            let mut tasks = JoinSet::new();
            for (client, kv) in (0..self.in_flight).zip(self.connections.iter().cycle()) {
                tasks.spawn(run_client(kv.clone(), Arc::clone(phase), client));
            }
            let mut operations = 0;
            while let Some(result) = tasks.join_next().await {
                operations += result.expect("panics abort")?;
            }
            Ok(operations)
        })
    }
}

async fn run_client(mut kv: KvClient, phase: Arc<Phase>, client: usize) -> Result<u64> {
    let mut rng = phase.rng(client);
    let mut operations = 0;
    while let Some(operation) = phase.next(&mut rng) {
        match operation {
            Operation::Read(record) => {
                read(&mut kv, key(record), None).await?;
            }
            Operation::Scan(record, limit) => {
                let range = GetOptions::new().with_range(scan_end(record, phase.records));
                read(&mut kv, key(record), Some(range.with_limit(limit as i64))).await?;
            }
            Operation::Insert(record, value) => {
                kv.put(key(record), value, None).await?;
                phase.acknowledge([record]);
            }
            Operation::Update(record, value) => {
                kv.put(key(record), value, None).await?;
            }
            Operation::ReadModifyWrite(record, value) => {
                let key = key(record);
                let revision = read(&mut kv, key, None).await?;
                let is_unchanged = Compare::mod_revision(key, CompareOp::Equal, revision);
                let put = TxnOp::put(key, value, None);
                kv.txn(Txn::new().when([is_unchanged]).and_then([put])).await?;
            }
        }
        operations += 1;
        if phase.is_over() {
            break;
        }
    }
    Ok(operations)
}

/// Reads linearizably, and returns the revision of the first record.
async fn read(kv: &mut KvClient, key: Key, options: Option<GetOptions>) -> Result<i64> {
    let response = kv.get(key, options).await?;
    Ok(response.kvs().first().ok_or(Error::Missing(key))?.mod_revision())
}

/// Returns the end of a range that holds about three times the records of the longest scan. etcd
/// visits every key of a range, whatever the limit.
fn scan_end(record: u64, records: u64) -> Key {
    let width = (u64::MAX / records).saturating_mul(3 * SCAN_RECORDS_MAX as u64);
    hex(mix(record).saturating_add(width))
}
