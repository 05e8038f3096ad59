//! A bulk-write client that pipelines commands to all leaders and retries each until it is
//! acknowledged.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coracle_resp::connection::Connection;
use coracle_resp::resp::{Reply, encode};
use coracle_resp::slots::{SLOTS, named_ranges};
use coracle_server::slot_of;

use super::redis::{Server, Url};
use crate::CtlError;
use crate::rdb::Key;
use crate::session::Session;

/// Maximum commands and bytes sent before replies are read. Small enough that all the replies fit
/// in the connection's buffers.
const BATCH_COMMANDS: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

/// Time to wait for an unresponsive node before looking for a new leader.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The cluster to which keys are written.
#[derive(Debug, clap::Args)]
pub struct TargetArgs {
    /// Client address of the cluster, `redis[s]://HOST:PORT` [default: that of the node at
    /// --admin].
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// The user that writes the keys.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// File with the user's password.
    #[arg(long, value_name = "FILE", env = "CORACLE_PASSWORD_FILE")]
    password_file: Option<PathBuf>,
    /// Write to a cluster that already has keys; keys with the same name are replaced.
    #[arg(long)]
    merge: bool,
}

pub(super) struct Target {
    server: Server,
    /// All node addresses discovered so far.
    known: BTreeSet<String>,
    /// Leader addresses, by the first slot of each range. Empty when they need to be looked up.
    leaders: BTreeMap<u16, String>,
    connections: BTreeMap<String, Connection>,
    /// Unacknowledged commands, each with its slot.
    batch: Vec<(u16, Vec<u8>)>,
    batch_bytes: usize,
}

impl Target {
    pub(super) fn open(session: &mut Session, args: &TargetArgs) -> Result<Self, CtlError> {
        let mut url = match &args.to {
            Some(url) => Url::parse(url)?,
            None => {
                let cluster = session.look_once()?;
                let address = cluster
                    .nodes
                    .get(&cluster.contact)
                    .map(|node| node.member.client.clone())
                    .unwrap_or_default();
                Url { has_tls: session.credentials.tls.is_some(), user: None, address }
            }
        };
        url.user = args.user.clone().or(url.user);
        let first = url.address.clone();
        let server = Server::new(session, url, args.password_file.as_deref())?;
        let (leaders, connections, batch) = Default::default();
        let mut target = Self {
            server,
            known: [first.clone()].into(),
            leaders,
            connections,
            batch,
            batch_bytes: 0,
        };
        // Fail immediately on a wrong address instead of retrying.
        target
            .exchange(&first, |_| Ok(()))
            .map_err(|error| CtlError::Refused(error.to_string()))?;
        if !args.merge
            && target.ask_leaders("DBSIZE")?.iter().any(|size| *size != Reply::Integer(0))
        {
            return Err(CtlError::Unfit(
                "nothing was written: the cluster already has keys; use --merge to add to them"
                    .to_owned(),
            ));
        }
        Ok(target)
    }

    pub(super) fn check_value_size(&mut self, bytes: usize) -> Result<(), CtlError> {
        let mib = bytes.div_ceil(1 << 20);
        let limit = |reply: &Reply<'_>| match reply {
            Reply::Array(pair) => pair.get(1)?.text()?.parse::<usize>().ok(),
            _ => None,
        };
        if mib > 1
            && self
                .ask_leaders("CONFIG GET proto-max-bulk-len")?
                .iter()
                .filter_map(limit)
                .any(|limit| limit < bytes)
        {
            return Err(CtlError::Unfit(format!(
                "nothing was written: a value has {bytes} bytes; start the nodes with --value-mib {mib}"
            )));
        }
        Ok(())
    }

    pub(super) fn set(&mut self, key: &Key) -> Result<(), CtlError> {
        let command = match key.deadline_ms {
            None => encode(&[b"SET", &key.name, &key.value]),
            Some(ms) => {
                encode(&[b"SET", &key.name, &key.value, b"PXAT", ms.to_string().as_bytes()])
            }
        };
        self.batch_bytes += command.len();
        self.batch.push((slot_of(&key.name), command));
        if self.batch.len() < BATCH_COMMANDS && self.batch_bytes < BATCH_BYTES {
            Ok(())
        } else {
            self.flush()
        }
    }

    /// Creates a user from a line of an ACL file.
    pub(super) fn set_user(&mut self, line: &str) -> Result<(), CtlError> {
        let mut words = line.split(' ').skip(1);
        let head = ["ACL", "SETUSER", words.next().unwrap_or_default(), "reset"];
        self.batch
            .push((0, encode(&Vec::from_iter(head.into_iter().chain(words).map(str::as_bytes)))));
        self.flush()
    }

    pub(super) fn flush(&mut self) -> Result<(), CtlError> {
        self.batch_bytes = 0;
        self.insist(Self::send_batch)
    }

    /// Sends the batch and removes the acknowledged commands from it, even if others fail.
    fn send_batch(&mut self) -> io::Result<()> {
        let mut shares: BTreeMap<&String, (Vec<usize>, Vec<u8>)> = BTreeMap::new();
        let leaders = self.leaders.clone();
        for (place, (slot, command)) in self.batch.iter().enumerate() {
            let (_, leader) = leaders.range(..=slot).next_back().expect("slot 0 has a leader");
            let (places, bytes) = shares.entry(leader).or_default();
            places.push(place);
            bytes.extend_from_slice(command);
        }
        for (leader, (_, bytes)) in &shares {
            self.exchange(leader, |connection| connection.send_raw(bytes))?;
        }
        let (mut is_done, mut result) = (vec![false; self.batch.len()], Ok(()));
        for (leader, (places, _)) in shares {
            result = result.and(self.exchange(leader, |connection| {
                let mut result = Ok(());
                for place in places {
                    result =
                        result.and(accepted(connection.reply()?).map(|_| is_done[place] = true));
                }
                result
            }));
        }
        let mut is_done = is_done.into_iter();
        self.batch.retain(|_| is_done.next() == Some(false));
        result
    }

    fn ask_leaders(&mut self, command: &str) -> Result<Vec<Reply<'static>>, CtlError> {
        self.insist(|this| {
            let leaders = BTreeSet::from_iter(this.leaders.values().cloned());
            leaders
                .iter()
                .map(|leader| {
                    this.exchange(leader, |connection| accepted(connection.command(command)?))
                })
                .collect()
        })
    }

    /// Retries `attempt` with refreshed leaders and connections until it succeeds, is permanently
    /// refused, or times out.
    fn insist<T>(&mut self, attempt: impl Fn(&mut Self) -> io::Result<T>) -> Result<T, CtlError> {
        let began = Instant::now();
        loop {
            let error = match self.find_leaders().and_then(|()| attempt(self)) {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData)
                || began.elapsed() > self.server.timeout
            {
                return Err(CtlError::Refused(error.to_string()));
            }
            self.leaders.clear();
            self.connections.clear();
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    fn find_leaders(&mut self) -> io::Result<()> {
        let (mut result, mut addresses) = (Ok(()), self.known.clone().into_iter());
        while self.leaders.is_empty()
            && let Some(address) = addresses.next()
        {
            result = self.learn_from(&address);
        }
        result
    }

    fn learn_from(&mut self, address: &str) -> io::Result<()> {
        let reply =
            self.exchange(address, |connection| accepted(connection.command("CLUSTER SLOTS")?))?;
        let ranges = named_ranges(&reply).map_err(io::Error::other)?;
        let served: usize = ranges.iter().map(|range| range.slots.len()).sum();
        if served != SLOTS || !ranges.iter().any(|range| range.slots.contains(&0)) {
            return Err(io::Error::other("not all shards have a leader"));
        }
        for range in ranges {
            let addresses =
                Vec::from_iter(range.nodes.iter().map(|(host, port)| format!("{host}:{port}")));
            self.leaders.insert(*range.slots.start(), addresses[0].clone());
            self.known.extend(addresses);
        }
        Ok(())
    }

    fn exchange<T>(
        &mut self,
        address: &str,
        talk: impl FnOnce(&mut Connection) -> io::Result<T>,
    ) -> io::Result<T> {
        let connection = match self.connections.entry(address.to_owned()) {
            Entry::Occupied(open) => Ok(open.into_mut()),
            Entry::Vacant(place) => {
                self.server.connect(address, REPLY_TIMEOUT).map(|new| place.insert(new))
            }
        };
        connection.and_then(talk).map_err(|error| {
            // Close the connection, or a late reply would be mistaken for the reply to the next
            // command.
            self.connections.remove(address);
            io::Error::new(error.kind(), format!("{address}: {error}"))
        })
    }
}

/// Like [`Reply::into_result`], with advice if the server requires a login.
fn accepted(reply: Reply<'_>) -> io::Result<Reply<'_>> {
    let hint = if reply.error_code() == Some("NOAUTH") { " Give --password-file" } else { "" };
    reply.into_result().map_err(|error| io::Error::new(error.kind(), format!("{error}{hint}")))
}
