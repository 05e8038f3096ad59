//! One node: a single-threaded runtime with a replica of every group, and the load on the groups
//! that it leads.

use std::collections::VecDeque;
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt;
use openraft::impls::OneshotResponder;
use openraft::raft::WriteOption;
use openraft::{Config, SnapshotPolicy};
use tokio::task::{JoinSet, LocalSet, coop::unconstrained};

use crate::link::Link;
use crate::machine::{Machine, Raft};
use crate::network::Network;
use crate::store::Store;
use crate::types::{Command, NODES, voters};
use crate::wal::Wal;
use crate::{Args, Result};

/// How long the first election of a group may take.
const ELECTED_WITHIN: Duration = Duration::from_secs(30);
/// Interval for polling whether the election has finished.
const ELECTION_POLL: Duration = Duration::from_millis(20);

/// State that the main thread shares with a node.
#[derive(Default)]
#[repr(align(128))]
pub struct Control {
    /// Commands that this node has acknowledged.
    pub acknowledged: AtomicU64,
    /// Set by the main thread to make the node stop sending writes.
    pub stop: AtomicBool,
}

/// A report from a node to the main thread.
pub enum Event {
    /// The load has started.
    Started,
    /// The load has ended. `applied` counts the commands applied by the groups that the node leads.
    Ended { applied: u64 },
}

/// The settings and connections that a node needs to run.
pub struct Node {
    pub id: usize,
    pub args: &'static Args,
    /// The connections to the other nodes, with their ids.
    pub streams: Vec<(usize, TcpStream)>,
    pub control: &'static Control,
    pub events: Sender<Result<Event>>,
}

impl Node {
    /// Runs the node until the process ends.
    pub fn run(mut self) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        LocalSet::new().block_on(&runtime.expect("a runtime can be created"), async {
            let ended = self.load().await;
            let _ = self.events.send(ended);
            // Keep running, because the other nodes may still need this one as a follower.
            std::future::pending().await
        })
    }

    async fn load(&mut self) -> Result<Event> {
        let Self { id, args, control, .. } = *self;
        let (groups, machines) = self.start_groups().await?;
        let led: Vec<Raft> = groups.iter().skip(id).step_by(NODES).cloned().collect();
        let mut tasks = JoinSet::new();
        for raft in &led {
            tasks.spawn_local(elect(raft.clone(), control));
        }
        join(&mut tasks).await?;

        // The in-flight requests are divided among the groups round-robin. With fewer requests than
        // groups, each client sends to several groups in turn.
        let (requests, shards) = (args.in_flight / args.batch.unwrap_or(1), args.shards);
        let windows = (id..shards.min(requests)).step_by(NODES);
        let clients = windows.len();
        for (client, group) in windows.enumerate() {
            let groups = led.iter().skip(client).step_by(clients).cloned().collect();
            let window = (requests - group).div_ceil(shards);
            // Do not preempt a client while it replaces completed requests, so that its writes
            // reach openraft together.
            tasks.spawn_local(unconstrained(Client { groups, window, args, control }.run()));
        }
        let _ = self.events.send(Ok(Event::Started));
        join(&mut tasks).await?;
        Ok(Event::Ended {
            applied: machines.iter().skip(id).step_by(NODES).map(Machine::applied).sum(),
        })
    }

    async fn start_groups(&mut self) -> Result<(Rc<[Raft]>, Vec<Machine>)> {
        let Args { dir, shards, pipeline, .. } = self.args;
        let wal = Wal::start(dir).map_err(|error| {
            format!("cannot create a log with O_DIRECT in {}: {error}", dir.display())
        })?;
        let config = Arc::new(config(*shards as u64).validate()?);
        let links: Rc<[Rc<Link>]> = (0..NODES).map(|_| Rc::default()).collect();
        let (mut groups, mut machines) = (Vec::new(), Vec::new());
        for group in 0..*shards as u32 {
            let network = Network { group, links: Rc::clone(&links), pipeline: pipeline.get() };
            let (store, machine) = (Store::new(group, Rc::clone(&wal)), Machine::default());
            machines.push(machine.clone());
            groups.push(
                Raft::new(self.id as u64, Arc::clone(&config), network, store, machine).await?,
            );
        }
        let groups: Rc<[Raft]> = groups.into();
        for (other, stream) in self.streams.drain(..) {
            links[other].start(stream, Rc::clone(&groups))?;
        }
        Ok((groups, machines))
    }
}

/// Returns the tuned configuration. The README gives the reasons.
fn config(groups: u64) -> Config {
    let entries_between_snapshots = (16_384 / groups).max(256);
    Config {
        heartbeat_interval: 2_000,
        heartbeat_min_interval: Some(2_000),
        election_timeout_min: 20_000,
        election_timeout_max: 40_000,
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(entries_between_snapshots),
        max_in_snapshot_log_to_keep: entries_between_snapshots,
        replication_lag_threshold: 4 * entries_between_snapshots,
        purge_batch_size: entries_between_snapshots.min(1024),
        ..Config::default()
    }
}

/// Makes this node the leader of a group, and commits one command.
async fn elect(raft: Raft, control: &Control) -> Result<()> {
    raft.initialize(voters()).await?;
    let deadline = Instant::now() + ELECTED_WITHIN;
    // Writes are refused until the node is elected and has its lease.
    while let Err(error) = raft.client_write(Command(Bytes::new())).await {
        if Instant::now() > deadline {
            return Err(error.into());
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
    control.acknowledged.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

async fn join(tasks: &mut JoinSet<Result<()>>) -> Result<()> {
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(())
}

/// Keeps `window` requests in flight, and sends them to its groups in turn.
struct Client {
    groups: Vec<Raft>,
    window: usize,
    args: &'static Args,
    control: &'static Control,
}

impl Client {
    async fn run(self) -> Result<()> {
        let value: &'static [u8] = vec![b'v'; self.args.value_bytes].leak();
        let command = || Command(Bytes::from_static(value));
        let Some(batch) = self.args.batch else {
            let send = async |raft: &Raft| {
                let (responder, answer) = OneshotResponder::new_pair();
                raft.client_write_ff(command(), Some(responder)).await?;
                Ok(async { Ok(answer.await?.map(|_| 1)?) })
            };
            return self.keep_in_flight(send).await;
        };
        let send = async |raft: &Raft| {
            let commands = (0..batch).map(|_| command());
            let mut results = raft.client_write_many(commands, WriteOption::default()).await?;
            Ok(async move {
                let mut acknowledged = 0;
                while let Some(result) = results.try_next().await? {
                    result?;
                    acknowledged += 1;
                }
                Ok(acknowledged)
            })
        };
        self.keep_in_flight(send).await
    }

    /// Keeps `window` requests in flight until the load is stopped. Like `coracle-bench embedded`,
    /// waits only for the oldest request before sending the next.
    async fn keep_in_flight<A: Future<Output = Result<u64>>>(
        &self,
        send: impl AsyncFn(&Raft) -> Result<A>,
    ) -> Result<()> {
        let mut answers = VecDeque::with_capacity(self.window);
        for raft in self.groups.iter().cycle() {
            if !self.control.stop.load(Ordering::Relaxed) {
                answers.push_back(send(raft).await?);
                if answers.len() < self.window {
                    continue;
                }
            }
            let Some(answer) = answers.pop_front() else { break };
            self.control.acknowledged.fetch_add(answer.await?, Ordering::Relaxed);
        }
        Ok(())
    }
}
