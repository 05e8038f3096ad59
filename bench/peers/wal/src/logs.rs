//! The logs under test, and the ways in which a tokio task can call a blocking one.

use std::fmt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use clap::ValueEnum;
use coracle::wal::{SharedLog, SharedLogOptions};
use tokio::sync::oneshot;
use tokio::task::{block_in_place, spawn_blocking};

use crate::Failure;
use crate::peers::{Peer, Record};

#[derive(Clone, Copy, ValueEnum)]
pub enum Subject {
    Coracle,
    CoracleNew,
    OkaywalSpawn,
    OkaywalInPlace,
    RaftEngineSpawn,
    RaftEngineInPlace,
    OkaywalBatched,
    RaftEngineBatched,
}

impl Subject {
    pub fn open(self, dir: &Path, writers: usize, spin: Option<Duration>) -> Result<Log, Failure> {
        let okaywal = || Peer::okaywal(dir).map(Arc::new);
        let raft_engine = |groups| Peer::raft_engine(dir, groups).map(Arc::new);
        Ok(match self {
            Self::Coracle | Self::CoracleNew => {
                let mut options = SharedLogOptions::default();
                options.spin = spin.unwrap_or(options.spin);
                let log = SharedLog::open_with(dir, options).wait()?;
                if matches!(self, Self::Coracle) {
                    prefill(&log)?;
                }
                Log::Coracle(log)
            }
            Self::OkaywalSpawn => Log::Spawn(okaywal()?),
            Self::OkaywalInPlace => Log::InPlace(okaywal()?),
            Self::OkaywalBatched => Log::Batched(Batcher::start(okaywal()?)),
            Self::RaftEngineSpawn => Log::Spawn(raft_engine(writers)?),
            Self::RaftEngineInPlace => Log::InPlace(raft_engine(writers)?),
            Self::RaftEngineBatched => Log::Batched(Batcher::start(raft_engine(1)?)),
        })
    }
}

/// Writes and trims 64 MiB, so that the log has files to reuse, as the peers have after opening.
fn prefill(log: &SharedLog) -> Result<(), Failure> {
    let record = vec![0; 1 << 20];
    for _ in 0..64 {
        log.append(&record).wait()?;
    }
    Ok(log.trim(log.end()).wait()?)
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

pub enum Log {
    Coracle(SharedLog),
    Spawn(Arc<Peer>),
    InPlace(Arc<Peer>),
    Batched(Batcher),
}

impl Log {
    /// Appends a record and waits until it is durable.
    pub async fn append(&self, writer: usize, record: &Record) -> Result<(), Failure> {
        match self {
            Self::Coracle(log) => Ok(log.append(record).await.map(drop)?),
            Self::Spawn(peer) => {
                let (peer, record) = (peer.clone(), record.clone());
                spawn_blocking(move || peer.append(writer, &[record])).await?
            }
            Self::InPlace(peer) => {
                block_in_place(|| peer.append(writer, std::slice::from_ref(record)))
            }
            Self::Batched(batcher) => batcher.append(record.clone()).await,
        }
    }

    /// Discards all durable records. Blocking.
    pub fn trim(&self) -> Result<(), Failure> {
        match self {
            Self::Coracle(log) => Ok(log.trim(log.end()).wait()?),
            Self::Spawn(peer) | Self::InPlace(peer) | Self::Batched(Batcher { peer, .. }) => {
                peer.trim()
            }
        }
    }
}

/// A thread that writes all waiting records to a peer in one call.
pub struct Batcher {
    peer: Arc<Peer>,
    queue: Option<mpsc::Sender<(Record, oneshot::Sender<()>)>>,
    thread: Option<JoinHandle<()>>,
}

impl Batcher {
    fn start(peer: Arc<Peer>) -> Self {
        let (queue, queued) = mpsc::channel::<(Record, oneshot::Sender<()>)>();
        let log = peer.clone();
        let thread = thread::spawn(move || {
            while let Ok(first) = queued.recv() {
                let (records, replies): (Vec<_>, Vec<_>) =
                    std::iter::once(first).chain(queued.try_iter()).unzip();
                if let Err(error) = log.append(0, &records) {
                    return eprintln!("{error}");
                }
                for reply in replies {
                    let _ = reply.send(()); // the task is gone only if the run has failed
                }
            }
        });
        Self { peer, queue: Some(queue), thread: Some(thread) }
    }

    async fn append(&self, record: Record) -> Result<(), Failure> {
        let (reply, durable) = oneshot::channel();
        self.queue.as_ref().ok_or("the log is closed")?.send((record, reply))?;
        Ok(durable.await?)
    }
}

impl Drop for Batcher {
    fn drop(&mut self) {
        self.queue = None;
        self.thread.take().map(JoinHandle::join);
    }
}
