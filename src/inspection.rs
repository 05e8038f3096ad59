//! Lets an operator read the fields and tables of a shard without the program that defines them.
//!
//! A request is a byte for its kind and a list of fields, and a reply is a status byte and such a list.
//! `docs/feed-format.md` specifies them.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::ShardId;
use coracle_engine::core::Consistency;
use coracle_shard::apply::inspection::Inspection;
use coracle_shard::limits::INSPECTED_BYTES_MAX;

use crate::client::{Client, ClientError, LogRequest};

const TABLES: u8 = 0;
const ROWS: u8 = 1;
const FIELDS: u8 = 2;

const COMPLETE: u8 = 1;
const PARTIAL: u8 = 2;
const FAILED: u8 = 3;

/// The name of a table, and the description of its keys. That is empty for the keys of a store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableName {
    /// The name.
    pub name: String,
    /// The description.
    pub keys: String,
}

/// A question about the contents of a shard.
#[derive(Clone, Debug)]
pub enum Request {
    /// Asks for one pair, whose value has the fields of the machine.
    Fields,
    /// Asks for a pair of a name and a description for each table.
    Tables,
    /// Asks for a pair of a key and a value for the first rows from `start` on.
    Rows {
        /// The table.
        table: TableName,
        /// The lowest encoded key.
        start: Vec<u8>,
        /// The maximum number of rows.
        limit: u32,
    },
}

impl Request {
    /// Returns `None` for any other query.
    #[inline]
    pub(crate) fn decode(query: &[u8]) -> Option<Self> {
        let Inspection::Rows(request) = Inspection::decode(query)? else { return None };
        let (kind, mut rest) = request.split_first()?;
        let mut next = || take_field(&mut rest).map(<[u8]>::to_vec);
        match *kind {
            FIELDS => return Some(Self::Fields),
            TABLES => return Some(Self::Tables),
            ROWS => {}
            _ => return None,
        }
        let [name, keys] = [next()?, next()?].map(|it| String::from_utf8(it).ok());
        let (table, start) = (TableName { name: name?, keys: keys? }, next()?);
        Some(Self::Rows { table, start, limit: u32::from_le_bytes(next()?.try_into().ok()?) })
    }
}

/// Writes a reply with as many `pairs` as `limit` and the size of a page allow.
pub(crate) fn put_page<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    pairs: impl Iterator<Item = Result<(K, V), String>>,
    limit: u32,
    reply: &mut BytesMut,
) {
    reply.put_u8(COMPLETE);
    for (count, pair) in (0..).zip(pairs) {
        if count == limit || reply.len() >= INSPECTED_BYTES_MAX {
            reply[0] = PARTIAL;
            return;
        }
        match pair {
            Ok((key, value)) => [key.as_ref(), value.as_ref()].map(|it| put_field(it, reply)),
            Err(reason) => return put_failure(&reason, reply),
        };
    }
}

pub(crate) fn put_failure(reason: &str, reply: &mut BytesMut) {
    reply.clear();
    reply.put_u8(FAILED);
    reply.put_slice(reason.as_bytes());
}

fn put_field(field: &[u8], out: &mut impl BufMut) {
    out.put_u32_le(field.len() as u32);
    out.put_slice(field);
}

fn take_field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = rest.try_get_u32_le().ok()?;
    rest.split_off(..len as usize)
}

/// The reply to a [`Request`].
#[derive(Clone, Debug)]
pub struct Page {
    /// The pairs.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Whether further pairs follow.
    pub is_partial: bool,
}

impl Page {
    /// Decodes a reply.
    ///
    /// # Errors
    /// Returns why the shard cannot show its rows.
    pub fn decode(reply: &Bytes) -> Result<Self, String> {
        let unknown = || "its reply has an unknown format".to_owned();
        let (status, mut rest) = reply.split_first().ok_or_else(unknown)?;
        match *status {
            FAILED => return Err(String::from_utf8_lossy(rest).into_owned()),
            COMPLETE | PARTIAL => {}
            _ => return Err(unknown()),
        }
        let mut pairs = Vec::new();
        while !rest.is_empty() {
            let mut next = || take_field(&mut rest).map(|it| reply.slice_ref(it));
            pairs.push(next().zip(next()).ok_or_else(unknown)?);
        }
        Ok(Self { pairs, is_partial: *status == PARTIAL })
    }
}

impl Request {
    /// Returns the bytes for [`Inspection::Rows`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Self::Rows { table: TableName { name, keys }, start, limit } = self else {
            return vec![if matches!(self, Self::Fields) { FIELDS } else { TABLES }];
        };
        let mut out = vec![ROWS];
        for field in [name.as_bytes(), keys.as_bytes(), start, &limit.to_le_bytes()] {
            put_field(field, &mut out);
        }
        out
    }
}

/// Sends an inspection to the leader of `shard`, and waits for the reply.
pub fn inspect(
    client: &Client,
    shard: ShardId,
    what: Inspection<'_>,
) -> Result<Bytes, ClientError> {
    client.call_log(shard, LogRequest::Ask(what.encode(), Consistency::Linearizable)).wait()
}
