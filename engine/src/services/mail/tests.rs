//! Tests of the situations that only a recovery or a very late batch can bring about.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;

use super::*;
use crate::ShardId;
use crate::services::rows::Rows;

const SENDER: ShardId = ShardId(0);
const TARGET: ShardId = ShardId(1);

fn deliver(target: &mut Rows, number: u64, dropped_senders: u64) -> bool {
    let envelope =
        Envelope { sender: SENDER, epoch: 0, number, settled: 0, confirmed: 0, dropped_senders };
    inbox::admit(target, envelope).map(|it| inbox::record(target, SENDER, it, None)).is_some()
}

#[test]
fn a_receiver_admits_only_the_next_message_and_none_of_a_forgotten_sender() {
    let target = &mut Rows::default();
    let admitted = [2, 1, 1, 3, 2].map(|number| deliver(target, number, 0));
    assert_eq!(admitted, [false, true, false, false, true]);
    inbox::forget(target, SENDER);
    assert_eq!((inbox::senders(target, SENDER), deliver(target, 1, 0)), (Vec::new(), false));
}

#[test]
fn a_sender_that_has_gone_back_stops_its_link() {
    let (sender, target) = (&mut Rows::default(), &mut Rows::default());
    assert!(deliver(target, 1, 0) && deliver(target, 2, 0));
    assert!(outbox::send(sender, "target", (0, &Bytes::new), b"not the first message"));
    let Receipt { position, until, .. } = inbox::receipt(target, SENDER, 0);
    let stage = outbox::link(sender, "target").unwrap().stage;
    outbox::settle(sender, ("target", stage), Report::Reached(TARGET, position, until, None));
    let link = outbox::link(sender, "target").unwrap();
    assert!(link.why_stopped().unwrap().contains("up to 2, but this shard has gone back to 0"));
    assert_eq!((sender.totals.messages, outbox::batch(sender, &link).len()), (1, 0));
}

#[test]
fn the_encoding_does_not_change() {
    let envelope = Envelope {
        sender: TARGET,
        epoch: 2,
        number: 300,
        settled: 4,
        confirmed: 3,
        dropped_senders: 5,
    };
    let entry = Entry::Deliver(envelope, "pay".into()).to_payload();
    assert_eq!(entry[12..], b"\x41\0\x01\x02\xac\x02\x04\x03\x05\x03pay"[..]);
}
