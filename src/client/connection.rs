//! A client's connection to one core. It multiplexes requests and uses heartbeats to detect an
//! unresponsive node.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use bytes::BytesMut;
use coracle_base::CoreId;
use coracle_base::env::{StreamReader, StreamWriter};
use coracle_engine::limits::{CONNECT_TIMEOUT, SILENCE_TIMEOUTS};
use coracle_engine::transport::wire::client::{Description, Request, Response, reserve_for_read};
use coracle_engine::transport::wire::is_tls;
use futures_util::future::try_join3;
use futures_util::lock::Mutex;

use super::env::{ClientEnv, before};
use super::requests::{Call, DESCRIBE, Requests};
use crate::limits::{
    CLIENT_DRAIN_TIME, CLIENT_INSPECTIONS_MAX, CLIENT_SLOW_LINK, CLIENT_TURN_BYTES,
};

pub(super) struct Connection<E: ClientEnv> {
    env: E,
    /// The description that the remote core sent in the handshake.
    pub(super) peer: Box<Description>,
    /// The host and port that were dialed.
    pub(super) address: (String, u16),
    /// The socket, until [`Connection::run`] takes it.
    stream: Cell<Option<(E::Reader, E::Writer)>>,
    pub(super) requests: Rc<Requests>,
    /// Heartbeats sent since the last byte was received. Unlike a clock, this count does not
    /// advance while the process is paused.
    unanswered: Cell<u32>,
    /// A question about a created shard holds one of these. Only tasks of one thread wait here.
    pub(super) inspections: Vec<Mutex<()>>,
    /// Whether all nodes are known to have [gates](coracle_engine::call::gate).
    pub(super) has_gates: Cell<bool>,
}

impl<E: ClientEnv> Connection<E> {
    /// Connects to the core at an address, or through it to the core `behind` it on the same node.
    pub(super) async fn open(
        env: &E,
        host: &str,
        port: u16,
        behind: Option<CoreId>,
    ) -> io::Result<Self> {
        let mut stream = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in env.resolve(host, port).await? {
            stream = env.connect(&address, CONNECT_TIMEOUT).await;
            // Stop at a TLS rejection, which is more informative than a timeout at the next
            // address.
            if !matches!(&stream, Err(error) if error.kind() != io::ErrorKind::PermissionDenied) {
                break;
            }
        }
        let (mut reader, mut writer) = stream?;
        let greeted =
            before(env, env.instant() + CONNECT_TIMEOUT, greet(&mut reader, &mut writer, behind))
                .await;
        let peer = match greeted.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
            Ok(Greeting::Accepted(peer)) => peer,
            Ok(Greeting::Refused(text)) => return Err(io::Error::other(text)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            Err(error) => {
                let text = format!(
                    "handshake failed ({error}); is this the peer port of an up-to-date node?"
                );
                return Err(io::Error::other(text));
            }
        };
        let stream = Cell::new(Some((reader, writer)));
        Ok(Self { stream, ..Self::new(env, peer, (host.to_owned(), port)) })
    }

    fn new(env: &E, peer: Box<Description>, address: (String, u16)) -> Self {
        Self {
            env: env.clone(),
            peer,
            address,
            stream: Cell::new(None),
            requests: Requests::new(),
            has_gates: Cell::new(false),
            unanswered: Cell::new(0),
            inspections: (0..CLIENT_INSPECTIONS_MAX).map(|_| Mutex::default()).collect(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.requests.is_open()
    }

    /// Sends a request and waits for its response. Connection failures are also returned as
    /// responses.
    pub(super) async fn call(&self, request: &Request, deadline: Instant) -> Response {
        let mut call = self.requests.start(request);
        self.wait(&mut call, deadline).await;
        call.finish().swap_remove(0).1
    }

    /// Waits for `call` until the deadline, or longer if a slow link is making progress.
    pub(super) async fn wait(&self, call: &mut Call, mut deadline: Instant) {
        while before(&self.env, deadline, &mut *call).await.is_none()
            && let Some(later) = call.extend(self.env.instant())
        {
            deadline = later;
        }
    }

    /// Sends and receives until the connection fails. Passes each new description to `learn`, which
    /// may reject it.
    pub(super) async fn run(&self, learn: impl Fn(&Description) -> Result<(), String>) {
        let (reader, writer) = self.stream.take().expect("a connection is run only once");
        self.exchange(reader, writer, learn).await;
    }

    async fn exchange(
        &self,
        reader: impl StreamReader,
        writer: impl StreamWriter,
        learn: impl Fn(&Description) -> Result<(), String>,
    ) {
        // The sender comes first, so that requests do not wait for a large response.
        let Err(error) =
            try_join3(self.send(writer), self.receive(reader, learn), self.watch()).await;
        self.requests.end(format!("connection lost: {error}"));
    }

    async fn send(&self, mut writer: impl StreamWriter) -> io::Result<Infallible> {
        loop {
            let mut unsent = poll_fn(|cx| self.requests.poll_unsent(cx)).await;
            if let Err(error) = writer.write_all(&mut unsent).await {
                // A node that closes the connection may have answered earlier requests.
                self.env.sleep(CLIENT_DRAIN_TIME).await;
                return Err(error);
            }
        }
    }

    async fn receive(
        &self,
        mut reader: impl StreamReader,
        learn: impl Fn(&Description) -> Result<(), String>,
    ) -> io::Result<Infallible> {
        let note_progress = |now| self.requests.note_progress(now, self.peer.election_timeout);
        let (mut received, mut receiving_since) = (BytesMut::new(), None);
        let turn_bytes = Cell::new(0);
        let mut on_bytes = |bytes: usize, continues: bool| {
            turn_bytes.update(|earlier| earlier + bytes);
            self.unanswered.set(0);
            let now = self.env.instant();
            match receiving_since.filter(|_| continues) {
                Some(since) if now >= since + CLIENT_SLOW_LINK => note_progress(now),
                Some(_) => {}
                None => receiving_since = Some(now),
            }
        };
        loop {
            let (id, response) = next_response(&mut reader, &mut received, &mut on_bytes).await?;
            match (id, &response) {
                (DESCRIBE, Response::Description(peer)) => learn(peer).map_err(io::Error::other)?,
                (_, Response::Progress) => note_progress(self.env.instant()),
                _ => {}
            }
            self.requests.receive(id, response);
            // A fast node never leaves the socket empty, and other tasks hand responses to their callers.
            if turn_bytes.get() >= CLIENT_TURN_BYTES {
                turn_bytes.set(0);
                self.env.yield_now().await;
            }
        }
    }

    async fn watch(&self) -> io::Result<Infallible> {
        loop {
            self.env.sleep(self.peer.election_timeout).await;
            if self.unanswered.replace(self.unanswered.get() + 1) >= SILENCE_TIMEOUTS {
                return Err(io::Error::other("the node is not responding"));
            }
            self.requests.send_heartbeat();
        }
    }
}

/// The outcome of a handshake.
enum Greeting {
    Accepted(Box<Description>),
    Refused(String),
}

async fn greet(
    reader: &mut impl StreamReader,
    writer: &mut impl StreamWriter,
    behind: Option<CoreId>,
) -> io::Result<Greeting> {
    let mut greeting = BytesMut::new();
    let request = behind.map_or(Request::Describe, Request::Relay);
    request.encode(DESCRIBE, &mut greeting);
    // A node that cannot describe its application would misread our writes. A relay must be requested
    // alone, and its node has passed this check on the connection to core 0.
    let checks_release = behind.is_none();
    if checks_release {
        Request::Application.encode(1, &mut greeting);
        Request::ReportProgress.encode(2, &mut greeting);
    }
    writer.write_all(&mut vec![greeting.freeze()]).await?;

    let mut received = BytesMut::new();
    let peer = match next_response(reader, &mut received, &mut |_, _| {}).await?.1 {
        Response::Description(peer) => peer,
        Response::Failed { text, .. } => return Ok(Greeting::Refused(text)),
        _ => return Ok(Greeting::Refused("unexpected handshake response".to_owned())),
    };
    if checks_release {
        let (_, response) = next_response(reader, &mut received, &mut |_, _| {}).await?;
        if !matches!(response, Response::Application(_)) {
            let text = "this node runs a release before Coracle 0.4: upgrade it";
            return Ok(Greeting::Refused(text.to_owned()));
        }
        // A node of 0.4 gives another answer while it may have followers that would misread our writes.
        // A new node does so until it has met its members, so this error is retried.
        let (_, response) = next_response(reader, &mut received, &mut |_, _| {}).await?;
        if !matches!(response, Response::ReportsProgress) {
            return Err(io::Error::other(
                "this node runs Coracle 0.4, and has not seen all members upgrade: finish that upgrade",
            ));
        }
    }
    Ok(Greeting::Accepted(peer))
}

/// After each read, tells `on_bytes` its size, and whether it continued a message.
async fn next_response(
    reader: &mut impl StreamReader,
    received: &mut BytesMut,
    on_bytes: &mut dyn FnMut(usize, bool),
) -> io::Result<(u64, Response)> {
    loop {
        if is_tls(received) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "this port requires TLS: configure a client certificate",
            ));
        }
        if let Some(response) = Response::decode(received).map_err(io::Error::other)? {
            return Ok(response);
        }
        let continues = !received.is_empty();
        reserve_for_read(received);
        match reader.read(received).await? {
            0 => return Err(io::Error::other("closed by the node")),
            bytes => on_bytes(bytes, continues),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bytes::Bytes;
    use coracle_base::NodeId;
    use coracle_engine::transport::wire::MemberList;
    use coracle_io::any::AnyEnv;
    use coracle_io::runtime::{CoreSpec, GlommioEnv, spawn_core};
    use futures_util::FutureExt;

    use super::*;
    use crate::client::Scoped;

    /// A socket in which all bytes have arrived.
    struct Arrived(BytesMut);

    impl StreamReader for Arrived {
        async fn read(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
            let bytes = self.0.len().min(buf.capacity() - buf.len());
            buf.extend_from_slice(&self.0.split_to(bytes));
            Ok(bytes)
        }
    }

    struct Broken;

    impl StreamWriter for Broken {
        async fn write_all(&mut self, _: &mut Vec<Bytes>) -> io::Result<()> {
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn shutdown(&mut self) {}
    }

    fn connection(env: &GlommioEnv) -> Connection<Scoped<AnyEnv>> {
        let peer = Description {
            node: NodeId(1),
            core: CoreId(0),
            cores: 1,
            shards: 1,
            election_timeout: CONNECT_TIMEOUT,
            members: MemberList::default(),
        };
        let env = Scoped::unbounded(AnyEnv::Real(env.clone()));
        Connection::new(&env, peer.into(), (String::new(), 0))
    }

    #[test]
    fn a_failed_write_does_not_drop_a_response_that_has_arrived() {
        let test = |env: GlommioEnv| async move {
            let (connection, mut arrived) = (connection(&env), BytesMut::new());
            let call = connection.requests.start(&Request::Layers);
            let answer = Response::Answer("done".into());
            answer.encode(2, &mut arrived);
            connection.exchange(Arrived(arrived), Broken, |_| Ok(())).await;
            assert_eq!(call.finish()[0].1, answer);
        };
        spawn_core(CoreSpec::new("test"), test).unwrap().join().unwrap();
    }

    #[test]
    fn other_tasks_run_between_large_responses() {
        let test = |env: GlommioEnv| async move {
            let connection = connection(&env);
            let mut arrived = BytesMut::new();
            let calls = [2, 3].map(|id| {
                Response::Answer(vec![0; CLIENT_TURN_BYTES].into()).encode(id, &mut arrived);
                connection.requests.start(&Request::Layers)
            });
            assert!(connection.receive(Arrived(arrived), |_| Ok(())).now_or_never().is_none());
            assert_eq!(calls.map(|call| call.now_or_never().is_some()), [true, false]);
        };
        spawn_core(CoreSpec::new("test"), test).unwrap().join().unwrap();
    }
}
