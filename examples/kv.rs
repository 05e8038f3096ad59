//! A replicated key-value store built on Coracle's public API, with three nodes in this process and
//! four shards.
//!
//! ```text
//! cargo run --release --example kv
//! ```
//!
//! The file contains the commands and their encoding, the state machine, a client, and `main`.

use std::collections::BTreeMap;

use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Client, Error, Kind, LocalCluster, Shard, StateMachine};

/// A write command. Strings are encoded as a u32 length followed by the bytes.
#[derive(Debug)]
enum Command<'a> {
    /// Sets a key.
    Put { key: &'a [u8], value: &'a [u8] },
    /// Removes a key.
    Delete { key: &'a [u8] },
    /// Sets a key if it has the expected value.
    Swap { key: &'a [u8], expected: &'a [u8], value: &'a [u8] },
}

impl<'a> Command<'a> {
    fn encode(&self) -> Bytes {
        let (tag, fields): (u8, &[&[u8]]) = match self {
            Self::Put { key, value } => (0, &[key, value]),
            Self::Delete { key } => (1, &[key]),
            Self::Swap { key, expected, value } => (2, &[key, expected, value]),
        };
        let mut out = BytesMut::new();
        out.put_u8(tag);
        for field in fields {
            out.put_u32(u32::try_from(field.len()).expect("fields are small"));
            out.put_slice(field);
        }
        out.freeze()
    }

    /// Decodes a command. Returns `None` if it is malformed, which a state machine must tolerate.
    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (tag, mut rest) = bytes.split_first()?;
        let mut field = || -> Option<&'a [u8]> {
            let (length, after) = rest.split_first_chunk::<4>()?;
            let length = u32::from_be_bytes(*length) as usize;
            let (field, after) = (after.get(..length)?, &after[length..]);
            rest = after;
            Some(field)
        };
        Some(match tag {
            0 => Self::Put { key: field()?, value: field()? },
            1 => Self::Delete { key: field()? },
            2 => Self::Swap { key: field()?, expected: field()?, value: field()? },
            _ => return None,
        })
    }
}

/// The replicated state of one shard. Replies begin with `+` for success or `-` for failure.
#[derive(Default)]
struct Store {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    image: SnapshotBuffer,
}

impl StateMachine for Store {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        let done = match Command::decode(entry.payload) {
            Some(Command::Put { key, value }) => {
                self.values.insert(key.to_vec(), value.to_vec());
                true
            }
            Some(Command::Delete { key }) => self.values.remove(key).is_some(),
            Some(Command::Swap { key, expected, value }) => match self.values.get_mut(key) {
                Some(current) if current == expected => {
                    value.clone_into(current);
                    true
                }
                _ => false,
            },
            None => false,
        };
        reply.put_u8(if done { b'+' } else { b'-' });
    }

    fn query(&self, key: &Bytes, reply: &mut BytesMut) {
        match self.values.get(&key[..]) {
            Some(value) => {
                reply.put_u8(b'+');
                reply.put_slice(value);
            }
            None => reply.put_u8(b'-'),
        }
    }

    /// Encodes all values as length-prefixed `Put` commands. A large state should be streamed
    /// instead.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let mut image = Vec::new();
        for (key, value) in &self.values {
            let put = Command::Put { key, value }.encode();
            image.put_u32(u32::try_from(put.len()).expect("values are small"));
            image.put_slice(&put);
        }
        self.image.stream(image)
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let Some(image) = self.image.take(part)? else { return Ok(()) };
        self.values.clear();
        let mut rest = &image[..];
        while !rest.is_empty() {
            let length = rest.try_get_u32().unwrap_or(u32::MAX) as usize;
            let put = rest.split_off(..length).and_then(Command::decode);
            let Some(Command::Put { key, value }) = put else {
                return Err(SnapshotError::Damaged("not a row of values".to_owned()));
            };
            self.values.insert(key.to_vec(), value.to_vec());
        }
        Ok(())
    }
}

fn app() -> App {
    App::new().fixed("kv", Kind::bytes(|_| Store::default()), 4)
}

/// A client of the store. The inner client finds the leaders, and retries when that is safe.
struct StoreClient(Client);

impl StoreClient {
    fn connect(cluster: &LocalCluster) -> Result<Self, Error> {
        Ok(Self(cluster.client().connect().wait()?))
    }

    fn shard_of(&self, key: &str) -> Result<Shard<Bytes>, Error> {
        self.0.shard(self.0.shard_of(key.as_bytes())).wait()
    }

    fn put(&self, key: &str, value: &str) -> Result<bool, Error> {
        self.write(key, &Command::Put { key: key.as_bytes(), value: value.as_bytes() })
    }

    fn delete(&self, key: &str) -> Result<bool, Error> {
        self.write(key, &Command::Delete { key: key.as_bytes() })
    }

    fn swap(&self, key: &str, expected: &str, value: &str) -> Result<bool, Error> {
        let (expected, value) = (expected.as_bytes(), value.as_bytes());
        self.write(key, &Command::Swap { key: key.as_bytes(), expected, value })
    }

    fn write(&self, key: &str, command: &Command<'_>) -> Result<bool, Error> {
        Ok(self.shard_of(key)?.write(command.encode()).wait()? == "+")
    }

    fn get(&self, key: &str) -> Result<Option<String>, Error> {
        let reply = self.shard_of(key)?.read(key).wait()?;
        Ok(reply.strip_prefix(b"+").map(|value| String::from_utf8_lossy(value).into_owned()))
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;

    let cluster = LocalCluster::for_app(dir.path(), &app())?;
    demo(&StoreClient::connect(&cluster)?)?;
    cluster.stop();

    let cluster = LocalCluster::for_app(dir.path(), &app())?;
    let value = StoreClient::connect(&cluster)?.get("boat")?;
    println!("after a restart, boat = {value:?}");
    cluster.stop();
    Ok(())
}

fn demo(client: &StoreClient) -> Result<(), Error> {
    client.put("boat", "coracle")?;
    println!("boat = {:?}", client.get("boat")?);
    println!("swap raft -> ark: {}", client.swap("boat", "raft", "ark")?);
    println!("swap coracle -> raft: {}", client.swap("boat", "coracle", "raft")?);
    println!("boat = {:?}", client.get("boat")?);
    client.put("gone", "soon")?;
    println!("delete gone: {}, again: {}", client.delete("gone")?, client.delete("gone")?);
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn commands_read_as_they_were_written_and_rubbish_is_refused() {
        let swap = Command::Swap { key: b"k", expected: b"", value: b"v" }.encode();
        assert!(matches!(
            Command::decode(&swap),
            Some(Command::Swap { key: b"k", expected: b"", value: b"v" })
        ));
        for length in 0..swap.len() {
            assert!(Command::decode(&swap[..length]).is_none());
        }
        assert!(Command::decode(b"\x09").is_none());
    }

    #[test]
    fn what_was_written_is_there_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        for round in 0..2 {
            let cluster = LocalCluster::for_app(dir.path(), &app()).unwrap();
            let client = StoreClient::connect(&cluster).unwrap();
            for key in 0..20 {
                let (key, value) = (format!("key{key}"), format!("value{key}"));
                if round == 0 {
                    client.put(&key, &value).unwrap();
                }
                assert_eq!(client.get(&key).unwrap().as_deref(), Some(&value[..]));
            }
            assert!(client.swap("key3", "value3", "other").unwrap());
            assert!(!client.swap("key3", "value3", "other").unwrap());
            assert!(client.swap("key3", "other", "value3").unwrap());
            assert!(!client.delete("nothing").unwrap());
            cluster.stop();
        }
    }
}
