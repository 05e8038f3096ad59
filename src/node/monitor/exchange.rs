//! Exchanges health reports with the other nodes, through the peer port of their first core.
//!
//! Nothing is sent until someone asks for the cluster's health. If the link to a member is down,
//! its report is requested through a third node.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use coracle_engine::core::MemberStatus;
use coracle_engine::transport::members::MemberRecord;
use coracle_engine::transport::wire::client::{Request, Response};
use coracle_health::{Link, Observation, Report};
use coracle_io::acceptor::{Timed, receive};
use coracle_io::executor::unblock;
use coracle_io::tls::{Connector, Stream};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use super::report::observe_locally;
use super::sample::Sample;
use crate::limits::{HEALTH_REPORT_TIMEOUT, HEALTH_REQUESTS_MAX};
use crate::node::NodeHandle;

/// Returns the function with which a core answers other nodes. The work is done off the core.
pub(crate) fn reporter(
    node: NodeHandle,
) -> impl Fn(bool) -> LocalBoxFuture<'static, Option<Bytes>> {
    // Each job holds a clone, even if its connection has closed.
    let node = Arc::new(node);
    move |relay| {
        let node = Some(node.clone()).filter(|it| Arc::strong_count(it) <= HEALTH_REQUESTS_MAX + 1);
        async move {
            let node = node?;
            unblock(move || answer(&node, relay)).await
        }
        .boxed_local()
    }
}

fn answer(node: &NodeHandle, relay: bool) -> Option<Bytes> {
    // Respond before the requester gives up, even if a core or a third node hangs.
    let sample = Sample::take_within(node, false, HEALTH_REPORT_TIMEOUT / 2);
    let mut observation = observe_locally(node, &sample);
    if relay {
        ask_directly(node, &sample, &mut observation, HEALTH_REPORT_TIMEOUT / 2);
        // The lists of all nodes together may not fit in a frame.
        observation.reports.values_mut().flatten().for_each(|report| report.absent_shards = None);
    }
    let reports: Vec<&Report> = observation.reports.values().flatten().collect();
    serde_json::to_vec(&reports).ok().map(Bytes::from)
}

/// Returns what this node and the others that it can reach know of the cluster.
pub(super) fn observe_cluster(node: &NodeHandle, sample: &Sample) -> Observation {
    observe_within(node, sample, HEALTH_REPORT_TIMEOUT)
}

/// Like [`observe_cluster`], and waits for `timeout` at most twice.
pub(super) fn observe_within(node: &NodeHandle, sample: &Sample, timeout: Duration) -> Observation {
    let mut observation = observe_locally(node, sample);
    let own = ask_directly(node, sample, &mut observation, timeout);
    let is_missing = |(id, link): (&u64, &Link)| {
        *link == Link::Up && *id != own.node && !observation.reports.contains_key(id)
    };
    let reaches_more = |member: &&MemberStatus| {
        let report = observation.reports.get(&member.record.id.0);
        matches!(report, Some(Ok(report)) if report.links.iter().any(is_missing))
    };
    // Asking only one node bounds the time. It nearly always reaches all missing members.
    let third = sample.members.iter().find(reaches_more).map(|member| &member.record);
    let answers = ask_all(node, third, true, timeout);
    for report in answers.into_iter().flat_map(|(_, reports)| reports).flatten() {
        if observation.members.contains_key(&report.node) && is_of_cluster(&report, &own) {
            observation.reports.entry(report.node).or_insert(Ok(report));
        }
    }
    observation
}

/// Adds the reports of the connected members to `observation`. Returns this node's own report.
fn ask_directly(
    node: &NodeHandle,
    sample: &Sample,
    observation: &mut Observation,
    timeout: Duration,
) -> Report {
    let own = observation.reports.values().flatten().next().cloned().unwrap_or_default();
    // A node outside the cluster has no connections, which says nothing about the members.
    let is_outside = own.is_removed || own.waits_for.is_some() || own.has_withdrawn();
    let others = sample.members.iter().filter(|it| it.record.id != sample.node);
    let others = others.filter(|it| it.up || is_outside).map(|it| &it.record);
    for (id, answer) in ask_all(node, others, false, timeout) {
        let report = answer.and_then(|reports| {
            let mut reports = reports.into_iter();
            let report = reports.find(|it| it.node == id && is_of_cluster(it, &own));
            report.ok_or_else(|| "another node answers at its address".to_owned())
        });
        observation.reports.insert(id, report);
    }
    own
}

fn is_of_cluster(report: &Report, own: &Report) -> bool {
    report.cluster_uuid.as_ref().zip(own.cluster_uuid.as_ref()).is_none_or(|(a, b)| a == b)
}

/// Asks `members` concurrently. The threads are not joined, because name resolution cannot be
/// interrupted.
fn ask_all<'a>(
    node: &NodeHandle,
    members: impl IntoIterator<Item = &'a MemberRecord>,
    relay: bool,
    timeout: Duration,
) -> Vec<(u64, Result<Vec<Report>, String>)> {
    let deadline = Instant::now() + timeout;
    let start = |member: &MemberRecord| {
        let (sender, answer) = mpsc::channel();
        let (host, port) = (member.peer_host.clone(), member.peer_port);
        let tls = node.vitals().security.tls.connector.clone();
        let ask = move || drop(sender.send(ask(&host, port, tls.as_ref(), relay, deadline)));
        (member.id.0, thread::Builder::new().name("health".to_owned()).spawn(ask).map(|_| answer))
    };
    let started: Vec<_> = members.into_iter().map(start).collect();
    let wait = |answer: mpsc::Receiver<_>| {
        let left = deadline.saturating_duration_since(Instant::now());
        answer.recv_timeout(left).unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    };
    let explain = |error: io::Error| match error.kind() {
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => "it does not answer".to_owned(),
        _ => error.to_string(),
    };
    started.into_iter().map(|(id, answer)| (id, answer.and_then(wait).map_err(explain))).collect()
}

fn ask(
    host: &str,
    port: u16,
    tls: Option<&Connector>,
    relay: bool,
    deadline: Instant,
) -> io::Result<Vec<Report>> {
    let left = || deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    let mut socket = Err(io::ErrorKind::AddrNotAvailable.into());
    let mut addresses: Vec<_> = format!("{host}:{port}").to_socket_addrs()?.collect();
    // Prefer IPv4, as the connections between nodes do.
    addresses.sort_by_key(SocketAddr::is_ipv6);
    for address in addresses {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&address, left()));
    }
    let socket = socket?;
    socket.set_nodelay(true)?;
    socket.set_write_timeout(Some(left()))?;
    let mut stream = Stream::connect(Timed { stream: &socket, deadline }, tls, host)?;
    let (request, mut buffer) = (Request::HealthReports { relay }, BytesMut::new());
    request.encode(1, &mut buffer);
    stream.write_all(&buffer.split())?;
    stream.flush()?;
    let (unreadable, mut piece) = (|| io::Error::other("it sent no readable report"), Vec::new());
    while receive(&mut stream, &mut piece)? {
        buffer.extend(piece.drain(..));
        match Response::decode(&mut buffer).map_err(io::Error::other)? {
            None => {}
            Some((_, Response::Answer(json))) => {
                return serde_json::from_slice(&json).map_err(|_| unreadable());
            }
            Some((_, Response::Failed { text, .. })) => return Err(io::Error::other(text)),
            Some(_) => break,
        }
    }
    Err(unreadable())
}
