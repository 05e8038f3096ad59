//! Frames with which a core asks a peer about a node that the core cannot reach directly.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::{NodeId, ShardId, Term};

use crate::limits::{REPORTED_LEADERS_MAX, TERM_MAX};
use crate::transport::wire::body::{self, Problem};

/// Size of the body of a query.
pub(super) const QUERY_BYTES: usize = 8;

/// Maximum size of the body of a report.
pub(super) const REPORT_BYTES_MAX: usize = 8 + 2 + REPORTED_LEADERS_MAX * (4 + 8);

/// The response to a leader query: the sender is connected to the queried node and follows it in
/// these shards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderReport {
    /// The node that the query was about.
    pub node: NodeId,
    /// The queried node's number of cores.
    pub cores: u16,
    /// The shards that the queried node leads, each with its term.
    pub shards: Vec<(ShardId, Term)>,
}

impl LeaderReport {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.node.0);
        out.put_u16_le(self.cores);
        for (shard, term) in &self.shards {
            out.put_u32_le(shard.0);
            out.put_u64_le(term.0);
        }
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, Problem> {
        let (node, cores) = (NodeId(body::get_u64(&mut bytes)?), body::get_u16(&mut bytes)?);
        if cores == 0 {
            return Err(Problem("a node has at least one core"));
        }
        let mut shards = Vec::new();
        while !bytes.is_empty() {
            let (shard, term) = (body::get_u32(&mut bytes)?, body::get_u64(&mut bytes)?);
            if !(1..=TERM_MAX).contains(&term) {
                return Err(Problem("the term of a leader is out of range"));
            }
            shards.push((ShardId(shard), Term(term)));
        }
        Ok(Self { node, cores, shards })
    }
}

pub(super) fn decode_query(mut bytes: Bytes) -> Result<NodeId, Problem> {
    body::get_u64(&mut bytes).map(NodeId)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fmt::Write as _;

    use super::*;
    use crate::transport::version::VERSION_MIN;
    use crate::transport::wire::{Frame, FrameDecoder, LeaderAnnouncement, Leadership, OutBuf};

    fn announcement() -> Frame {
        let members = [1, 2, 0x0304].map(NodeId).into_iter().collect();
        let leadership = Leadership { term: Term(5), members };
        let shards = vec![(ShardId(0x0A0B), Some(leadership)), (ShardId(0x0A0C), None)];
        Frame::LeaderAnnouncement(LeaderAnnouncement(shards))
    }

    fn report() -> LeaderReport {
        let shards = vec![(ShardId(0x0A0B), Term(5)), (ShardId(0x0A0C), Term(0x0102))];
        LeaderReport { node: NodeId(3), cores: 2, shards }
    }

    fn encode(frame: &Frame) -> BytesMut {
        let (mut out, mut pieces) = (OutBuf::speaking(VERSION_MIN), Vec::new());
        match frame {
            Frame::LeaderQuery(node) => out.push_leader_query(*node).unwrap(),
            Frame::LeaderReport(report) => out.push_leader_report(report).unwrap(),
            Frame::LeaderAnnouncement(shards) => out.push_leader_announcement(shards).unwrap(),
            _ => unreachable!(),
        }
        out.take(&mut pieces);
        BytesMut::from(&pieces.concat()[..])
    }

    #[test]
    fn the_frames_match_the_golden_file() {
        let mut text = String::new();
        for (name, frame) in [
            ("LeaderQuery", Frame::LeaderQuery(NodeId(3))),
            ("LeaderReport", Frame::LeaderReport(report())),
            ("LeaderAnnouncement", announcement()),
        ] {
            let mut bytes = encode(&frame);
            writeln!(text, "{name}").unwrap();
            for (number, line) in bytes.chunks(16).enumerate() {
                let hex: Vec<String> = line.iter().map(|byte| format!("{byte:02x}")).collect();
                writeln!(text, "  {:04x}  {}", number * 16, hex.join(" ")).unwrap();
            }
            assert_eq!(FrameDecoder::new().decode(&mut bytes), Ok(Some(frame)));
        }
        assert_eq!(text, include_str!("../../../testdata/wire/v9-leaders.txt"));
    }

    #[test]
    fn malformed_reports_are_refused() {
        let decode = |report: LeaderReport, cut: usize| {
            let mut bytes = BytesMut::new();
            report.encode(&mut bytes);
            bytes.truncate(bytes.len() - cut);
            LeaderReport::decode(bytes.freeze())
        };
        let in_term = |term| LeaderReport { shards: vec![(ShardId(0), Term(term))], ..report() };
        assert!(decode(in_term(TERM_MAX), 0).is_ok());
        assert!(decode(in_term(TERM_MAX + 1), 0).is_err());
        assert!(decode(in_term(0), 0).is_err());
        assert!(decode(LeaderReport { cores: 0, ..report() }, 0).is_err());
        assert!(decode(report(), 1).is_err());
    }

    #[test]
    fn the_largest_report_fits_a_frame() {
        let shards = vec![(ShardId(0), Term(1)); REPORTED_LEADERS_MAX];
        let frame = Frame::LeaderReport(LeaderReport { shards, ..report() });
        let mut bytes = encode(&frame);
        assert_eq!(FrameDecoder::new().decode(&mut bytes), Ok(Some(frame)));
    }
}
