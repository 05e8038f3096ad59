//! Reads keys from the leaders and replicas after a run, over blocking connections.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;

use coracle_resp::connection::Connection;
use coracle_resp::resp::Reply;
use coracle_resp::slots::parse_moved;

use super::request::{TEMPORARY_ERRORS, error_kind, shortened};
use super::setup::Setup;
use super::slots::SlotMap;
use super::workload::Op;

/// The value of a key, or `None` if the key does not exist.
pub type Value = Option<Vec<u8>>;

/// The reason that a read returned no value.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The server does not have the key's slot.
    #[error("{0} redirects the read")]
    Moved(SocketAddr),
    /// No server answered, or the server cannot serve the slot at present.
    #[error("{0}")]
    Unavailable(String),
    /// The server works, but answered with an error.
    #[error("{0}")]
    Refused(String),
}

/// The kind of connection to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Reads are linearizable.
    Leader,
    /// Reads return the server's own copy (`READONLY`).
    Replica,
}

/// Connections to the servers of a run.
pub struct Reader<'a> {
    setup: &'a Setup,
    map: SlotMap,
    /// The connections, or the reason that one failed since the last refresh.
    connections: HashMap<(SocketAddr, Role), Result<Connection, ReadError>>,
    /// The server to which a leader last redirected a read.
    hint: Option<SocketAddr>,
}

impl<'a> Reader<'a> {
    /// Creates a reader that knows no leaders until [`Reader::refresh`] is called.
    pub fn new(setup: &'a Setup) -> Self {
        Self { setup, map: SlotMap::new(), connections: HashMap::new(), hint: None }
    }

    /// Looks up the leaders, and allows new connections to the servers that have failed.
    pub fn refresh(&mut self) {
        self.setup.topology.refresh(self.hint.take());
        self.map.replace(&self.setup.topology.ranges());
        self.connections.retain(|_, connection| connection.is_ok());
    }

    /// Allows a new connection to `server` if the last one has failed.
    pub fn forget_failure(&mut self, server: SocketAddr) {
        self.connections.retain(|(address, _), state| *address != server || state.is_ok());
    }

    /// Returns the leader of `key`.
    pub fn leader(&self, key: u32) -> Option<SocketAddr> {
        self.map.owner(self.setup.keys.slot(key)).map(|owner| self.map.address(owner))
    }

    /// Reads each key from its leader.
    pub fn read_leaders(&mut self, keys: &[u32]) -> Vec<(u32, Result<Value, ReadError>)> {
        let mut groups = BTreeMap::<_, Vec<u32>>::new();
        keys.iter().for_each(|&key| groups.entry(self.leader(key)).or_default().push(key));
        let mut results = Vec::new();
        for (leader, keys) in groups {
            let values = match leader {
                Some(leader) => self.read(leader, Role::Leader, &keys),
                None => {
                    vec![Err(ReadError::Unavailable("a slot has no leader".into())); keys.len()]
                }
            };
            results.extend(keys.into_iter().zip(values));
        }
        results
    }

    /// Reads `keys` from `server` in one pipeline, and returns a result for each.
    pub fn read(
        &mut self,
        server: SocketAddr,
        role: Role,
        keys: &[u32],
    ) -> Vec<Result<Value, ReadError>> {
        let failed = |error: io::Error| ReadError::Unavailable(format!("{server}: {error}"));
        let state = match self.connections.entry((server, role)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(open(self.setup, server, role).map_err(failed)),
        };
        let mut commands = Vec::new();
        keys.iter().for_each(|&key| self.setup.codec.encode(&mut commands, Op::Read, key, 0));
        if let Ok(connection) = state
            && let Err(error) = connection.send_raw(&commands)
        {
            *state = Err(failed(error));
        }
        let mut next = || {
            let reply = state.as_mut().map_err(|error| error.clone())?.reply().map_err(failed);
            match reply.inspect_err(|error| *state = Err(error.clone()))? {
                Reply::Bulk(value) => Ok(Some(value.into_owned())),
                Reply::Nil => Ok(None),
                Reply::Error(text) if error_kind(&text) == "MOVED" => {
                    if role == Role::Leader {
                        self.hint = parse_moved(&text, server).map(|(_, owner)| owner);
                    }
                    Err(ReadError::Moved(server))
                }
                Reply::Error(text) if TEMPORARY_ERRORS.contains(&error_kind(&text)) => {
                    Err(ReadError::Unavailable(format!("{server}: {}", shortened(&text))))
                }
                other => {
                    let text = other.error().map_or("unexpected type of reply", shortened);
                    Err(ReadError::Refused(format!("{server}: {text}")))
                }
            }
        };
        keys.iter().map(|_| next()).collect()
    }
}

fn open(setup: &Setup, server: SocketAddr, role: Role) -> io::Result<Connection> {
    let mut connection = setup.topology.access.open(server, setup.timeout)?;
    if role == Role::Replica {
        connection.command("READONLY")?.into_result()?;
    }
    Ok(connection)
}
