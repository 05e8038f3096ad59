//! [`Connection`]: a blocking connection to the backup service of a node.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use bytes::BytesMut;
use coracle_engine::transport::wire::client::{self, Response};
use coracle_io::credentials::Secret;
use coracle_io::tls::{Connector, Stream};
use serde_json::{Value, json};

use super::BackupError;
use super::limits::{CONNECT_TIMEOUT, FRAME_BYTES_MAX, HELLO_BYTES_MAX};
use super::protocol::{Description, HEADER_BYTES, Header, Reply, Request, frame, malformed};

/// The port on which nodes are reached.
#[derive(Clone, Copy, Debug)]
pub enum Port {
    /// The admin port.
    Admin,
    /// The peer port of the first core.
    Peer,
}

/// The way to reach the nodes of a cluster.
#[derive(Clone, Debug)]
pub struct Nodes {
    /// The port that the addresses refer to.
    pub port: Port,
    /// The address of each node. Those of further members are added as they become known.
    pub addresses: BTreeMap<u64, String>,
    /// The cluster, if it is known.
    pub cluster_uuid: Option<String>,
    /// The settings of TLS.
    pub tls: Option<Connector>,
    /// The admin token.
    pub token: Option<Secret>,
    /// How long an operation may make no progress.
    pub timeout: Duration,
}

/// The failure of an exchange with one node.
#[derive(Debug)]
pub enum Setback {
    /// Another node or a later attempt may succeed.
    Passing(String),
    /// The operation cannot continue.
    Final(BackupError),
}

impl Setback {
    /// Returns the reason, unless the operation must end.
    pub(super) fn reason(self, node: u64) -> Result<String, BackupError> {
        match self {
            Self::Passing(reason) => Ok(format!("node {node}: {reason}")),
            Self::Final(error) => Err(error),
        }
    }
}

impl From<BackupError> for Setback {
    fn from(error: BackupError) -> Self {
        Self::Final(error)
    }
}

impl From<io::Error> for Setback {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::PermissionDenied => BackupError::Denied(error.to_string()).into(),
            io::ErrorKind::WouldBlock => Self::Passing("no response".to_owned()),
            io::ErrorKind::UnexpectedEof => Self::Passing("the connection was closed".to_owned()),
            _ => Self::Passing(error.to_string()),
        }
    }
}

impl Reply {
    /// Interprets a reply other than the expected one.
    pub(super) fn into_setback(self) -> Setback {
        match self {
            Self::NotYet(reason) => Setback::Passing(reason),
            Self::Refused(reason) => BackupError::Refused(reason).into(),
            Self::Denied(reason) => BackupError::Denied(reason).into(),
            _ => malformed().into(),
        }
    }
}

impl Nodes {
    /// Connects to `node`, and adds the members that it knows.
    pub(super) fn connect(&mut self, node: u64) -> Result<(Connection, Description), Setback> {
        let unknown = || Setback::Passing("it has no admin port".to_owned());
        let address = self.addresses.get(&node).ok_or_else(unknown)?;
        let mut connection = Connection::dial(address, self.tls.as_ref())?;
        match self.port {
            Port::Admin => connection.enter_admin_port(self.token.as_ref())?,
            Port::Peer => connection.enter_peer_port()?,
        }
        let (cluster_uuid, token) = (self.cluster_uuid.clone(), self.token.clone());
        let description = match connection.call(&Request::Hello { node, cluster_uuid, token })? {
            Reply::Hello(description) => *description,
            other => return Err(other.into_setback()),
        };
        let socket = connection.stream.get_mut().socket();
        socket.set_read_timeout(Some(self.timeout))?;
        socket.set_write_timeout(Some(self.timeout))?;
        self.cluster_uuid = Some(description.cluster.uuid.clone());
        for (id, peer, admin) in &description.members {
            if let (Port::Admin, _, Some(address)) | (Port::Peer, address, _) =
                (self.port, peer, admin)
            {
                self.addresses.entry(*id).or_insert_with(|| address.clone());
            }
        }
        Ok((connection, description))
    }
}

pub(super) struct Connection {
    stream: BufReader<Stream<TcpStream>>,
}

impl Connection {
    fn dial(address: &str, tls: Option<&Connector>) -> io::Result<Self> {
        let mut socket = Err(io::Error::other("its host has no address"));
        for found in address.to_socket_addrs()? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&found, CONNECT_TIMEOUT));
        }
        let socket = socket?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Ok(Self { stream: BufReader::new(Stream::connect(socket, tls, host)?) })
    }

    fn enter_admin_port(&mut self, token: Option<&Secret>) -> Result<(), Setback> {
        let request = json!({"protocol": 1, "token": token, "request": {"backup": {}}});
        self.write(&[format!("{request}\n").as_bytes()])?;
        let mut line = Vec::new();
        (&mut self.stream).take(HELLO_BYTES_MAX as u64).read_until(b'\n', &mut line)?;
        let reply: Value = serde_json::from_slice(&line).map_err(io::Error::from)?;
        let Some(message) = reply["error"]["message"].as_str() else { return Ok(()) };
        Err(match reply["error"]["kind"] == "invalid" {
            true => BackupError::Denied(message.to_owned()).into(),
            false => Setback::Passing(message.to_owned()),
        })
    }

    fn enter_peer_port(&mut self) -> Result<(), Setback> {
        let mut buffer = BytesMut::new();
        client::Request::Backup.encode(0, &mut buffer);
        self.write(&[&buffer.split()])?;
        loop {
            let mut byte = [0];
            self.stream.read_exact(&mut byte)?;
            buffer.extend_from_slice(&byte);
            let Some((_, response)) = Response::decode(&mut buffer).map_err(io::Error::other)?
            else {
                continue;
            };
            if let Some(reason) = response.rejection() {
                return Err(BackupError::Denied(reason.to_owned()).into());
            }
            return match response {
                Response::ServesBackups => Ok(()),
                Response::Failed { text, .. } => Err(Setback::Passing(text)),
                _ => Err(malformed().into()),
            };
        }
    }

    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        let stream = self.stream.get_mut();
        parts.iter().try_for_each(|part| stream.write_all(part))?;
        stream.flush()
    }

    pub(super) fn send(&mut self, request: &Request, data: &[u8]) -> io::Result<()> {
        self.write(&[&frame(request, data.len(), crc32fast::hash(data)), data])
    }

    /// Reads a reply into `buffer`, and returns it with its data.
    pub(super) fn receive<'a>(&mut self, buffer: &'a mut Vec<u8>) -> io::Result<(Reply, &'a [u8])> {
        let mut header = [0; HEADER_BYTES];
        self.stream.read_exact(&mut header)?;
        let header = Header::decode(&header, FRAME_BYTES_MAX)?;
        if buffer.len() < header.bytes {
            *buffer = vec![0; header.bytes];
        }
        self.stream.read_exact(&mut buffer[..header.bytes])?;
        header.open(&buffer[..header.bytes])
    }

    /// Exchanges a request and a reply without data.
    pub(super) fn call(&mut self, request: &Request) -> io::Result<Reply> {
        self.send(request, &[])?;
        Ok(self.receive(&mut Vec::new())?.0)
    }
}
