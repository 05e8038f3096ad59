//! `--via client`: the load comes from a [`Client`] in a child process.
//!
//! The child is this program with a hidden subcommand. It writes one [`Message`] per line to its
//! standard output.

use std::io::{self, BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use coracle::{BatchError, Client, ClientError, CommittedBatch, NodeId, Pending, ShardId};
use serde::{Deserialize, Serialize};

use super::cluster::fill_batch;
use super::drive::{Demand, Target, drive_with_marks};
use super::meter::{Driven, Mark, processor_time};
use super::produce::produce;

/// The name of the child's subcommand.
pub const SUBCOMMAND: &str = "embedded-client";
/// The client's timeout, long enough to cover the cluster's first elections.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Options of the child.
#[derive(Args, Debug)]
pub struct ChildArgs {
    /// The job, as JSON
    job: String,
}

/// The task of the child.
#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    /// The peer addresses of the nodes.
    pub addresses: Vec<String>,
    /// The load.
    pub demand: Demand,
    /// Commands per batch, or `None` to use producers.
    pub batch: Option<u32>,
}

#[derive(Serialize, Deserialize)]
enum Message {
    Mark(Mark),
    Done(Box<Driven>),
}

/// Runs `job` in a child process. The CPU time in the result is the sum of both processes.
///
/// # Errors
/// Fails if the child cannot be started or exits with an error. The child prints its own error.
pub fn run_in_child(job: &Job, each_second: impl FnMut(u64, u64)) -> io::Result<Driven> {
    let mut child = Command::new(std::env::current_exe()?)
        .args([SUBCOMMAND, &serde_json::to_string(job)?])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let output = child.stdout.take().expect("the output is piped");
    let driven = follow(BufReader::new(output), processor_time, each_second);
    let status = child.wait()?;
    if status.success() { driven } else { Err(io::Error::other(status.to_string())) }
}

/// Reads the child's messages, and adds the CPU time that `clock` reports between the begin and end
/// marks.
fn follow(
    messages: impl BufRead,
    mut clock: impl FnMut() -> Duration,
    mut each_second: impl FnMut(u64, u64),
) -> io::Result<Driven> {
    let (mut began, mut ended) = (Duration::ZERO, Duration::ZERO);
    for line in messages.lines() {
        match serde_json::from_str(&line?)? {
            Message::Mark(Mark::Begin) => began = clock(),
            Message::Mark(Mark::Second { number, commits }) => each_second(number, commits),
            Message::Mark(Mark::End) => ended = clock(),
            Message::Done(mut driven) => {
                driven.processor_time += ended.saturating_sub(began);
                return Ok(*driven);
            }
        }
    }
    Err(io::Error::other("it sent no result"))
}

/// Runs the job in the child process.
///
/// # Errors
/// If the job is malformed, the cluster cannot be reached, or the load fails.
pub fn run_child(args: &ChildArgs) -> Result<(), Box<dyn std::error::Error>> {
    let Job { addresses, demand, batch } = serde_json::from_str(&args.job)?;
    let client = Client::builder(addresses).timeout(TIMEOUT).connect().wait()?;
    let mark = |mark| report(&Message::Mark(mark));
    let driven = match batch {
        Some(batch) => {
            drive_with_marks(&Batches { client, commands: batch as usize }, demand, mark)?
        }
        None => produce(&client, demand, mark)?,
    };
    report(&Message::Done(Box::new(driven)));
    Ok(())
}

/// Sends a message to the parent. Ends the process if the parent is gone.
fn report(message: &Message) {
    let line = serde_json::to_string(message).expect("a message is valid JSON");
    if writeln!(io::stdout(), "{line}").is_err() {
        std::process::exit(1);
    }
}

/// A `Target` that proposes batches through a `Client`. The client finds the leaders itself, so the
/// target reports a single node.
struct Batches {
    client: Client,
    commands: usize,
}

impl Target for Batches {
    type Reply = CommittedBatch;
    type Error = BatchError<ClientError>;
    type Answer = Pending<CommittedBatch, Self::Error>;

    fn request(&self, _: usize, shard: ShardId, payload: Bytes) -> Self::Answer {
        self.client.propose_batch(shard, fill_batch(self.commands, &payload))
    }

    fn place(&self, _: NodeId) -> Option<usize> {
        None
    }

    fn nodes(&self) -> usize {
        1
    }

    fn commands(&self) -> u64 {
        self.commands as u64
    }

    fn probe(&self, _: usize, shard: ShardId) -> Self::Answer {
        self.client.propose_batch(shard, fill_batch(1, &[]))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_result_has_the_processor_time_of_both_processes() {
        let mut sent = Driven { processor_time: Duration::from_secs(3), ..Driven::default() };
        sent.latency.record_n(250_000, 7).unwrap();
        let marks = [Mark::Begin, Mark::Second { number: 1, commits: 7 }, Mark::End];
        let messages =
            marks.map(Message::Mark).into_iter().chain([Message::Done(sent.clone().into())]);
        let lines: Vec<_> = messages.map(|it| serde_json::to_string(&it).unwrap()).collect();
        let (mut readings, mut seconds) = ([10, 14].into_iter(), Vec::new());
        let clock = || Duration::from_secs(readings.next().unwrap());
        let each_second = |number, commits| seconds.push((number, commits));
        let driven = follow(lines.join("\n").as_bytes(), clock, each_second).unwrap();
        assert_eq!((driven.processor_time.as_secs(), seconds), (7, vec![(1, 7)]));
        assert_eq!(driven.latency, sent.latency);
        assert!(follow(lines[..3].join("\n").as_bytes(), processor_time, |_, _| {}).is_err());
    }
}
