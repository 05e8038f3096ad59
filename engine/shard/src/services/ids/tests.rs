//! Tests of the number of request ids, and of their expiry.

use super::*;
use crate::limits::RECORDED_ROWS_BYTES_MAX;
use crate::machine::versions::scope::with_rules;
use crate::services::rows::Home;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Applies the request `id` at `now_ms`. Returns false if it is a repetition, or is refused.
fn write(rows: &mut Rows, now_ms: u64, id: u64, lifetime_ms: u64) -> bool {
    // New ids are spread over the whole order of a sweep.
    let id = id.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    let (request, schema) = (Identified::new(&id, 0, lifetime_ms, b""), Schema::default());
    let reply = &mut BytesMut::new();
    let Admission::Admitted(id_row) = admit(rows, now_ms, &schema, request, reply) else {
        return false;
    };
    record(rows, now_ms, &schema, request, id_row, LogIndex(1), reply);
    rows.end_call();
    true
}

/// Applies the entries that a leader would append at `now_ms`. Returns how many of them read ids
/// without reaching the last one.
fn expire(rows: &mut Rows, now_ms: u64) -> u64 {
    let mut steps = 0;
    while rows.totals.ids > 0 && rows.totals.sweep_ms <= now_ms {
        sweep(rows, now_ms);
        rows.end_call();
        steps += u64::from(rows.get(&Table::IdSweep.key(&[])).is_some());
    }
    steps
}

fn with_ids(count: u64, lifetime_ms: u64) -> Rows {
    let mut rows = Rows::default();
    assert!((0..count).all(|id| write(&mut rows, 0, id, lifetime_ms)));
    rows
}

#[test]
fn only_the_old_rules_limit_the_number_of_ids_in_memory() {
    for (rules, is_accepted) in [(Rules::V04, false), (Rules::V05, true)] {
        let mut rows = Rows::default();
        rows.totals.ids = IDS_IN_MEMORY_MAX;
        assert_eq!(with_rules(rules, || write(&mut rows, 0, 1, DAY_MS)), is_accepted);
    }
}

#[test]
fn ids_are_read_only_once_an_eighth_have_expired() {
    with_rules(Rules::V05, || {
        let rows = &mut with_ids(7000, DAY_MS);
        for short in 1..1000 {
            assert!(write(rows, short * 2000, 7000 + short, 1000));
            assert_eq!(expire(rows, (short + 1) * 2000), 0);
        }
        assert!(write(rows, 3_000_000, 9000, 1000));
        assert_eq!((expire(rows, 3_002_000), rows.totals.ids), (1, 7000));
        assert!(!write(rows, DAY_MS - 1, 5, DAY_MS));
        expire(rows, DAY_MS + DAY_MS / 16);
        assert_eq!((rows.totals.ids, rows.memory_bytes()), (0, 0));
    });
}

#[test]
fn ids_from_the_old_rules_are_honoured_counted_once_and_removed() {
    let rows = &mut with_rules(Rules::V04, || with_ids(7000, DAY_MS));
    with_rules(Rules::V05, || {
        let sweeps = [1, 2, 3].map(|short| {
            assert!(write(rows, short * 2000, 7000 + short, 1000));
            expire(rows, (short + 1) * 2000)
        });
        assert_eq!(sweeps, [1, 0, 0]);
        assert!(!write(rows, DAY_MS - 1, 5, DAY_MS));
        expire(rows, DAY_MS + DAY_MS / 16);
        assert_eq!((rows.totals.ids, rows.memory_bytes()), (0, 0));
    });
}

#[test]
fn an_id_that_arrives_during_a_sweep_is_counted_once() {
    with_rules(Rules::V05, || {
        let rows = &mut with_ids(7000, 1000);
        sweep(rows, 2000);
        assert!((7000..7100).all(|id| write(rows, 2000, id, DAY_MS)));
        expire(rows, 2000);
        let counted: u64 = id_periods::remove_until(rows, 0).iter().map(|(_, ids)| ids).sum();
        assert_eq!((rows.totals.ids, counted), (100, 100));
    });
}

#[test]
fn a_machine_with_its_own_files_drops_replies_instead_of_refusing_ids() {
    let fitting = RECORDED_ROWS_BYTES_MAX / ID_REPLY_BYTES_MAX as u64;
    let (rows, schema) = (&mut Rows::default(), Schema::default());
    rows.home = Home::Records;
    let mut send = |id: u64| {
        let (id, mut reply) = (id.to_be_bytes(), BytesMut::new());
        let request = Identified::new(&id, 0, DAY_MS, b"");
        if let Admission::Admitted(id_row) = admit(rows, 0, &schema, request, &mut reply) {
            reply.extend_from_slice(&[0; ID_REPLY_BYTES_MAX]);
            record(rows, 0, &schema, request, id_row, LogIndex(1), &mut reply);
            rows.end_call();
        }
        reply[0]
    };
    with_rules(Rules::V05, || {
        assert!((0..=fitting).all(|id| send(id) == APPLIED));
        assert_eq!([send(0), send(fitting)], [APPLIED, REPLY_GONE]);
    });
    assert_eq!(with_rules(Rules::V04, || send(fitting + 1)), FULL);
}
