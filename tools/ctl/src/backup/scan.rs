//! Reads the keys of a running server with ordinary commands, which work in every version and need
//! no replication.

use std::collections::VecDeque;
use std::io;

use coracle_resp::connection::Connection;
use coracle_resp::resp::{Reply, encode};
use coracle_server::limits::{BULK_BYTES_MAX, LONG_VALUE_BYTES_MAX};

use super::redis::Server;
use crate::date::unix_ms;
use crate::rdb::{Key, LONG_NAMES, LONG_VALUES, Record};

/// The number of keys to list with each `SCAN`.
const PAGE_KEYS: &[u8] = b"1000";

/// No more values are requested while this many bytes are outstanding.
const FETCH_BYTES: usize = 4 << 20;

pub(super) struct Scan {
    connection: Connection,
    /// `None` after the last page.
    cursor: Option<Vec<u8>>,
    /// Whether the server has `PEXPIRETIME`, which is exact. Older servers have only `PTTL`.
    has_expiry_times: bool,
    /// The number of keys in other databases that are not yet reported.
    elsewhere: u64,
    /// The names of strings to fetch, each with the size of its value.
    listed: Vec<(Vec<u8>, usize)>,
    ready: VecDeque<Record>,
}

impl Scan {
    pub(super) fn begin(server: &Server) -> io::Result<Self> {
        let mut connection = server.connect_to_source()?;
        let keyspace = connection.command("INFO keyspace")?.into_result()?;
        let probe = connection.command("PEXPIRETIME key")?;
        Ok(Self {
            connection,
            cursor: Some(b"0".to_vec()),
            has_expiry_times: probe.error_code() != Some("ERR"),
            elsewhere: keys_elsewhere(&keyspace.text().ok_or_else(|| unexpected("INFO"))?),
            listed: Vec::new(),
            ready: VecDeque::new(),
        })
    }

    pub(super) fn next(&mut self) -> io::Result<Record> {
        loop {
            if let Some(record) = self.ready.pop_front() {
                return Ok(record);
            } else if !self.listed.is_empty() {
                self.fetch()?;
            } else if let Some(cursor) = self.cursor.take() {
                self.list(&cursor)?;
            } else if self.elsewhere > 0 {
                self.elsewhere -= 1;
                return Ok(Record::Unsupported("keys outside of database 0"));
            } else {
                return Ok(Record::End(0));
            }
        }
    }

    /// Reads one page of names, with the type and size of each value.
    fn list(&mut self, cursor: &[u8]) -> io::Result<()> {
        let page = self.connection.call(&[b"SCAN", cursor, b"COUNT", PAGE_KEYS])?.into_result()?;
        let (cursor, names) = split_page(&page).ok_or_else(|| unexpected("SCAN"))?;
        self.cursor = (cursor != b"0").then(|| cursor.to_vec());
        self.send(names.iter().copied(), [b"TYPE", b"STRLEN"])?;
        for name in names {
            let (kind, size) = (self.connection.reply()?.into_result()?, self.connection.reply()?);
            let kind = match &*kind.text().ok_or_else(|| unexpected("TYPE"))? {
                "none" => continue,
                "string" => match integer(size, "STRLEN")? as usize {
                    _ if name.len() > BULK_BYTES_MAX => LONG_NAMES,
                    size if size > LONG_VALUE_BYTES_MAX => LONG_VALUES,
                    size => {
                        self.listed.push((name.to_vec(), size));
                        continue;
                    }
                },
                "list" => "lists",
                "set" => "sets",
                "zset" => "sorted sets",
                "hash" => "hashes",
                "stream" => "streams",
                "array" => "arrays",
                _ => "values of other types",
            };
            self.ready.push_back(Record::Unsupported(kind));
        }
        Ok(())
    }

    /// Reads the values and expiry times of some listed keys.
    fn fetch(&mut self) -> io::Result<()> {
        let (mut names, mut bytes) = (Vec::new(), 0);
        while bytes < FETCH_BYTES
            && let Some((name, size)) = self.listed.pop()
        {
            names.push(name);
            bytes += size;
        }
        let (expiry, origin_ms) =
            if self.has_expiry_times { ("PEXPIRETIME", 0) } else { ("PTTL", unix_ms()) };
        self.send(names.iter().map(Vec::as_slice), [b"GET", expiry.as_bytes()])?;
        for name in names {
            let value = self.connection.reply()?.into_result()?;
            let deadline_ms = match integer(self.connection.reply()?, expiry)? {
                -1 => None,
                ms @ 0.. => Some(origin_ms.saturating_add(ms.unsigned_abs())),
                // The key was deleted, or has expired.
                _ => continue,
            };
            if let Reply::Bulk(value) = value {
                self.ready.push_back(Record::Key(Key { name, value: value.into(), deadline_ms }));
            }
        }
        Ok(())
    }

    /// Sends both `commands` for each key, in one pipeline.
    fn send<'a>(
        &mut self,
        names: impl Iterator<Item = &'a [u8]>,
        commands: [&[u8]; 2],
    ) -> io::Result<()> {
        let requests = names.flat_map(|name| commands.map(|command| encode(&[command, name])));
        self.connection.send_raw(&Vec::from_iter(requests).concat())
    }
}

/// Returns the cursor and the names in a reply to `SCAN`.
fn split_page<'a>(page: &'a Reply<'_>) -> Option<(&'a [u8], Vec<&'a [u8]>)> {
    let Reply::Array(parts) = page else { return None };
    let [Reply::Bulk(cursor), Reply::Array(names)] = &parts[..] else { return None };
    let names = names.iter().map(|name| match name {
        Reply::Bulk(name) => Some(&name[..]),
        _ => None,
    });
    Some((cursor, names.collect::<Option<_>>()?))
}

/// Adds up lines such as `db1:keys=7,expires=0`, except that of database 0.
fn keys_elsewhere(keyspace: &str) -> u64 {
    let keys = |line: &str| {
        let (_, counts) = line.split_once(":keys=").filter(|(name, _)| *name != "db0")?;
        counts.split(',').next()?.parse().ok()
    };
    keyspace.lines().filter_map(keys).fold(0, u64::saturating_add)
}

fn integer(reply: Reply<'static>, command: &str) -> io::Result<i64> {
    match reply.into_result()? {
        Reply::Integer(number) => Ok(number),
        _ => Err(unexpected(command)),
    }
}

fn unexpected(command: &str) -> io::Error {
    io::Error::other(format!("the reply to {command} is not valid; import an RDB file instead"))
}
