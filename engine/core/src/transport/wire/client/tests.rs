//! Compares the messages with the golden files, and decodes damaged ones.
#![allow(clippy::unwrap_used)]

use coracle_base::limits::PAYLOAD_BYTES_MAX;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_shard::machine::digests;
use proptest::prelude::*;

use super::*;
use crate::call::batch::{Batch, CommittedBatch, Replies, seal};
use crate::call::gate::{Gate, Pass};
use crate::transport::members::MemberRecord;

const HI: Bytes = Bytes::from_static(b"hi");
const SHARD: ShardId = ShardId(3);

fn encoded(encode: impl FnOnce(&mut BytesMut)) -> BytesMut {
    let mut out = BytesMut::new();
    encode(&mut out);
    out
}

fn batch(batch: Batch) -> Request {
    Request::Batch(SHARD, seal(batch.with_replies(Replies::All)).unwrap())
}

/// The messages of a golden file that have not been compared yet.
struct Golden(std::str::Lines<'static>);

impl Golden {
    fn compare(&mut self, bytes: &[u8]) {
        let (name, expected) = self.0.next().unwrap().split_once(' ').unwrap();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, expected, "{name}");
    }

    fn request(&mut self, request: Request) {
        let mut bytes = encoded(|out| request.encode(7, out));
        self.compare(&bytes);
        let id = (&bytes[8..]).get_u64_le();
        assert_eq!(Request::decode(&mut bytes), Ok(Some((id, request))));
    }

    /// Compares `response` as a core sends it after it has decoded `request`.
    fn response(&mut self, request: &Request, response: Response) {
        let (id, _) = Request::decode(&mut encoded(|out| request.encode(7, out))).unwrap().unwrap();
        let mut bytes = encoded(|out| response.encode(id, out));
        self.compare(&bytes);
        let (number, decoded) = Response::decode(&mut bytes).unwrap().unwrap();
        assert_eq!(decoded, response);
        assert!(number == 7 || matches!(response, Response::ServesBackups | Response::Progress));
    }

    fn end(mut self) {
        assert_eq!(self.0.next(), None);
    }
}

#[test]
fn single_calls_match_the_golden_file() {
    let mut golden = Golden(include_str!("../../../../testdata/wire/client-v1.txt").lines());
    let (proposal, query) = (Request::Propose(SHARD, HI), Request::Query(SHARD, HI));
    golden.request(Request::Layers);
    golden.request(proposal.clone());
    golden.request(query.clone());
    golden.request(Request::QueryReplica(SHARD, HI, Some(Duration::from_millis(5))));
    golden.request(Request::QueryReplica(SHARD, HI, None));
    let records = vec![MemberRecord::new(NodeId(2), ("a", 7001), ("b", 8001))];
    let description = Description {
        node: NodeId(2),
        core: CoreId(1),
        cores: 4,
        shards: 16,
        election_timeout: Duration::from_millis(500),
        members: MemberList { identity: None, records },
    };
    golden.response(&Request::Layers, Response::Description(Box::new(description)));
    golden.response(&proposal, Response::Committed(Term(5), LogIndex(9), HI));
    golden.response(&query, Response::Answer(HI));
    let (cause, leader) = (Cause::Elsewhere, Some(NodeId(2)));
    golden.response(&query, Response::Failed { cause, leader, text: "hi".into() });
    golden.end();
}

#[test]
fn batches_match_the_golden_file() {
    let mut golden =
        Golden(include_str!("../../../../testdata/wire/client-v1-batches.txt").lines());
    let request = batch(["hi", ""].into_iter().collect());
    golden.request(Request::Probe(Probe::IsUpgraded));
    golden.request(request.clone());
    let applied = CommittedBatch::new(Term(5), LogIndex(9), 2, ["hi"].into_iter().collect());
    golden.response(&request, Response::BatchCommitted(applied.clone()));
    golden.response(
        &request,
        Response::BatchInterrupted(applied, Cause::OutcomeUnknown, "hi".into()),
    );
    golden.response(&request, Response::BatchDropped(1, "hi".into()));
    golden.end();
}

#[test]
fn comparisons_match_the_golden_file() {
    let mut golden = Golden(include_str!("../../../../testdata/wire/client-v1-verify.txt").lines());
    let request = Request::Verify(SHARD, Duration::from_millis(5));
    let nodes = [vec![NodeId(1), NodeId(2)], vec![NodeId(3)], vec![]];
    let result = digests::verification(SHARD, LogIndex(9), nodes);
    golden.response(&request, Probe::CanVerify.response());
    golden.response(&request, Response::Verified(Box::new(result)));
    golden.request(Request::Probe(Probe::CanVerify));
    golden.request(request);
    golden.end();
}

#[test]
fn rounds_and_gates_match_the_golden_file() {
    let mut golden = Golden(include_str!("../../../../testdata/wire/client-v1-rounds.txt").lines());
    golden.request(Request::ReportProgress);
    golden.request(Request::Round(SHARD, Operation::Propose, ["hi", ""].into_iter().collect()));
    golden.request(Request::Round(SHARD, Operation::QueryReplica(None), HI.into()));
    golden.request(Request::Cancel);
    golden.request(Request::Relay(CoreId(2)));
    golden.request(Request::Calls(SHARD, ["hi", ""].into_iter().collect()));
    golden.request(Request::HasGates);
    golden.request(Request::Gate(SHARD));
    golden.request(Request::Through(Pass { gate: Gate::CLOSED, holder: 9 }));
    golden.request(Request::Revoke(SHARD, 9));
    golden.end();
}

#[test]
fn requests_in_ids_and_their_answers_match_the_golden_file() {
    let mut golden = Golden(include_str!("../../../../testdata/wire/client-v1-ids.txt").lines());
    golden.request(Request::Describe);
    golden.request(Request::Backup);
    golden.request(Request::Application);
    golden.request(Request::HealthReports { relay: false });
    golden.request(Request::HealthReports { relay: true });
    golden.response(&Request::Backup, Response::ServesBackups);
    golden.response(&Request::Application, Response::Application(HI));
    golden.response(&Request::HasGates, Response::HasGates(true));
    golden.response(&Request::HasGates, Response::HasGates(false));
    golden.response(&Request::ReportProgress, Response::ReportsProgress);
    golden.response(&Request::ReportProgress, Response::Progress);
    for probe in [Probe::IsUpgraded, Probe::CanVerify] {
        golden.response(&Request::Probe(probe), probe.response());
    }
    golden.end();
}

#[test]
fn the_reply_to_a_query_is_never_taken_for_another_response() {
    for byte in 0..=u8::MAX {
        let answer = Response::Answer(vec![byte].into());
        let mut bytes = encoded(|out| answer.encode(7, out));
        assert_eq!(Response::decode(&mut bytes), Ok(Some((7, answer))));
    }
}

#[test]
fn prefixes_wait_and_flipped_bits_are_refused() {
    let good = encoded(|out| Request::Propose(SHARD, HI).encode(7, out));
    for length in 0..good.len() {
        assert_eq!(Request::decode(&mut good[..length].into()), Ok(None));
    }
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(Request::decode(&mut bad).is_err(), "bit {bit}");
    }
}

/// The body has no checksum, and the node has not verified every record.
#[test]
fn stored_records_end_before_a_damaged_one() {
    let command = [&5_u32.to_le_bytes()[..], &9_u64.to_le_bytes(), b"hello"].concat();
    let record = [&crc32fast::hash(&command).to_le_bytes()[..], &command].concat();
    let decode = |records: Vec<u8>| {
        Response::decode(&mut encoded(|out| Response::Records(records.into()).encode(7, out)))
    };
    let answer = |count| Ok(Some((7, Response::Answer(record.repeat(count).into()))));
    assert_eq!(decode(record.repeat(3)), answer(3));
    for bit in 0..3 * record.len() * 8 {
        let mut records = record.repeat(3);
        records[bit / 8] ^= 1 << (bit % 8);
        match bit / 8 / record.len() {
            0 => assert!(decode(records).is_err(), "bit {bit}"),
            intact => assert_eq!(decode(records), answer(intact), "bit {bit}"),
        }
    }
}

#[test]
fn a_long_body_is_refused_by_its_header() {
    let request = Request::Propose(SHARD, vec![0; 2 * PAYLOAD_BYTES_MAX].into());
    let mut header = encoded(|out| request.encode(1, out)).split_to(HEADER_BYTES);
    assert!(Request::decode(&mut header).is_err());
}

#[test]
fn the_largest_batch_is_received_into_one_buffer_and_not_copied() {
    let request = batch(std::iter::repeat_n(vec![7; (1 << 20) - 4], 4).collect());
    let bytes = encoded(|out| request.encode(1, out));
    let mut received = BytesMut::from(&bytes[..HEADER_BYTES + 100]);
    assert_eq!(Request::decode(&mut received), Ok(None));
    assert_eq!(received.capacity(), bytes.len());
    received.extend_from_slice(&bytes[received.len()..]);
    let place = received.as_ptr_range();
    let (_, decoded) = Request::decode(&mut received).unwrap().unwrap();
    let Request::Batch(_, batch) = &decoded else { panic!("not a batch") };
    assert!(batch.commands().iter().all(|command| place.contains(&command.as_ptr())));
    assert!(decoded == request && received.is_empty());
}

proptest! {
    #[test]
    fn any_body_is_refused_or_encodes_the_same(kind in 0_u8..6, body: Vec<u8>) {
        let message = |kind| encoded(|out| put_message(1, out, |out| { out.put_slice(&body); kind }));
        if let Ok(request) = Request::decode(&mut message(kind)) {
            prop_assert_eq!(encoded(|out| request.unwrap().1.encode(1, out)), message(kind));
        }
        if let Ok(response) = Response::decode(&mut message(kind + 128)) {
            prop_assert_eq!(encoded(|out| response.unwrap().1.encode(1, out)), message(kind + 128));
        }
    }

    #[test]
    fn a_changed_body_is_refused_or_encodes_the_same(
        commands in prop::collection::vec(prop::collection::vec(0_u8..3, 0..3), 1..4),
        (at, byte) in any::<(prop::sample::Index, u8)>(),
    ) {
        let change = |mut message: BytesMut| {
            let (kind, mut body) = (message[3], message.split_off(HEADER_BYTES));
            *at.get_mut(&mut body) = byte;
            encoded(|out| put_message(1, out, |out| { out.put_slice(&body); kind }))
        };
        let round = Request::Round(SHARD, Operation::Query, commands.iter().collect());
        for request in [batch(commands.iter().collect()), round] {
            let message = change(encoded(|out| request.encode(1, out)));
            if let Ok(request) = Request::decode(&mut message.clone()) {
                prop_assert_eq!(encoded(|out| request.unwrap().1.encode(1, out)), message);
            }
        }
        let applied = CommittedBatch::new(Term(1), LogIndex(1), 3, commands.iter().collect());
        let response = Response::BatchInterrupted(applied, Cause::Elsewhere, String::new());
        let message = change(encoded(|out| response.encode(1, out)));
        if let Ok(response) = Response::decode(&mut message.clone()) {
            prop_assert_eq!(encoded(|out| response.unwrap().1.encode(1, out)), message);
        }
    }
}
