//! One connection to an admin port.

use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use bytes::Bytes;
use coracle::admin::limits::{LOGIN_MAX, REPLY_BYTES_MAX, WAIT_MAX};
use coracle::admin::protocol::{Answer, Envelope, Failure, FailureKind, Reply, Request};
use coracle::tls::{Connector, Stream};
use coracle::{NodeId, Secret};
use coracle_engine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use thiserror::Error;

/// Longest time for a connection to come up: it does at once, or nobody is there.
const CONNECT_MAX: Duration = Duration::from_secs(2);

/// Time that an answer may take beyond what the request waits for.
const ANSWER_MARGIN: Duration = Duration::from_secs(3);

/// Why a request has no good answer.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CallError {
    /// The node was not reached: nothing was done.
    #[error("{address}: {reason}")]
    Unreached {
        /// Where it was looked for.
        address: String,
        /// What the system said.
        reason: String,
    },
    /// The connection broke, or the answer makes no sense: it may have been done.
    #[error("{address}: {reason}")]
    Broken {
        /// Where the node is.
        address: String,
        /// What happened.
        reason: String,
    },
    /// The node says no.
    #[error("{}", .0.message)]
    Failed(Failure),
}

impl CallError {
    /// What to do about it.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        match self {
            Self::Unreached { .. } => FailureKind::NotYet,
            Self::Broken { .. } => FailureKind::Unknown,
            Self::Failed(failure) => failure.kind,
        }
    }
}

/// Whom requests on a connection are for.
#[derive(Clone, Debug, Default)]
pub struct Recipient {
    /// The cluster; any other refuses.
    pub cluster: Option<String>,
    /// The number of the cluster; any other refuses, also one of the same name. Only for a node that has told one.
    pub cluster_uuid: Option<String>,
    /// The node; any other refuses.
    pub node: Option<NodeId>,
    /// What opens its port.
    pub credentials: Credentials,
}

/// What opens admin ports.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// Connect with TLS.
    pub tls: Option<Connector>,
    /// The admin token.
    pub token: Option<Secret>,
}

/// Connects to `HOST:PORT`, within two seconds for each address of the host.
pub(super) fn open_stream(address: &str, tls: Option<&Connector>) -> io::Result<Stream<TcpStream>> {
    let mut socket = Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    for found in address.to_socket_addrs()? {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&found, CONNECT_MAX));
    }
    let socket = socket?;
    // Requests are single writes; without this the kernel may hold one back.
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(LOGIN_MAX))?;
    Stream::connect(socket, tls, address.rsplit_once(':').map_or(address, |(host, _)| host))
}

/// A refusal by TLS will not pass.
fn denied(error: &io::Error) -> Option<CallError> {
    (error.kind() == io::ErrorKind::PermissionDenied)
        .then(|| CallError::Failed(Failure::new(FailureKind::Invalid, error.to_string())))
}

/// A connection to the admin port of a node.
#[derive(Debug)]
pub struct AdminClient {
    address: String,
    recipient: Recipient,
    stream: BufReader<Stream<TcpStream>>,
}

impl AdminClient {
    /// Connects to `address`.
    ///
    /// # Errors
    /// [`CallError::Unreached`] after two seconds at most for each address of the host.
    pub fn connect(address: &str, recipient: Recipient) -> Result<Self, CallError> {
        let address = address.to_owned();
        match open_stream(&address, recipient.credentials.tls.as_ref()) {
            Ok(stream) => Ok(Self { address, recipient, stream: BufReader::new(stream) }),
            Err(error) => Err(denied(&error)
                .unwrap_or(CallError::Unreached { address, reason: error.to_string() })),
        }
    }

    /// Has the node do something; it waits for the outcome for `wait`, ten minutes at most.
    ///
    /// # Errors
    /// [`CallError`]. After [`CallError::Broken`] the connection is of no use any more.
    pub fn call(&mut self, request: Request, wait: Duration) -> Result<Answer, CallError> {
        let wait = wait.min(WAIT_MAX);
        let mut envelope = Envelope::new(request);
        envelope.cluster.clone_from(&self.recipient.cluster);
        envelope.cluster_uuid.clone_from(&self.recipient.cluster_uuid);
        envelope.token.clone_from(&self.recipient.credentials.token);
        envelope.node = self.recipient.node.map(|node| node.0);
        envelope.wait_ms = u64::try_from(wait.as_millis()).ok();
        match self.exchange(&envelope, wait + ANSWER_MARGIN) {
            Ok(Reply::Ok(answer)) => Ok(answer),
            Ok(Reply::Error(mut failure)) => {
                if failure.message.starts_with("this is no request of the admin protocol: unknown")
                {
                    failure.message = format!(
                        "the node at {} is too old for this: upgrade it first",
                        self.address
                    );
                }
                Err(CallError::Failed(failure))
            }
            Err(error) => Err(denied(&error).unwrap_or_else(|| self.broken(&error))),
        }
    }

    /// The next of the chunks that an [`Answer::Copy`] has announced.
    pub(super) fn chunk(&mut self, bytes: u32, checksum: u32) -> Result<Bytes, CallError> {
        let mut chunk = vec![0; (bytes as usize).min(SNAPSHOT_CHUNK_BYTES_MAX)];
        self.stream.read_exact(&mut chunk).map_err(|error| self.broken(&error))?;
        if crc32fast::hash(&chunk) != checksum {
            return Err(self.broken(&io::Error::other(
                "its snapshot is damaged; check its disk, and transfer the leadership",
            )));
        }
        Ok(chunk.into())
    }

    fn broken(&self, error: &io::Error) -> CallError {
        let reason = match error.kind() {
            io::ErrorKind::WouldBlock => "there is no answer".to_owned(),
            _ => error.to_string(),
        };
        CallError::Broken { address: self.address.clone(), reason }
    }

    fn exchange(&mut self, envelope: &Envelope, patience: Duration) -> io::Result<Reply> {
        let mut line = serde_json::to_vec(envelope)?;
        line.push(b'\n');
        let stream = self.stream.get_mut();
        stream.socket().set_write_timeout(Some(patience))?;
        stream.socket().set_read_timeout(Some(patience))?;
        stream.write_all(&line)?;
        stream.flush()?;
        line.clear();
        let mut bounded = self.stream.by_ref().take(REPLY_BYTES_MAX as u64);
        bounded.read_until(b'\n', &mut line)?;
        if line.last() != Some(&b'\n') {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"));
        }
        serde_json::from_slice(&line).map_err(|error| {
            let what = format!("this is no answer of an admin port: {error}");
            io::Error::new(io::ErrorKind::InvalidData, what)
        })
    }
}

/// An answer to another question: the node is not what it should be.
#[must_use]
pub fn unexpected(address: &str) -> CallError {
    let reason = "the answer is to another question".to_owned();
    CallError::Broken { address: address.to_owned(), reason }
}
