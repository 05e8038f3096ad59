//! The messages between a backup client and a node, which are the same on the admin port and on the
//! peer port. `docs/backup-format.md` describes the exchanges.

use std::collections::BTreeMap;
use std::io;

use bytes::{Buf, BufMut, Bytes};
use coracle_io::credentials::Secret;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::format::{Chunk, Cluster, Created, Fingerprint, Head};
use super::limits::{MESSAGE_BYTES_MAX, PIECES_MAX, PREFIX_TRIES_MAX};
use crate::catalog::messages::{decode, encode};

pub(crate) const HEADER_BYTES: usize = 16;

/// The size of a known chunk in a request.
pub(crate) const KNOWN_BYTES: usize = 25;

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Begins the connection, and names its intended recipient.
    Hello {
        node: u64,
        cluster_uuid: Option<String>,
        token: Option<Secret>,
    },
    /// Asks for the states of shards. The data lists the known chunks of each in turn.
    Copy(Vec<Wanted>),
    Continue,
    /// Adds an unfinished shard to the catalog, whose founders wait for an `Import`.
    Reserve {
        shard: Created,
        ticket: u64,
    },
    /// Begins a replica. After `Done`, a `Chunk` follows for each chunk, and then an empty one.
    Import {
        head: Head,
        ticket: u64,
        history: u64,
        /// The id of the shard in the backup.
        origin: u32,
    },
    Chunk,
    /// Asks whether an imported replica has committed an entry.
    Inspect(u32),
    Activate(u32),
    Abandon(u32),
    /// Pauses the node's messages until `Resume`, or the end of the connection. The reply is `Waiting` while
    /// some are still on their way.
    Pause,
    Resume,
    /// Asks for the `Traffic` of each shard, and then holds its state for a later `Copy` on this connection.
    Hold(Vec<Wanted>),
    /// Asks only for the `Traffic` of each shard.
    Count(Vec<u32>),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Wanted {
    pub(crate) shard: u32,
    /// The index and term of the state that the client has.
    pub(crate) unless: Option<(u64, u64)>,
    /// The number of its known chunks.
    pub(crate) known: usize,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Reply {
    Hello(Box<Description>),
    /// The node does not lead the shard.
    Elsewhere,
    Deleted,
    Unchanged,
    /// The node is still taking or loading a snapshot.
    Waiting,
    Begin(Head),
    /// A chunk that consists of the known chunk with this number, if any, and then the data.
    Chunk(Fingerprint, Option<usize>),
    /// The node has read this many known bytes, and waits for `Continue`.
    Skipped(u32),
    Reserved {
        shard: u32,
        nodes: Vec<u64>,
    },
    Done,
    /// The request may succeed later.
    NotYet(String),
    Refused(String),
    Denied(String),
    /// The number of a shard's entries that have delivered or settled messages.
    Traffic(u64),
}

/// A node's description of its cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) cluster: Cluster,
    pub(crate) has_catalog: bool,
    pub(crate) is_redis_server: bool,
    /// Whether shards may send messages. A client of Coracle 0.4 asks only one node, and then always makes a cut.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_senders: bool,
    /// Whether the node knows that none of its replicas has sent or received one yet. A node of Coracle 0.4
    /// never does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_mail_unused: bool,
    /// The id, the peer address and the admin address of each member.
    pub(crate) members: Vec<(u64, String, Option<String>)>,
}

/// Encodes a frame up to its data, which has this length and checksum.
pub(crate) fn frame(message: &impl Serialize, data_bytes: usize, data_crc: u32) -> Bytes {
    let message = encode(message);
    let header = [message.len() as u32, data_bytes as u32, crc32fast::hash(&message), data_crc];
    [header.map(u32::to_le_bytes).as_flattened(), &message].concat().into()
}

/// The start of a frame.
pub(crate) struct Header {
    message_bytes: usize,
    /// The size of the message and the data.
    pub(crate) bytes: usize,
    message_crc: u32,
    data_crc: u32,
}

impl Header {
    pub(crate) fn decode(mut header: &[u8], bytes_max: usize) -> io::Result<Self> {
        let mut next = || header.try_get_u32_le().map_err(|_| malformed());
        let message_bytes = next()? as usize;
        let bytes = message_bytes.saturating_add(next()? as usize);
        if message_bytes > MESSAGE_BYTES_MAX || bytes > bytes_max {
            return Err(malformed());
        }
        Ok(Self { message_bytes, bytes, message_crc: next()?, data_crc: next()? })
    }

    /// Checks the `rest` of the frame, and returns its message and its data.
    pub(crate) fn open<'a, T: DeserializeOwned>(
        &self,
        rest: &'a [u8],
    ) -> io::Result<(T, &'a [u8])> {
        let (message, data) = rest.split_at_checked(self.message_bytes).ok_or_else(malformed)?;
        if [message, data].map(crc32fast::hash) != [self.message_crc, self.data_crc] {
            return Err(malformed());
        }
        Ok((decode(message).ok_or_else(malformed)?, data))
    }
}

pub(crate) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a message is damaged or unexpected")
}

/// The chunks of a shard that a client has, as a node looks them up.
#[derive(Default)]
pub(crate) struct Known {
    whole: BTreeMap<Fingerprint, usize>,
    /// The chunks that may grow, by the checksum of their start and by their length.
    starts: BTreeMap<(u32, u32), (Fingerprint, usize)>,
}

impl Known {
    pub(super) fn put(out: &mut Vec<u8>, Chunk(Fingerprint(len, start, hash), pieces): &Chunk) {
        out.put_u32_le(*len);
        out.put_u32_le(*start);
        out.put_u128_le(*hash);
        out.put_u8((pieces.len() < PIECES_MAX).into());
    }

    pub(crate) fn decode(list: &[u8]) -> Self {
        let mut known = Self::default();
        for (number, item) in list.as_chunks::<KNOWN_BYTES>().0.iter().enumerate() {
            let mut item = &item[..];
            let print = Fingerprint(item.get_u32_le(), item.get_u32_le(), item.get_u128_le());
            known.whole.insert(print, number);
            if item.get_u8() == 1 {
                known.starts.insert((print.1, print.0), (print, number));
            }
        }
        known
    }

    /// Returns the number and the length of a known chunk that `chunk` starts with.
    pub(crate) fn find(&self, chunk: &[u8], print: Fingerprint) -> Option<(usize, usize)> {
        if let Some(number) = self.whole.get(&print) {
            return Some((*number, chunk.len()));
        }
        let shorter = self.starts.range((print.1, 0)..(print.1, print.0)).rev();
        shorter.take(PREFIX_TRIES_MAX).find_map(|(&(_, len), &(known, number))| {
            (Fingerprint::of(&chunk[..len as usize]) == known).then_some((number, len as usize))
        })
    }
}

/// Decodes `bytes` as each kind of input from the network, for fuzzing.
pub fn decode_any(bytes: &[u8]) {
    drop((decode::<Request>(bytes), decode::<Reply>(bytes)));
    Known::decode(bytes).find(bytes, Fingerprint::of(bytes));
    if let Ok(header) = Header::decode(bytes, bytes.len()) {
        drop(header.open::<Request>(&bytes[HEADER_BYTES..]));
    }
}
