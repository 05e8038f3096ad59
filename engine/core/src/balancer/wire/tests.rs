//! Tests of the balancer's messages.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;
use crate::placement::Change;

fn nodes(ids: &[u64]) -> NodeSet {
    ids.iter().copied().map(NodeId).collect()
}

fn directives() -> Directives {
    let change = Change::new().replicas(3).enabled(true).role(NodeId(4), NodeRole::Leaving);
    Directives::default().after(&change).unwrap()
}

fn requests() -> [Request; 2] {
    let order =
        |action| Order { shard: ShardId(7), voters: nodes(&[1]), learners: nodes(&[2]), action };
    let promote = Action::Promote { learner: NodeId(2), replaces: Some(NodeId(1)) };
    let (node, summary) =
        (NodeId(3), Summary { is_balanced: false, is_obstructed: true, moves: 5 });
    let actions = [Action::AddLearner(node), promote, Action::Remove(node), Action::Transfer(node)];
    let down = [(NodeId(4), Duration::from_millis(1500))].into();
    let bodies = [
        Body::Share { directives: directives(), wants_report: true },
        Body::Orders(Orders { summary, down, orders: actions.map(order).into() }),
    ];
    let cluster = ClusterUuid::from_bits(0x0102);
    bodies.map(|body| Request { cluster, from: NodeId(1), to: NodeId(2), body })
}

fn reply() -> Shared {
    let shard = Shard {
        replicas: None,
        id: ShardId(7),
        leader: NodeId(2),
        voters: nodes(&[2]),
        learners: nodes(&[3]),
        caught_up: nodes(&[2, 3]),
        is_changing: true,
        bytes: 4096,
    };
    let report = Report {
        zone: Some("b".to_owned()),
        cores: 2,
        has_room: true,
        priority: -1,
        spreads_leaders: false,
        reaches: nodes(&[1]),
        shards: vec![(Term(9), shard)],
    };
    Shared { directives: directives(), is_stored: true, report: Some(report) }
}

#[test]
fn messages_match_their_golden_file() {
    let all = requests().map(|request| request.encode()).into_iter().chain([reply().encode()]);
    let hex = |bytes: Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let golden: Vec<_> = include_str!("messages.hex").lines().collect();
    assert_eq!(all.map(hex).collect::<Vec<_>>(), golden);
}

#[test]
fn messages_decode_to_what_was_encoded_and_not_when_cut_short() {
    for request in requests() {
        let bytes = request.encode();
        assert!((0..bytes.len()).all(|end| Request::decode(bytes.slice(..end)).is_none()));
        assert_eq!(Request::decode(bytes), Some(request));
    }
    for reply in [reply(), Shared { report: None, ..reply() }] {
        assert_eq!(Shared::decode(NodeId(2), reply.encode()), Some(reply));
    }
}

proptest! {
    #[test]
    fn a_damaged_message_never_yields_invalid_settings(at: prop::sample::Index, byte: u8) {
        let damage = |bytes: Bytes| {
            let mut bytes = bytes.to_vec();
            *at.get_mut(&mut bytes) = byte;
            Bytes::from(bytes)
        };
        for request in requests().iter().filter_map(|it| Request::decode(damage(it.encode()))) {
            if let Body::Share { directives, .. } = request.body {
                prop_assert!(directives.settings.1.validate().is_ok());
            }
        }
        if let Some(reply) = Shared::decode(NodeId(2), damage(reply().encode())) {
            prop_assert!(reply.directives.settings.1.validate().is_ok());
        }
    }
}
