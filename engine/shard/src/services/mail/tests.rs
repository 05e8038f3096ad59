//! Tests of a link's two sides without couriers, in situations that a cluster rarely brings about.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use coracle_base::ShardId;

use super::outbox::Obstacle;
use super::settle::{Settled, settle};
use super::stalls::{Wait, plan_wait};
use super::*;
use crate::limits::{OUTBOX_UNITS_MAX, TIMERS_PAUSE_MS};
use crate::machine::versions::{Rules, scope};
use crate::services::rows::{Rows, Table};

const SENDER: ShardId = ShardId(0);
const TARGET: ShardId = ShardId(1);
const NAME: &str = "target";

fn envelope(number: u64, dropped_senders: u64) -> Envelope {
    Envelope { sender: SENDER, epoch: 0, number, settled: 0, confirmed: 0, dropped_senders }
}

fn deliver(target: &mut Rows, number: u64, dropped_senders: u64) -> bool {
    let Some(position) = inbox::admit(target, envelope(number, dropped_senders)) else {
        return false;
    };
    inbox::record(target, SENDER, position, None);
    true
}

fn send(sender: &mut Rows, count: usize) {
    for _ in 0..count {
        outbox::send(sender, NAME, (0, &Bytes::new), b"pay").unwrap();
    }
}

fn link(sender: &Rows) -> Link {
    outbox::link(sender, NAME).unwrap()
}

/// Tells the sender the target's position, up to its first refusal.
fn report(sender: &mut Rows, target: &Rows) -> Settled {
    let stage = link(sender).stage;
    let Receipt { position, until, refusals, .. } = inbox::receipt(target, SENDER, stage.settled);
    let refusal = refusals.into_iter().next();
    let until = refusal.as_ref().map_or(until, |refusal| refusal.number);
    settle(sender, NAME, stage, Report::Reached(TARGET, position, until, refusal))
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
    send(sender, 1);
    report(sender, target);
    let link = link(sender);
    assert!(link.why_stopped().unwrap().contains("up to 2, but this shard has gone back to 0"));
    assert_eq!((sender.totals.messages, outbox::batch(sender, &link).len()), (1, 0));
}

/// Restores a sender with three unbound messages, whose target has `had` some. It sends one more before the
/// review, and one after it. Returns the number of messages that `--return` gives up.
fn doubtful_after_restore(rules: Rules, had: u64) -> u64 {
    let (sender, target) = (&mut Rows::default(), &mut Rows::default());
    assert!((1..=had).all(|number| deliver(target, number, 0)));
    scope::with_rules(rules, || {
        send(sender, 3);
        sender.totals.needs_review = true;
        send(sender, 1);
        assert_eq!(restore::review(sender, ""), None);
        send(sender, 1);
        report(sender, target);
        assert!(restore::decide(sender, NAME, Decision::Return));
    });
    link(sender).abandoned
}

#[test]
fn an_operator_gives_up_the_messages_from_before_a_restore_that_the_target_has_had() {
    assert_eq!([2, 3, 9].map(|had| doubtful_after_restore(Rules::V05, had)), [2, 3, 3]);
    assert_eq!(doubtful_after_restore(Rules::V04, 2), 0, "old entries replay as before");
}

#[test]
fn a_link_keeps_its_turn_until_the_target_has_dropped_its_refusals() {
    for rules in [Rules::V04, Rules::V05] {
        let (sender, target) = (&mut Rows::default(), &mut Rows::default());
        scope::with_rules(rules, || {
            send(sender, 1);
            report(sender, target);
            let position = inbox::admit(target, envelope(1, 0)).unwrap();
            inbox::record(target, SENDER, position, Some((Cause::Refused, b"no")));
            // A refusal that the sender has not settled stays.
            inbox::acknowledge(target, SENDER, 0, 0);
            assert!(matches!(report(sender, target), Settled::Returns(_)));
            assert_eq!(link(sender).turn != 0, rules == Rules::V05);

            let traffic = target.totals.traffic;
            inbox::acknowledge(target, SENDER, 0, 1);
            assert!(target.first(&Table::Refusals.key(&[])).is_none());
            assert!(target.totals.traffic > traffic, "a backup must notice this");
            report(sender, target);
            assert_eq!((link(sender).turn, link(sender).stop), (0, None));
        });
    }
}

#[test]
fn a_held_message_leaves_its_room_to_the_machine_that_passes_it_on() {
    let message = Returned {
        target: NAME.into(),
        command: "pay".into(),
        cause: Cause::Refused,
        reply: "".into(),
    };
    for (rules, expected) in [(Rules::V04, Err(Obstacle::FullOutbox)), (Rules::V05, Ok(()))] {
        let rows = &mut Rows::default();
        rows.totals.messages = OUTBOX_UNITS_MAX - 1;
        rows.totals.message_units = OUTBOX_UNITS_MAX - 1;
        held::hold(rows, &message);
        scope::with_rules(rules, || {
            let refused = held::offer(rows, 0).unwrap();
            held::keep(rows, refused);
            let send = |rows: &mut Rows| outbox::send(rows, "archive", (0, &Bytes::new), b"pay");
            assert_eq!(send(rows), Err(Obstacle::FullOutbox));
            let offer = held::offer(rows, 0).unwrap();
            assert_eq!([send(rows), send(rows)], [expected, Err(Obstacle::FullOutbox)]);
            held::release(rows, offer);
        });
        let messages = OUTBOX_UNITS_MAX - 1 + rows.totals.sent;
        assert_eq!((rows.totals.messages, rows.totals.message_units), (messages, messages));
        assert_eq!((rows.totals.held, held::numbers(rows, 0)), (0, Vec::new()));
    }
}

/// Offers each of the `replicas` a message of its size, and applies the corrections of the first. Returns
/// whether they have taken it.
fn send_on_all(replicas: &mut [(Rows, usize)]) -> bool {
    let send = |(rows, bytes): &mut (Rows, usize)| {
        outbox::send(rows, NAME, (0, &Bytes::new), &vec![0; *bytes]).is_ok()
    };
    let verdicts = Vec::from_iter(replicas.iter_mut().map(send));
    assert!(verdicts.iter().all(|verdict| *verdict == verdicts[0]), "{verdicts:?}");
    for payload in capacity::corrections(&mut replicas[0].0) {
        let Some(Entry::Resize(name, messages)) = Entry::from_payload(&payload) else { panic!() };
        for (rows, _) in replicas.iter_mut() {
            capacity::resize(rows, name.clone(), messages);
        }
    }
    verdicts[0]
}

#[test]
fn the_sizes_on_the_leader_decide_how_many_messages_all_replicas_take() {
    for (sizes, expected) in [([1000, 3100], 64), ([1030, 1000], 32), ([3100, 1000], 16)] {
        let mut replicas = sizes.map(|bytes| (Rows::default(), bytes));
        scope::with_rules(Rules::V05, || {
            for (rows, _) in &mut replicas {
                capacity::set_link_budget(rows, 64);
            }
            assert_eq!((0..100).filter(|_| send_on_all(&mut replicas)).count(), expected);
            let [(leader, _), (follower, _)] = &mut replicas;
            assert_eq!(leader.agreed_totals(), follower.agreed_totals());

            // Once the link is empty, the large messages are forgotten.
            let target = &mut Rows::default();
            report(leader, target);
            assert!((1..=expected as u64).all(|number| deliver(target, number, 0)));
            report(leader, target);
            send(leader, 64);
        });
    }
}

#[test]
fn a_link_that_stays_full_returns_to_its_budget_when_its_messages_grow() {
    let (mut replicas, target) = ([(Rows::default(), 0)], &mut Rows::default());
    scope::with_rules(Rules::V05, || {
        capacity::set_link_budget(&mut replicas[0].0, 64);
        for number in 1..200 {
            while send_on_all(&mut replicas) {}
            let (sender, bytes) = &mut replicas[0];
            assert!(link(sender).units < 64 + 8, "{:?}", link(sender));
            *bytes = 7 << 10;
            report(sender, target);
            assert!(deliver(target, number, 0));
            report(sender, target);
        }
    });
}

#[test]
fn timers_step_aside_only_while_their_link_stands_still() {
    const PAUSE: u64 = TIMERS_PAUSE_MS;
    let (sender, target) = (&mut Rows::default(), &mut Rows::default());
    let wait = |rows: &mut Rows, timer, now_ms| plan_wait(rows, Some(NAME.into()), timer, now_ms);
    send(sender, 3);
    report(sender, target);
    assert_eq!(wait(sender, 1, 0), Wait::InPlace);
    assert_eq!(wait(sender, 1, PAUSE), Wait::Until(2 * PAUSE));
    // The next ones need no pause of their own, and their attempts are spaced.
    let next = [2, 3].map(|timer| wait(sender, timer, 5 * PAUSE));
    assert_eq!(next, [Wait::Until(6 * PAUSE), Wait::Until(6 * PAUSE + 1)]);
    assert_eq!(plan_wait(sender, Some("other".into()), 4, 5 * PAUSE), Wait::InPlace);

    assert!(deliver(target, 1, 0));
    report(sender, target);
    assert_eq!(wait(sender, 5, 7 * PAUSE), Wait::InPlace);
    // A link that moves, but never makes enough room for this timer.
    assert!(deliver(target, 2, 0));
    report(sender, target);
    assert_eq!(wait(sender, 5, 8 * PAUSE), Wait::Until(9 * PAUSE));
    assert_eq!(wait(sender, 5, 0), Wait::InPlace, "the clock was set back");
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
    assert_eq!(Entry::Acknowledge(TARGET, 2, 4).to_payload()[12..], b"\x41\x0d\x01\x02\x04"[..]);
}
