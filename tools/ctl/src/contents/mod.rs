//! The commands that show what is in a shard, call its machine, and trim its feed or its outbox.
//! They need none of the embedder's code.

mod calls;
pub(super) mod json;
mod keys;
mod messages;

use std::io::{self, Write};

use bytes::Bytes;
use clap::Subcommand;
use coracle::error::ClientError;
use coracle::internals::inspection::{Page, Request, TableName, inspect};
use coracle::internals::untyped::name_by_key;
use coracle::logs::Info;
use coracle::{Client, Error, Shard, ShardId};
use coracle_shard::apply::inspection::{Inspection, Timers};
use coracle_shard::machine::versions::schema::Encoding;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use self::calls::{QueryArgs, WriteArgs};
use self::keys::KeyType;
use self::messages::MessagesArgs;
use super::date::utc;
use super::session::Session;
use super::show::{escape, table};
use super::{CtlError, Done};

#[derive(Debug, Subcommand)]
pub(super) enum ContentsCommand {
    /// Apply a command, in JSON, to a shard with a typed machine, and print the reply.
    ///
    /// The exit code is 3 if the machine refuses the command, and 4 if it may have been applied although there is no
    /// reply.
    Write(WriteArgs),
    /// Ask a shard with a typed machine a query, in JSON, and print the answer.
    ///
    /// The exit code is 3 if the machine refuses the query.
    Query(QueryArgs),
    /// Print the name of the shard that a key chooses in a group or a fixed kind.
    Locate {
        /// The name of the group or the fixed kind.
        group: String,
        /// The key, as text.
        #[arg(allow_negative_numbers = true)]
        key: String,
    },
    /// Print the fields of a shard's typed machine as JSON.
    Fields {
        /// The shard, by number or name.
        #[arg(value_name = "SHARD")]
        shard: u32,
    },
    /// List the tables of a shard, with the types of their keys.
    Tables {
        /// The shard, by number or name.
        #[arg(value_name = "SHARD")]
        shard: u32,
    },
    /// Print the rows of a table in the order of their keys, as one JSON document per line.
    ///
    /// A store has one table, named keys. Each page of rows is read at one moment.
    Rows(RowsArgs),
    /// List the timers of a shard, the next one first.
    Timers {
        /// The shard, by number or name.
        #[arg(value_name = "SHARD")]
        shard: u32,
        /// Show at most this many.
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
    },
    /// Show the extent of a shard's feed, and the positions that its consumers have stored.
    Consumers {
        /// The shard, by number or name.
        #[arg(value_name = "SHARD")]
        shard: u32,
        /// Remove the position of this consumer first. The shard may then drop the events that it has not read.
        #[arg(long, value_name = "NAME")]
        remove: Option<String>,
    },
    /// Drop the oldest events of a shard's feed.
    Trim(TrimArgs),
    /// Show the messages that a shard has yet to deliver to other shards, or decide on stuck ones.
    Messages(MessagesArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct RowsArgs {
    /// The shard, by number or name.
    #[arg(value_name = "SHARD")]
    shard: u32,
    /// The table.
    table: String,
    /// Only the row with this key. Give each part of a tuple on its own; the first parts select all
    /// rows that start with them. Bytes are text, or hex: and their digits.
    #[arg(allow_negative_numbers = true)]
    key: Vec<String>,
    /// Take the last KEY as the start of a text or of bytes.
    #[arg(long, requires = "key")]
    prefix: bool,
    /// Print at most this many rows; 0 prints all.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u64,
}

#[derive(Debug, clap::Args)]
pub(super) struct TrimArgs {
    /// The shard, by number or name.
    #[arg(value_name = "SHARD")]
    shard: u32,
    /// Drop the events before this number [default: those that all consumers have read].
    #[arg(long, value_name = "NUMBER")]
    before: Option<u64>,
    /// Also drop events that a consumer has not read, or that no consumer is known for.
    #[arg(long, requires = "before")]
    yes: bool,
}

/// Runs a command, and returns its output with its exit code. `rows` writes its lines to `out` as they arrive.
pub(super) fn run(
    session: &mut Session,
    command: &ContentsCommand,
    out: &mut dyn Write,
) -> Result<Option<(Done, u8)>, CtlError> {
    let client = session.client()?;
    let of = |shard: &u32| Contents { client: &client, shard: ShardId(*shard) };
    match command {
        ContentsCommand::Write(args) => return of(&args.shard).write(args).map(Some),
        ContentsCommand::Query(args) => return of(&args.shard).query(args).map(Some),
        ContentsCommand::Locate { group, key } => locate(&client, group, key),
        ContentsCommand::Fields { shard } => of(shard).show_fields(),
        ContentsCommand::Tables { shard } => of(shard).show_tables(),
        ContentsCommand::Rows(args) => return of(&args.shard).print_rows(args, out).map(|()| None),
        ContentsCommand::Timers { shard, limit } => of(shard).show_timers(*limit),
        ContentsCommand::Consumers { shard, remove: None } => of(shard).show_consumers(),
        ContentsCommand::Consumers { shard, remove: Some(name) } => of(shard).remove_consumer(name),
        ContentsCommand::Trim(args) => of(&args.shard).trim(args),
        ContentsCommand::Messages(args) => of(&args.shard).messages(args),
    }
    .map(|done| Some((done, 0)))
}

fn locate(client: &Client, name: &str, key: &str) -> Result<Done, CtlError> {
    let group = client
        .group::<Bytes>(name)
        .wait()
        .map_err(|it| CtlError::Unfit(escape(&it.to_string())))?;
    let name = name_by_key(name, group.shards().len() as u32, key.as_bytes());
    Ok(Done {
        text: escape(&name) + "\n",
        json: json!({"name": name, "shard": group.by_key(key).id().0}),
    })
}

/// Returns how `shard` encodes its events, as far as it tells.
pub(super) fn encoding_of(client: &Client, shard: ShardId) -> Encoding {
    Contents { client, shard }.timers(u64::MAX).map_or(Encoding::Unknown, |it| it.encoding)
}

struct Contents<'a> {
    client: &'a Client,
    shard: ShardId,
}

impl Contents<'_> {
    fn fail(&self, reason: impl ToString) -> CtlError {
        CtlError::Unfit(format!("shard {}: {}", self.shard, escape(&reason.to_string())))
    }

    fn ask(&self, what: Inspection<'_>) -> Result<Bytes, CtlError> {
        inspect(self.client, self.shard, what).map_err(|error| match error {
            ClientError::NoLog(_) => self.fail("its state machine has no tables, timers or feed"),
            other => self.fail(other),
        })
    }

    fn timers(&self, skipped: u64) -> Result<Timers, CtlError> {
        let timers = Timers::decode(self.ask(Inspection::Timers(skipped))?);
        timers
            .ok_or_else(|| self.fail("its leader runs an older release: finish the upgrade first"))
    }

    fn page(&self, request: &Request) -> Result<Page, CtlError> {
        Page::decode(&self.ask(Inspection::Rows(&request.encode()))?).map_err(|it| self.fail(it))
    }

    fn tables(&self) -> Result<(Encoding, Vec<(TableName, KeyType)>), CtlError> {
        let encoding = self.timers(u64::MAX)?.encoding;
        if encoding == Encoding::Unknown {
            return Err(self.fail("it has no tables: only its own program can read its state"));
        }
        let tables = self.page(&Request::Tables)?.pairs.into_iter().map(|(name, keys)| {
            let [name, keys] = [name, keys].map(|it| String::from_utf8_lossy(&it).into_owned());
            let newer = || self.fail("its keys need a newer release of coraclectl");
            KeyType::new(&keys).ok_or_else(newer).map(|it| (TableName { name, keys }, it))
        });
        Ok((encoding, tables.collect::<Result<_, _>>()?))
    }

    fn show_fields(&self) -> Result<Done, CtlError> {
        if self.timers(u64::MAX)?.encoding != Encoding::Typed {
            return Err(self.fail("it does not run a typed machine, so it has no fields"));
        }
        let page = self.page(&Request::Fields)?;
        let older = || self.fail("its leader runs an older release: finish the upgrade first");
        let fields = json::of_value(Encoding::Typed, &page.pairs.first().ok_or_else(older)?.1);
        Ok(Done {
            text: json::line(&fields) + "\n",
            json: json!({"shard": self.shard.0, "fields": fields}),
        })
    }

    fn show_tables(&self) -> Result<Done, CtlError> {
        let (_, tables) = self.tables()?;
        let rows = tables.iter().map(|(it, keys)| vec![escape(&it.name), keys.to_string()]);
        let text = match tables.is_empty() {
            true => "the shard has no tables\n".to_owned(),
            false => table(&["table", "keys"], &[], &Vec::from_iter(rows)),
        };
        let each =
            tables.iter().map(|(it, keys)| json!({"name": it.name, "keys": keys.to_string()}));
        Ok(Done { text, json: json!({"shard": self.shard.0, "tables": Value::from_iter(each)}) })
    }

    fn print_rows(&self, args: &RowsArgs, out: &mut dyn Write) -> Result<(), CtlError> {
        let (encoding, tables) = self.tables()?;
        let Some((table, keys)) = tables.iter().find(|(it, _)| it.name == args.table) else {
            let names = Vec::from_iter(tables.iter().map(|(it, _)| &it.name));
            return Err(self.fail(format!("it has no table {:?}, only {names:?}", args.table)));
        };
        let wanted = keys.parse(&args.key, args.prefix);
        let wanted = wanted.map_err(|it| self.fail(format!("table {:?}: {it}", args.table)))?;
        let is_wanted = |key: &[u8]| match wanted.is_exact {
            true => key == wanted.start,
            false => key.starts_with(&wanted.start),
        };
        let (mut start, mut out) = (wanted.start.clone(), io::BufWriter::new(out));
        let (mut count, most) = (0, if args.limit == 0 { u64::MAX } else { args.limit });
        loop {
            // One further row shows whether the limit has cut anything off.
            let limit = if wanted.is_exact { 1 } else { (most - count).saturating_add(1) };
            let limit = u32::try_from(limit).unwrap_or(u32::MAX);
            let page = self.page(&Request::Rows { table: table.clone(), start, limit })?;
            for (key, value) in page.pairs.iter().take_while(|(key, _)| is_wanted(key)) {
                if count == most {
                    drop(out.flush());
                    eprintln!("more rows follow; --limit 0 prints all");
                    return Ok(());
                }
                let row =
                    json!({"key": keys.decode(key), "value": json::of_value(encoding, value)});
                if let Err(error) = writeln!(out, "{}", json::line(&row)) {
                    return unless_closed(&error);
                }
                count += 1;
            }
            match page.pairs.last().filter(|_| page.is_partial && !wanted.is_exact) {
                Some((last, _)) if is_wanted(last) => start = [last, &[0][..]].concat(),
                _ if count == 0 && wanted.is_exact => {
                    return Err(self.fail(
                        "there is no such row; --prefix finds the keys that start with a text",
                    ));
                }
                _ => return out.flush().or_else(|error| unless_closed(&error)),
            }
        }
    }

    fn show_timers(&self, limit: usize) -> Result<Done, CtlError> {
        let Timers { encoding, count, mut page } = self.timers(0)?;
        while page.len() < limit.min(count as usize)
            && let more @ [_, ..] = &self.timers(page.len() as u64)?.page[..]
        {
            page.extend_from_slice(more);
        }
        let (mut rows, mut each) = (Vec::new(), Vec::new());
        for (id, due_ms, command) in page.into_iter().take(limit) {
            let command = json::of_value(encoding, &command);
            rows.push(vec![id.to_string(), utc(due_ms), json::line(&command)]);
            each.push(json!({"id": id, "due_unix_ms": due_ms, "command": command}));
        }
        let text = match count.saturating_sub(rows.len() as u64) {
            _ if count == 0 => "the shard has no timers\n".to_owned(),
            0 => table(&["timer", "due (UTC)", "command"], &[0], &rows),
            more => {
                table(&["timer", "due (UTC)", "command"], &[0], &rows)
                    + &format!("and {more} more\n")
            }
        };
        Ok(Done { text, json: json!({"shard": self.shard.0, "count": count, "timers": each}) })
    }

    fn feed(&self) -> Result<(Shard<Bytes>, Info), CtlError> {
        let fail = |error: Error| self.fail(error);
        let shard = self.client.shard::<Bytes>(self.shard).wait().map_err(fail)?;
        shard.feed_info().wait().map(|info| (shard, info)).map_err(fail)
    }

    fn remove_consumer(&self, name: &str) -> Result<Done, CtlError> {
        let (shard, Info { positions, .. }) = self.feed()?;
        if !positions.contains_key(name) {
            return Err(self.fail(format!("no consumer has stored a position as {name:?}")));
        }
        shard.remove_position(name).wait().map_err(|error| self.fail(error))?;
        self.show_consumers()
    }

    fn show_consumers(&self) -> Result<Done, CtlError> {
        let (_, Info { first, end, bytes, positions, .. }) = self.feed()?;
        let (mut rows, mut each) = (Vec::new(), Vec::new());
        for (name, next) in &positions {
            let behind = end.0.saturating_sub(next.0.max(1));
            let note = if next.0.max(1) < first.0 { "has missed dropped events" } else { "" };
            rows.push(vec![escape(name), next.to_string(), behind.to_string(), note.to_owned()]);
            each.push(json!({"name": name, "next": next.0, "behind": behind}));
        }
        let extent = match first < end {
            true => format!("the feed has {} from {first} to {}\n", HumanBytes(bytes), end.prev()),
            false => format!("the feed is empty, and continues at {end}\n"),
        };
        let text = match rows.is_empty() {
            true => extent + "no consumer has stored a position\n",
            false => extent + &table(&["consumer", "next", "behind", ""], &[1, 2], &rows),
        };
        let json = json!({
            "shard": self.shard.0, "first": first.0, "end": end.0, "bytes": bytes, "consumers": each
        });
        Ok(Done { text, json })
    }

    fn trim(&self, args: &TrimArgs) -> Result<Done, CtlError> {
        let (shard, Info { first, end, positions, .. }) = self.feed()?;
        let slowest = positions.iter().min_by_key(|(_, next)| **next);
        let unknown = "no consumer has stored a position: pass --before NUMBER and --yes";
        let before = args.before.or(slowest.map(|(_, next)| next.0));
        let before = before.ok_or_else(|| self.fail(unknown))?.min(end.0);
        match slowest {
            _ if args.yes || before <= first.0 => {}
            Some((_, next)) if next.0 >= before => {}
            Some((name, next)) => {
                let advice = "pass --yes to drop the later events all the same";
                return Err(self.fail(format!("the consumer {name:?} is only at {next}; {advice}")));
            }
            None => return Err(self.fail(unknown)),
        }
        shard.trim(before).wait().map_err(|error| self.fail(error))?;
        let (_, after) = self.feed()?;
        let text =
            format!("the feed now starts at {}, and has {}", after.first, HumanBytes(after.bytes));
        Ok(Done::new(
            text,
            json!({"shard": self.shard.0, "first": after.first.0, "bytes": after.bytes}),
        ))
    }
}

/// A closed pipe, as with `| head`, is no error.
fn unless_closed(error: &io::Error) -> Result<(), CtlError> {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Ok(()),
        _ => Err(CtlError::Unfit(format!("cannot write to standard output: {error}"))),
    }
}
