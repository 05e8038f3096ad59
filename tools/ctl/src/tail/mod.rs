//! `coraclectl tail`: prints the events in the feed of a shard, or the commands in its log.

mod line;

use std::io::{self, BufWriter, Write};
use std::thread;

use bytes::Bytes;
use coracle::error::ClientError;
use coracle::logs::limits::READ_BYTES;
use coracle::logs::{FeedPosition, Start};
use coracle::{Client, Error, EventBatch, LogIndex, Shard, ShardId};
use coracle_shard::machine::versions::schema::Encoding;
use rustix::event::{PollFd, PollFlags, poll};
use serde_json::json;

use super::CtlError;
use super::contents::{self, json};
use super::session::Session;

/// The arguments of `tail`.
#[derive(Debug, clap::Args)]
pub(super) struct TailArgs {
    /// The shard.
    #[arg(value_name = "SHARD")]
    shard: u32,
    /// Start at the oldest command, at the newest, after the newest, at an index, or at a
    /// position HISTORY:INDEX, which fails if the log was rolled back before it.
    #[arg(long, default_value = "last", value_name = "first|last|end|INDEX")]
    #[arg(value_parser = parse_start)]
    from: Start,
    /// Start at the position that a consumer has stored under this name, without changing it.
    #[arg(long, value_name = "NAME", conflicts_with = "from")]
    stored: Option<String>,
    /// Keep printing new commands until interrupted.
    #[arg(long, short)]
    follow: bool,
}

fn parse_start(text: &str) -> Result<Start, &'static str> {
    match text {
        "first" => Ok(Start::First),
        "last" => Ok(Start::Last),
        "end" => Ok(Start::End),
        _ => match text.parse() {
            Ok(index) => Ok(Start::Index(LogIndex(index))),
            Err(_) => text
                .parse()
                .map(Start::Position)
                .or(Err("expected first, last, end, an index or a position")),
        },
    }
}

/// Runs the command. It takes the result of opening the session, to report a failure as JSON too.
pub(super) fn run(
    session: Result<Session, CtlError>,
    args: &TailArgs,
    as_json: bool,
    out: &mut dyn Write,
) -> Result<(), CtlError> {
    let (shard, encoding) = (ShardId(args.shard), Encoding::Unknown);
    let mut tail =
        Tail { shard, encoding, client: None, as_json, out: BufWriter::new(out), next: None };
    let start = args.stored.clone().map_or_else(|| args.from.clone(), Start::Stored);
    let result = session.and_then(|mut it| it.client()).and_then(|client| {
        tail.show(&client, start, args.follow).or_else(|stop| tail.explain(stop))
    });
    if let (Err(error), true) = (&result, as_json) {
        // The error also goes to stderr, so a failure to write it here loses nothing.
        let _ = writeln!(tail.out, "{}", json!({"error": error.to_string()}));
    }
    result
}

/// The reason for stopping early.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Read(#[from] Error),
    #[error("cannot write to standard output: {0}")]
    Write(#[from] io::Error),
}

struct Tail<'a> {
    shard: ShardId,
    encoding: Encoding,
    /// Present until the encoding is known. It is asked for only once the shard has responded.
    client: Option<Client>,
    as_json: bool,
    out: BufWriter<&'a mut dyn Write>,
    /// The position after the commands that were printed.
    next: Option<FeedPosition>,
}

impl Tail<'_> {
    fn show(&mut self, client: &Client, start: Start, follows: bool) -> Result<(), Stop> {
        let log = client.shard::<Bytes>(self.shard).wait()?;
        if let Start::Stored(name) = &start
            && !log.feed_info().wait()?.positions.contains_key(name)
        {
            eprintln!(
                "no consumer has stored a position as {name:?}; starting at the oldest event"
            );
        }
        self.client = Some(client.clone());
        if follows { self.follow(&log, start) } else { self.read(&log, start) }
    }

    /// Prints the commands up to the present end of the log, so that it also finishes on a busy
    /// shard.
    fn read(&mut self, log: &Shard<Bytes>, mut start: Start) -> Result<(), Stop> {
        let end = log.feed_info().wait()?.end.0;
        loop {
            let batch = log.read_batch(start, READ_BYTES).wait()?;
            self.print(&batch)?;
            if batch.is_empty() || batch.end().next >= end {
                return Ok(());
            }
            start = batch.end().next.into();
        }
    }

    fn follow(&mut self, log: &Shard<Bytes>, start: Start) -> Result<(), Stop> {
        let mut events = log.follow(start).wait()?;
        exit_when_stdout_closes();
        while let Some(batch) = events.blocking_next_batch() {
            self.print(&batch?)?;
        }
        Ok(())
    }

    fn print(&mut self, batch: &EventBatch<Bytes>) -> io::Result<()> {
        if let Some(client) = self.client.take_if(|_| !batch.is_empty()) {
            self.encoding = contents::encoding_of(&client, self.shard);
        }
        let end = batch.end();
        for (index, payload) in batch.slices() {
            match (self.as_json, json::of_event(self.encoding, payload)) {
                (true, value) => {
                    let mut line = line::json(self.shard, end.history, index, payload);
                    value.into_iter().for_each(|value| line["value"] = value);
                    writeln!(self.out, "{}", json::line(&line))?;
                }
                (false, Some(value)) => writeln!(self.out, "{index}  {}", json::line(&value))?,
                (false, None) => writeln!(self.out, "{index}  {}", line::escape(payload))?,
            }
        }
        self.next = Some(end);
        self.out.flush()
    }

    /// Returns the error to report, if any.
    fn explain(&self, stop: Stop) -> Result<(), CtlError> {
        let shard = self.shard;
        Err(CtlError::Unfit(match (stop, self.next) {
            (Stop::Write(error), _) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            (Stop::Read(Error::Gone { first, .. }), _) => format!(
                "shard {shard} no longer has the commands at that position; to skip them, use \
                 --from {first}"
            ),
            (Stop::Read(Error::RolledBack { from, .. }), _) => format!(
                "shard {shard} was restored, recovered or set up again, and the commands that were \
                 read from index {from} on may be undone; discard them, and read from there"
            ),
            (Stop::Read(Error::NotApplied(error @ ClientError::NoLog(_))), _) => {
                format!("{error}; `coraclectl inspect` shows the Raft log of any shard")
            }
            (Stop::Read(error), Some(next)) => format!("{error}; to continue, use --from {next}"),
            (stop, _) => stop.to_string(),
        }))
    }
}

/// Ends the process when the reader of its pipe exits. On an idle shard, no write would notice.
fn exit_when_stdout_closes() {
    // Without the thread, the next write still ends the command.
    let _ = thread::Builder::new().spawn(|| {
        let stdout = io::stdout();
        // Errors and hangups are reported although no event is requested.
        let mut watched = [PollFd::new(&stdout, PollFlags::empty())];
        if rustix::io::retry_on_intr(|| poll(&mut watched, None)).is_ok() {
            std::process::exit(0);
        }
    });
}
