//! A client for one admin port.

use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use coracle::NodeId;
use coracle::admin::balancer::{BalancerInfo, BalancerRequest};
use coracle::admin::catalog::{CatalogRequest, NamedShard};
use coracle::admin::limits::{LOGIN_MAX, REPLY_BYTES_MAX, WAIT_MAX};
use coracle::admin::protocol::{Answer, Envelope, Failure, FailureKind, Reply, Request};
use coracle::config::Secret;
use coracle::tls::{Connector, Stream};
use thiserror::Error;

/// Connect timeout. It is short because a reachable node accepts immediately.
const CONNECT_MAX: Duration = Duration::from_secs(2);

/// Extra time allowed for a reply, beyond the request's own wait time.
const ANSWER_MARGIN: Duration = Duration::from_secs(3);

/// A socket's timeout can expire early by one tick of the kernel.
const TIMER_SLACK: Duration = Duration::from_millis(20);

/// An error from an admin request.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CallError {
    /// The node could not be reached, so the request had no effect.
    #[error("{address}: {reason}")]
    Unreached {
        /// The address that was tried.
        address: String,
        /// The system error message.
        reason: String,
    },
    /// The connection broke or the reply was invalid. The request may have taken effect.
    #[error("{address}: {reason}")]
    Broken {
        /// The node's address.
        address: String,
        /// Description of the failure.
        reason: String,
    },
    /// The node returned an error.
    #[error("{}", .0.message)]
    Failed(Failure),
}

impl CallError {
    /// Returns the kind of failure, which determines whether to retry.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        match self {
            Self::Unreached { .. } => FailureKind::NotYet,
            Self::Broken { .. } => FailureKind::Unknown,
            Self::Failed(failure) => failure.kind,
        }
    }
}

/// The intended recipient of the requests on a connection.
#[derive(Clone, Debug, Default)]
pub struct Recipient {
    /// Cluster name. Other clusters reject the requests.
    pub cluster: Option<String>,
    /// Cluster UUID. Other clusters reject the requests, even if they have the same name. Set only
    /// for a node that has reported a UUID.
    pub cluster_uuid: Option<String>,
    /// Node id. Other nodes reject the requests.
    pub node: Option<NodeId>,
    /// Credentials for the node's admin port.
    pub credentials: Credentials,
}

/// Credentials for admin ports.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// Connect with TLS.
    pub tls: Option<Connector>,
    /// The admin token.
    pub token: Option<Secret>,
}

/// Shortens `timeout` so that it expires at `end`. Fails if no time is left.
fn within(timeout: Duration, end: Option<Instant>) -> io::Result<Duration> {
    let left = end.map_or(timeout, |end| end.saturating_duration_since(Instant::now()));
    if left.is_zero() {
        Err(io::ErrorKind::TimedOut.into())
    } else {
        Ok(timeout.min(left + TIMER_SLACK))
    }
}

/// Connects to `HOST:PORT`, with a timeout of two seconds for each address of the host.
pub(super) fn open_stream(
    address: &str,
    tls: Option<&Connector>,
    end: Option<Instant>,
) -> io::Result<Stream<TcpStream>> {
    let mut socket = Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    for found in address.to_socket_addrs()? {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&found, within(CONNECT_MAX, end)?));
    }
    let socket = socket?;
    // Each request is a single write, which Nagle's algorithm could delay.
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(within(LOGIN_MAX, end)?))?;
    Stream::connect(socket, tls, address.rsplit_once(':').map_or(address, |(host, _)| host))
}

/// Converts a TLS rejection into a permanent failure.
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
    /// No call waits beyond this time.
    pub(super) end: Option<Instant>,
}

impl AdminClient {
    /// Connects to `address`.
    ///
    /// # Errors
    /// Returns [`CallError::Unreached`] after at most two seconds for each address of the host.
    pub fn connect(address: &str, recipient: Recipient) -> Result<Self, CallError> {
        Self::connect_until(address, recipient, None)
    }

    /// Like [`AdminClient::connect`]. Neither this nor any call waits for the node beyond `end`.
    pub(super) fn connect_until(
        address: &str,
        recipient: Recipient,
        end: Option<Instant>,
    ) -> Result<Self, CallError> {
        let address = address.to_owned();
        match open_stream(&address, recipient.credentials.tls.as_ref(), end) {
            Ok(stream) => Ok(Self { address, recipient, stream: BufReader::new(stream), end }),
            Err(error) => Err(denied(&error)
                .unwrap_or(CallError::Unreached { address, reason: error.to_string() })),
        }
    }

    /// Sends a request. The node waits for the outcome for up to `wait`, capped at ten minutes.
    ///
    /// # Errors
    /// Returns a [`CallError`]. After [`CallError::Broken`] the connection is unusable.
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
                if failure.is_unknown_request() {
                    failure.message = format!(
                        "the node at {} is too old for this command; upgrade it first",
                        self.address
                    );
                }
                Err(CallError::Failed(failure))
            }
            Err(error) => Err(denied(&error).unwrap_or_else(|| self.broken(&error))),
        }
    }

    /// Sends a request to the balancer.
    pub(super) fn balancer(
        &mut self,
        request: &BalancerRequest,
        wait: Duration,
    ) -> Result<BalancerInfo, CallError> {
        match self.call(Request::Balancer(request.clone()), wait)? {
            Answer::Balancer(info) => Ok(*info),
            _ => Err(self.unexpected()),
        }
    }

    /// Sends a request to the catalog of shards.
    pub(super) fn catalog(
        &mut self,
        request: &CatalogRequest,
        wait: Duration,
    ) -> Result<Vec<NamedShard>, CallError> {
        match self.call(Request::Catalog(request.clone()), wait)? {
            Answer::Catalog(shards) => Ok(shards),
            _ => Err(self.unexpected()),
        }
    }

    /// Returns the error for an answer that does not match its request.
    pub(super) fn unexpected(&self) -> CallError {
        unexpected(&self.address)
    }

    fn broken(&self, error: &io::Error) -> CallError {
        let reason = match error.kind() {
            io::ErrorKind::WouldBlock => "no response".to_owned(),
            _ => error.to_string(),
        };
        CallError::Broken { address: self.address.clone(), reason }
    }

    fn exchange(&mut self, envelope: &Envelope, timeout: Duration) -> io::Result<Reply> {
        let mut line = serde_json::to_vec(envelope)?;
        line.push(b'\n');
        let (stream, timeout) = (self.stream.get_mut(), within(timeout, self.end)?);
        stream.socket().set_write_timeout(Some(timeout))?;
        stream.write_all(&line)?;
        stream.flush()?;
        line.clear();
        while line.last() != Some(&b'\n') {
            // A socket's timeout applies to each read, so a slow reply could outlast it.
            self.stream.get_mut().socket().set_read_timeout(Some(within(timeout, self.end)?))?;
            let received = match self.stream.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                received => received?,
            };
            let room = REPLY_BYTES_MAX - line.len();
            let count = received.take(room as u64).read_until(b'\n', &mut line)?;
            if count == 0 {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the connection was closed",
                ));
            }
            self.stream.consume(count);
        }
        serde_json::from_slice(&line).map_err(|error| {
            let what = format!("invalid response from the admin port: {error}");
            io::Error::new(io::ErrorKind::InvalidData, what)
        })
    }
}

/// Returns the error for a reply that does not match the request.
#[must_use]
pub fn unexpected(address: &str) -> CallError {
    let reason = "the response does not match the request".to_owned();
    CallError::Broken { address: address.to_owned(), reason }
}
