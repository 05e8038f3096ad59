//! Tests of the remote client: routing, retries, limits, and the guarantees of its errors.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::limits::PAYLOAD_BYTES_MAX;
use coracle::logs::Start;
use coracle::membership::MemberRecord;
use coracle::sessions::{Entry, SessionId, SessionLimits, SessionReply};
use coracle::status::{ClusterIdentity, ClusterPhase, ClusterUuid};
use coracle::{
    App, Apply, Client, Consistency, CoreId, Error, Kind, Log, LogIndex, Node, NodeId, ShardId,
    StateMachine, Term,
};
use coracle_engine::transport::wire::MemberList;
use coracle_engine::transport::wire::client::{Cause, Description, Operation, Request, Response};
use coracle_shard::machine::layers::session::{Cancellation, OrderedEntry, RequestId, RoundHeader};
use coracle_shard::machine::layers::{Layer, LayerMap};

use crate::embedding::cluster::{Fixture, open};
use crate::embedding::machines::{counter, plain_counter};
use crate::support::wait::{self, SOON};

pub const SHARD: ShardId = ShardId(0);

/// Replies with the number of bytes that the payload specifies.
struct Sized;

impl StateMachine for Sized {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.query(entry.payload, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        reply.put_bytes(7, String::from_utf8_lossy(request).parse().unwrap_or(0));
    }
}

#[test]
fn requests_follow_each_shard_to_any_node_and_core() {
    let Fixture { client, cluster } = &Fixture::start(3, counter());
    let nodes = cluster.handles();
    assert_eq!(client.shard_of(b"key"), nodes[0].shard_of(b"key"));
    for shard in (0..client.shards()).map(ShardId) {
        let counter = open::<Bytes>(client, shard);
        for total in 1..=3 {
            let to = &nodes[total as usize - 1];
            wait::until("the transfer", SOON, || {
                nodes
                    .iter()
                    .for_each(|node| drop(node.transfer_leadership(shard, Some(to.id())).wait()));
                to.shard_status(shard).wait().map_err(|error| error.to_string())
            });
            assert_eq!(counter.write("").wait().unwrap().get_u64(), total);
            for consistency in
                [Consistency::Linearizable, Consistency::Bounded { staleness: Duration::ZERO }]
            {
                assert_eq!(
                    counter.with_consistency(consistency).read("").wait().unwrap().get_u64(),
                    total
                );
            }
        }
    }
}

#[test]
fn mistakes_and_limits_have_errors_of_their_own() {
    let Fixture { client, .. } = &Fixture::start(1, Kind::bytes(|_| Sized).without_sessions());
    assert!(matches!(Client::connect(["db1"]).wait(), Err(ClientError::Address(_))));
    assert!(matches!(Client::connect([""; 0]).wait(), Err(ClientError::Address(_))));
    assert!(matches!(client.propose(ShardId(6), "").wait(), Err(ClientError::UnknownShard { .. })));
    let refused = open::<Bytes>(client, SHARD).write("").wait();
    assert_eq!(refused, Err(Error::NotApplied(ClientError::NoSessions(SHARD))));
    client.propose(SHARD, vec![0; PAYLOAD_BYTES_MAX]).wait().unwrap();
    let refused = client.propose(SHARD, vec![0; PAYLOAD_BYTES_MAX + 1]).wait();
    assert!(matches!(refused, Err(ClientError::TooLarge { .. })));
    assert_eq!(client.propose(SHARD, "16777216").wait().unwrap().reply.len(), 16 << 20);
    assert_eq!(
        client.query(SHARD, "16777217", Consistency::Stale).wait(),
        Err(ClientError::ReplyTooLarge)
    );
}

#[test]
fn more_requests_than_any_window_get_their_own_replies_after_the_client_is_dropped() {
    let fixture = Fixture::start(1, Kind::bytes(|_| Sized).without_sessions());
    let client = fixture.client;
    let both = |number: u32| {
        let (shard, size) = (ShardId(number % 6), number.to_string());
        (client.propose(shard, size.clone()), client.query(shard, size, Consistency::Linearizable))
    };
    let pending: Vec<_> = (0..5000).map(both).collect();
    drop(client);
    for (size, (proposal, query)) in pending.into_iter().enumerate() {
        assert_eq!(
            (proposal.wait().unwrap().reply.len(), query.wait().unwrap().len()),
            (size, size)
        );
    }
}

#[test]
fn large_replies_do_not_block_a_session() {
    let Fixture { client, .. } = &Fixture::start(1, Kind::bytes(|_| Sized));
    let shard = open::<Bytes>(client, SHARD);
    let pending: Vec<_> = (0..200).map(|_| shard.write("16000")).collect();
    for pending in pending {
        assert_eq!(pending.wait().unwrap().len(), 16_000);
    }
}

#[test]
fn an_evicted_session_is_replaced() {
    let Fixture { client, .. } = &Fixture::start(1, counter());
    let shard = open::<Bytes>(client, SHARD);
    let limits = SessionLimits { sessions: 1, ..SessionLimits::default() };
    client.propose(SHARD, Entry::Configure(limits).encode()).wait().unwrap();
    for total in 1..=3 {
        assert_eq!(shard.write("").wait().unwrap().get_u64(), total);
        client.propose(SHARD, Entry::Open.encode()).wait().unwrap();
    }
}

/// Returns a client with a short timeout, for requests that are expected to time out.
fn impatient(address: &str) -> Client {
    let builder = Client::builder([address]).timeout(Duration::from_secs(2));
    wait::until("a client", SOON, || {
        builder.clone().connect().wait().map_err(|error| error.to_string())
    })
}

#[test]
fn another_cluster_at_the_same_address_is_refused() {
    let mut first = Fixture::start(1, plain_counter());
    let client = impatient(&format!("localhost:{}", first.cluster.configs[0].members[0].peer_port));
    first.cluster.configs[0].data_dir.set_file_name("second");
    let app = App::new().fixed("fixture", plain_counter(), 6);
    first.cluster.start(0, |config| Node::for_app(config, &app));
    wait::until("the reason", SOON, || {
        let error = client.propose(SHARD, "").wait().unwrap_err().to_string();
        error.contains("another cluster").then_some(()).ok_or(error)
    });
}

#[test]
fn the_queue_of_a_client_is_bounded() {
    let mut fixture = Fixture::start(1, plain_counter());
    fixture.cluster.stop(0);
    let payload = Bytes::from(vec![0; 1 << 20]);
    let mut pending =
        Vec::from_iter((0..400).map(|_| fixture.client.propose(SHARD, payload.clone())));
    assert_eq!(pending.pop().unwrap().wait(), Err(ClientError::Overloaded));
}

/// Starts a fake node that answers proposals from a script, where `None` closes the connection.
/// After the script, it reports overload. The receiver gets the proposed payloads.
fn scripted(script: Vec<Option<Response>>) -> (Client, mpsc::Receiver<Bytes>) {
    scripted_as(script, |_| ClusterIdentity::founded(ClusterUuid::from_random(1)))
}

/// Like `scripted`, with a cluster identity that depends on the connection number.
fn scripted_as(
    script: Vec<Option<Response>>,
    identity: fn(usize) -> ClusterIdentity,
) -> (Client, mpsc::Receiver<Bytes>) {
    let (address, payloads) = scripted_node(script.into_iter(), identity, Serves::Calls);
    (impatient(&address.to_string()), payloads)
}

/// The requests that a fake node serves.
#[derive(Clone, Copy, PartialEq)]
enum Serves {
    /// Only the description of itself, like a release before 0.4.
    Descriptions,
    /// Also its application, like a node of 0.4 that has older members.
    OldFollowers,
    /// Proposals. It answers each call of a round by itself.
    Calls,
    /// As before, and its shard keeps a log.
    Log,
    /// As before, and the script also answers queries and reads. Sequels are reported and refused.
    PlainReads,
}

/// Starts the fake node for [`scripted_as`].
fn scripted_node(
    mut script: impl Iterator<Item = Option<Response>> + Send + 'static,
    identity: fn(usize) -> ClusterIdentity,
    serves: Serves,
) -> (SocketAddr, mpsc::Receiver<Bytes>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let records =
        vec![MemberRecord::new(NodeId(1), ("127.0.0.1", 1), ("127.0.0.1", address.port()))];
    let description = move |connection| {
        Response::Description(Box::new(Description {
            node: NodeId(1),
            core: CoreId(0),
            cores: 1,
            shards: 1,
            election_timeout: SOON,
            members: MemberList { identity: Some(identity(connection)), records: records.clone() },
        }))
    };
    let (seen, payloads) = mpsc::channel();
    std::thread::spawn(move || {
        'accept: for (connection, mut stream) in listener.incoming().flatten().enumerate() {
            let (mut received, mut buffer) = (BytesMut::new(), [0; 1024]);
            while let Ok(count @ 1..) = stream.read(&mut buffer) {
                received.put_slice(&buffer[..count]);
                let mut requests = Vec::new();
                while let Some((id, request)) = Request::decode(&mut received).unwrap() {
                    requests.extend((id..).zip(separate(request)));
                }
                for (id, request) in requests {
                    let response = match request {
                        // After a lost attempt, a client tries out the leader.
                        Request::Propose(_, payload) if is_keep_alive(&payload) => {
                            session_reply(SessionReply::Done).unwrap()
                        }
                        Request::Propose(_, payload) => {
                            drop(seen.send(payload));
                            let response = script.next().unwrap_or(failed(Cause::Overloaded));
                            let Some(response) = response else { continue 'accept };
                            response
                        }
                        Request::ReadLog(_, read) if read.last() > Some(&1) => {
                            drop(seen.send(read));
                            failed(Cause::Overloaded).unwrap()
                        }
                        Request::Query(..) if serves == Serves::PlainReads => {
                            let located = [1_u64; 3].map(u64::to_le_bytes).concat();
                            Response::Answer(located.into())
                        }
                        Request::ReadLog(..) if serves == Serves::PlainReads => {
                            script.next().flatten().unwrap()
                        }
                        Request::Application if serves != Serves::Descriptions => {
                            Response::Application(Bytes::new())
                        }
                        Request::ReportProgress if serves != Serves::OldFollowers => {
                            Response::ReportsProgress
                        }
                        Request::Layers if matches!(serves, Serves::Log | Serves::PlainReads) => {
                            let layers =
                                LayerMap::new([(0..=0, vec![Layer::Sessions, Layer::Log])]);
                            Response::Answer(layers.unwrap().encode())
                        }
                        _ => description(connection),
                    };
                    let mut out = BytesMut::new();
                    response.encode(id, &mut out);
                    drop(stream.write_all(&out));
                }
            }
        }
    });
    (address, payloads)
}

fn is_keep_alive(payload: &Bytes) -> bool {
    matches!(Entry::decode(payload), Ok(Entry::KeepAlive { .. }))
}

/// Returns the requests that a round of proposals stands for.
fn separate(request: Request) -> Vec<Request> {
    match request {
        Request::Round(shard, Operation::Propose, payloads) => {
            payloads.iter_shared().map(|payload| Request::Propose(shard, payload)).collect()
        }
        Request::Calls(shard, members) => {
            let (header, _) = RoundHeader::split(members.iter().next().unwrap()).unwrap();
            let RoundHeader { session, number, first, .. } = header.unwrap();
            let mut requests = Vec::new();
            for (entry, request) in members.iter().zip((number..).map(RequestId)) {
                let (_, member) = RoundHeader::split(entry).unwrap();
                let payload =
                    Bytes::copy_from_slice(member.strip_prefix(&[RoundHeader::CALL]).unwrap());
                let call = OrderedEntry::Call { session, request, first, payload };
                requests.push(Request::Propose(shard, call.encode()));
            }
            requests
        }
        other => vec![other],
    }
}

fn failed(cause: Cause) -> Option<Response> {
    Some(Response::Failed { cause, leader: None, text: "scripted".into() })
}

#[test]
fn a_cluster_with_a_release_before_0_4_is_refused() {
    let identity = |_| ClusterIdentity::founded(ClusterUuid::from_random(1));
    for (serves, reason) in [
        (Serves::Descriptions, "before Coracle 0.4: upgrade it"),
        (Serves::OldFollowers, "finish that upgrade"),
    ] {
        let (address, _) = scripted_node(std::iter::empty(), identity, serves);
        let builder = Client::builder([address]).timeout(Duration::from_millis(200));
        wait::until("the reason", SOON, || {
            let error = builder.clone().connect().wait().unwrap_err().to_string();
            if error.contains(reason) { Ok(()) } else { Err(error) }
        });
    }
}

#[test]
fn a_plain_proposal_is_repeated_only_after_refusals() {
    let (client, payloads) =
        scripted(vec![failed(Cause::Elsewhere), failed(Cause::Overloaded), None]);
    let error = client.propose(SHARD, "x").wait().unwrap_err();
    assert!(error.outcome_is_unknown() && !error.is_retryable(), "{error}");
    assert_eq!(payloads.try_iter().count(), 3);
}

#[test]
fn a_follower_does_not_repeat_the_sequels_that_a_node_refuses() {
    let record = |index: u64| {
        let command = vec![7; 1 << 20];
        [&[0; 4][..], &(command.len() as u32).to_le_bytes(), &index.to_le_bytes(), &command]
            .concat()
    };
    let script = (1..).map(record);
    let identity = |_| ClusterIdentity::founded(ClusterUuid::from_random(1));
    let answers = script.map(|answer| Some(Response::Answer(answer.into())));
    let (address, sequels) = scripted_node(answers, identity, Serves::PlainReads);
    let client = impatient(&address.to_string()).with_timeout(SOON);
    let mut follower = open::<Log>(&client, SHARD).follow(Start::End).wait().unwrap();
    let mut refused = std::collections::BTreeSet::new();
    for next in 2..1000 {
        assert_eq!(follower.blocking_next_batch().unwrap().unwrap().end().next, next);
        assert!(sequels.try_iter().all(|sequel| refused.insert(sequel)));
        if refused.len() > 4 {
            return;
        }
    }
    panic!("the follower requested too few sequels");
}

/// Returns the response to opening session 1.
fn opened() -> Option<Response> {
    let mut opened = BytesMut::new();
    let limits = SessionLimits::default();
    SessionReply::Opened { session: SessionId(1), limits }.encode(&mut opened);
    Some(Response::Committed(Term(1), LogIndex(1), opened.freeze()))
}

/// A client accepts a new cluster identity as long as the one that it knows is provisional.
#[test]
fn sessions_are_not_carried_over_to_a_cluster_with_a_new_identity() {
    let (client, payloads) =
        scripted_as(vec![opened(), None, failed(Cause::NoSpace)], |connection| {
            let uuid = ClusterUuid::from_random(connection.min(1) as u128);
            ClusterIdentity { uuid, phase: ClusterPhase::Formed, settled: connection > 0 }
        });
    let shard = open::<Bytes>(&client, SHARD);
    let error = shard.write("x").wait().unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error}");
    assert_eq!(payloads.try_iter().count(), 2, "the request was not repeated");
    assert_eq!(shard.write("y").wait(), Err(Error::NotApplied(ClientError::NoSpace)));
    assert_eq!(payloads.try_iter().collect::<Vec<_>>(), [Entry::Open.encode()]);
}

#[test]
fn a_refusal_after_a_lost_response_leaves_the_outcome_unknown() {
    let (client, payloads) = scripted(vec![opened(), None, failed(Cause::NoSpace)]);
    let shard = open::<Bytes>(&client, SHARD);
    let error = shard.write("x").wait().unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error}");
    let sent: Vec<_> = payloads.try_iter().skip(1).collect();
    assert_eq!(sent[0], sent[1], "the retry is a copy");
    assert!(sent[2..].iter().all(|entry| Cancellation::decode(entry).is_some()), "{sent:?}");
}

fn session_reply(reply: SessionReply) -> Option<Response> {
    let mut encoded = BytesMut::new();
    reply.encode(&mut encoded);
    Some(Response::Committed(Term(1), LogIndex(2), encoded.freeze()))
}

fn applied() -> Option<Response> {
    session_reply(SessionReply::Applied(Bytes::new()))
}

#[test]
fn after_an_eviction_a_call_is_sent_again_only_if_it_cannot_have_been_applied() {
    let evicted = || session_reply(SessionReply::UnknownSession);
    let (client, _) = scripted(vec![
        opened(),
        evicted(),
        opened(),
        applied(),
        None,
        evicted(),
        opened(),
        applied(),
    ]);
    let shard = open::<Bytes>(&client, SHARD).with_timeout(SOON);
    shard.write("refused").wait().unwrap();
    let error = shard.write("lost").wait().unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error}");
    shard.write("next").wait().unwrap();
}

/// Writes three times, and `script` permanently refuses the second call. For each request sent,
/// returns its number and the number of the oldest unfinished request at that time.
fn requests_around_a_refusal(script: Vec<Option<Response>>) -> Vec<(u64, u64)> {
    let (release, responses) = mpsc::channel();
    let identity = |_| ClusterIdentity::founded(ClusterUuid::from_random(1));
    let (address, payloads) = scripted_node(responses.into_iter(), identity, Serves::Calls);
    let client = Client::builder([address]).timeout(SOON).connect().wait().unwrap();
    let shard = open::<Bytes>(&client, SHARD);
    // The session opens only after all calls are queued, so they are in flight together.
    let calls = ["a", "b", "c"].map(|payload| shard.write(payload));
    [opened()].into_iter().chain(script).for_each(|response| release.send(response).unwrap());
    drop(release);
    assert_eq!(
        calls.map(|call| call.wait().err()),
        [None, Some(Error::NotApplied(ClientError::NoSpace)), None]
    );
    let numbers = |payload| match OrderedEntry::decode(&payload) {
        Ok(OrderedEntry::Call { request, first, .. }) => (request.0, first.0),
        other => panic!("{other:?}"),
    };
    payloads.try_iter().skip(1).map(numbers).collect()
}

/// Otherwise each refusal would cost the later calls a round trip.
#[test]
fn the_successor_of_a_refused_call_takes_its_number() {
    let overloaded = || failed(Cause::Overloaded);
    let script = vec![overloaded(), failed(Cause::NoSpace), overloaded(), applied(), applied()];
    assert_eq!(requests_around_a_refusal(script), [(1, 1), (2, 1), (3, 1), (1, 1), (2, 1)]);
}

/// The session rejects the third call as out of order until that call reports the second one as
/// finished, which requires the first to finish.
#[test]
fn the_successor_of_a_refused_call_keeps_its_number_while_in_doubt() {
    let (overloaded, unknown) = (|| failed(Cause::Overloaded), failed(Cause::OutcomeUnknown));
    let script =
        vec![overloaded(), failed(Cause::NoSpace), unknown, overloaded(), applied(), applied()];
    let sent = requests_around_a_refusal(script);
    assert_eq!(sent, [(1, 1), (2, 1), (3, 1), (1, 1), (1, 1), (3, 3)]);
}

#[test]
fn a_call_in_doubt_is_cancelled_if_its_retry_finds_no_room() {
    use SessionReply::{Applied, Duplicate, ReplyGone};

    let (release, responses) = mpsc::channel();
    let identity = |_| ClusterIdentity::founded(ClusterUuid::from_random(1));
    let (address, payloads) = scripted_node(responses.into_iter(), identity, Serves::Calls);
    let client = Client::builder([address]).timeout(SOON).connect().wait().unwrap();
    let shard = open::<Bytes>(&client, SHARD);
    let next = || payloads.recv_timeout(SOON).unwrap();
    let respond = |response| release.send(response).unwrap();
    // Makes a call whose last cancellation gets a `reply` that may depend on the token.
    let cancel = |number, loses_first: bool, reply: fn(Bytes) -> SessionReply| {
        let call = shard.write("x");
        if number == 1 {
            assert_eq!(next(), Entry::Open.encode());
            respond(opened());
        }
        for cause in [Cause::OutcomeUnknown, Cause::NoSpace] {
            assert_eq!(OrderedEntry::decode(&next()).unwrap().payload(), "x");
            respond(failed(cause));
        }
        let cancellation = Cancellation::decode(&next()).unwrap();
        assert_eq!(cancellation.request.0, number);
        if loses_first {
            respond(failed(Cause::OutcomeUnknown));
            assert_eq!(Cancellation::decode(&next()), Some(cancellation));
        }
        respond(session_reply(reply(Bytes::copy_from_slice(&cancellation.token))));
        call.wait()
    };
    // The cancellation took the number.
    assert_eq!(cancel(1, false, Applied), Err(Error::NotApplied(ClientError::NoSpace)));
    assert_eq!(cancel(2, true, Duplicate), Err(Error::NotApplied(ClientError::NoSpace)));
    // The call took it.
    assert_eq!(cancel(3, true, |_| Duplicate("done".into())), Ok("done".into()));
    assert!(matches!(cancel(4, false, |_| ReplyGone), Err(Error::ReplyLost(_))));
    // Either may have taken it.
    assert!(matches!(cancel(5, true, |_| ReplyGone), Err(Error::Unknown(_))));
}

/// Connects to a fake log around a machine, which loses the first replies to two writes. It still
/// knows that the first write has the index 77, but has forgotten the second.
pub fn forgetful_log() -> Client {
    let positions = |runs| session_reply(SessionReply::Applied(Bytes::from_static(runs)));
    let duplicate = || session_reply(SessionReply::Duplicate("of another machine".into()));
    let script = [
        [opened(), positions(&[0]), None],
        [duplicate(), failed(Cause::NoSpace), positions(&[1, 1, 77])],
        [None, duplicate(), session_reply(SessionReply::UnknownSession)],
    ];
    let identity = |_| ClusterIdentity::founded(ClusterUuid::from_random(1));
    let (address, _) = scripted_node(script.into_iter().flatten(), identity, Serves::Log);
    Client::builder([address]).timeout(SOON).connect().wait().unwrap()
}

#[test]
fn a_write_to_a_log_learns_the_index_of_the_attempt_that_was_applied() {
    let log = open::<Log>(&forgetful_log(), SHARD);
    assert_eq!(log.write("x").wait(), Ok(77));
    let lost = log.write("y").wait();
    assert_matches!(lost, Err(Error::ReplyLost(_)));
}

/// A pending connection attempt must not outlive its client.
#[test]
fn a_client_that_gives_up_closes_its_sockets() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let builder =
        Client::builder([silent.local_addr().unwrap()]).timeout(Duration::from_millis(200));
    let (mut stream, _) = wait::until("a connection", SOON, || {
        assert!(builder.clone().connect().wait().unwrap_err().is_retryable());
        silent.accept().map_err(|error| error.to_string())
    });
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();
}
