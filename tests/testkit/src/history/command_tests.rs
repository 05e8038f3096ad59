//! Valid and invalid histories for each command, and generated histories checked against a
//! brute-force search with an independent model. Wherever the fast path (`zones.rs`) gives a
//! verdict, the search must agree.

use End::{Refused, Unknown};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use super::search::Search;
use super::*;

fn op(start: u64, end: End, call: Call) -> Operation {
    Operation { client: 0, start, call, end, times: Times::UNKNOWN }
}

fn at(moment: u64, reply: Reply) -> End {
    End::Replied(moment, reply)
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn set(text: &str) -> Call {
    Call::Set(bytes(text), None)
}

fn write(start: u64, end: u64, value: &str) -> Operation {
    op(start, at(end, Reply::Ok), set(value))
}

fn found(value: Option<&str>) -> Reply {
    value.map_or(Reply::Nil, |value| Reply::Value(bytes(value)))
}

fn read(start: u64, end: u64, value: Option<&str>) -> Operation {
    op(start, at(end, found(value)), Call::Get)
}

/// Runs all checkers, asserts that they agree, and returns their verdict.
#[track_caller]
fn is_linearizable(history: &[Operation]) -> bool {
    let found = check(history);
    assert_eq!(Search::new(history).run().is_ok(), found.is_ok(), "the search alone");
    if let Some(quickly) = zones::is_linearizable(history) {
        assert_eq!(quickly, found.is_ok(), "the quick way: {found:?}");
    }
    found.is_ok()
}

#[track_caller]
fn accepted(history: &[Operation]) {
    assert!(is_linearizable(history));
}

#[track_caller]
fn refused(history: &[Operation]) {
    assert!(!is_linearizable(history));
}

#[test]
fn a_plain_history_is_linearizable() {
    let history = [read(1, 2, None), write(3, 4, "a"), read(5, 6, Some("a")), write(7, 8, "b")];
    assert_eq!(zones::is_linearizable(&history), Some(true));
    accepted(&history);
}

#[test]
fn a_stale_read_is_caught() {
    refused(&[write(1, 2, "a"), write(3, 4, "b"), read(5, 6, Some("a"))]);
}

#[test]
fn a_lost_write_is_caught() {
    refused(&[write(1, 2, "a"), read(3, 4, None)]);
}

#[test]
fn a_read_from_the_future_is_caught() {
    refused(&[read(1, 2, Some("a")), write(3, 4, "a")]);
}

#[test]
fn a_value_that_comes_back_is_caught() {
    let writes = [write(1, 10, "a"), write(2, 11, "b")];
    refused(&[&writes[..], &[read(12, 13, Some("a")), read(14, 15, Some("b"))]].concat());
}

#[test]
fn an_unknown_write_may_have_happened_late_or_never() {
    let unknown = op(1, Unknown, set("a"));
    accepted(&[unknown.clone(), read(2, 3, None), read(4, 5, Some("a"))]);
    accepted(&[unknown.clone(), read(2, 3, None)]);
    refused(&[unknown, read(2, 3, Some("a")), read(4, 5, None)]);
}

#[test]
fn a_refused_write_that_is_seen_is_caught() {
    accepted(&[op(1, Refused, set("a")), read(2, 3, None)]);
    refused(&[op(1, Refused, set("a")), read(2, 3, Some("a"))]);
}

#[test]
fn a_swap_that_saw_what_was_replaced_is_caught() {
    let swap = |seen| op(5, at(6, found(Some(seen))), Call::SetGet(bytes("c")));
    let writes = [write(1, 2, "a"), write(3, 4, "b")];
    accepted(&[&writes[..], &[swap("b")]].concat());
    refused(&[&writes[..], &[swap("a")]].concat());
}

#[test]
fn two_writes_only_if_absent_that_both_happen_are_caught() {
    let write = |start, value: &str, done| {
        let reply = if done { Reply::Ok } else { Reply::Nil };
        op(start, at(start + 2, reply), Call::SetNx(bytes(value)))
    };
    accepted(&[write(1, "a", true), write(2, "b", false), read(5, 6, Some("a"))]);
    refused(&[write(1, "a", true), write(2, "b", true)]);
    refused(&[write(1, "a", true), write(2, "b", false), read(5, 6, Some("b"))]);
    refused(&[write(1, "a", false), read(5, 6, None)]);
}

#[test]
fn a_compare_and_set_with_the_wrong_result_is_caught() {
    let swap = |start, end, old, new| op(start, end, Call::CompareAndSet(bytes(old), bytes(new)));
    let (first, won) = (write(1, 2, "a"), swap(3, at(6, Reply::Ok), "a", "b"));
    accepted(&[first.clone(), won.clone(), swap(4, at(5, Reply::Nil), "a", "c")]);
    refused(&[first.clone(), won.clone(), swap(4, at(5, Reply::Ok), "a", "c")]);
    refused(&[first.clone(), won, read(7, 8, Some("a"))]);
    refused(&[first, swap(3, at(4, Reply::Nil), "a", "b")]);
    accepted(&[op(1, Unknown, set("a")), swap(2, Unknown, "a", "b"), read(3, 4, Some("b"))]);
}

#[test]
fn a_deleted_value_that_comes_back_is_caught() {
    let delete = |start| op(start, at(start + 1, Reply::Int(1)), Call::Del);
    let start = [write(1, 2, "a"), delete(3)];
    accepted(&[&start[..], &[read(5, 6, None)]].concat());
    refused(&[&start[..], &[read(5, 6, None), read(7, 8, Some("a"))]].concat());
    refused(&[&start[..], &[delete(5)]].concat());
}

#[test]
fn a_lost_or_doubled_increment_is_caught() {
    let add = |start, seen| op(start, at(start + 1, Reply::Int(seen)), Call::Incr(1));
    accepted(&[add(1, 1), add(3, 2), read(5, 6, Some("2"))]);
    refused(&[add(1, 1), add(3, 1)]);
    refused(&[add(1, 1), add(3, 3)]);
    refused(&[add(1, 1), add(3, 2), read(5, 6, Some("1"))]);
    let unknown = op(1, Unknown, Call::Incr(1));
    accepted(&[unknown.clone(), add(2, 1), add(4, 3)]);
    accepted(&[unknown.clone(), add(2, 1), add(4, 2)]);
    refused(&[unknown, add(2, 1), add(4, 4)]);
}

#[test]
fn an_append_that_is_lost_doubled_or_out_of_order_is_caught() {
    let append = |start, text: &str, length| {
        op(start, at(start + 1, Reply::Int(length)), Call::Append(bytes(text)))
    };
    let start = [append(1, "a", 1), append(3, "b", 2)];
    accepted(&[&start[..], &[read(5, 6, Some("ab"))]].concat());
    for bad in ["a", "b", "ba", "abb", "aab"] {
        refused(&[&start[..], &[read(5, 6, Some(bad))]].concat());
    }
    let unknown = op(1, Unknown, Call::Append(bytes("c")));
    accepted(&[&start[..], &[unknown.clone(), read(5, 6, Some("abc"))]].concat());
    refused(&[&start[..], &[unknown, read(5, 6, Some("cabc"))]].concat());
}

#[test]
fn many_operations_of_unknown_outcome_are_no_burden() {
    let mut history: Vec<_> = (1..21).map(|nth| op(nth, Unknown, Call::Incr(1))).collect();
    history.extend((0..20).map(|nth| op(100 + nth, Unknown, set(&format!("{}", 1000 * nth)))));
    history.push(read(1000, 1001, Some("5015")));
    assert_eq!(check(&history), Ok(()));
    history.push(read(1002, 1003, Some("5014")));
    assert!(matches!(check(&history), Err(HistoryError::NotLinearizable { .. })));
}

/// Applies a command to a value, and returns the new value and the reply.
fn run(call: &Call, value: Option<&str>) -> (Option<String>, Reply) {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).expect("it was text");
    let same = value.map(str::to_owned);
    match call {
        Call::Get => (same, found(value)),
        Call::Set(new, None) => (Some(text(new)), Reply::Ok),
        Call::SetGet(new) => (Some(text(new)), found(value)),
        Call::SetNx(new) if value.is_none() => (Some(text(new)), Reply::Ok),
        Call::CompareAndSet(old, new) if value == Some(&text(old)) => (Some(text(new)), Reply::Ok),
        Call::SetNx(_) | Call::CompareAndSet(..) => (same, Reply::Nil),
        Call::Del => (None, Reply::Int(value.is_some().into())),
        Call::Incr(by) => match value.unwrap_or("0").parse::<i64>() {
            Ok(number) => (Some((number + by).to_string()), Reply::Int(number + by)),
            Err(_) => (same, Reply::Error),
        },
        Call::Append(new) => {
            let all = value.unwrap_or_default().to_owned() + &text(new);
            let length = all.len() as i64;
            (Some(all), Reply::Int(length))
        }
        other => panic!("{other:?} is not generated"),
    }
}

/// Tries every order. Returns true if an initially empty key could have produced the history.
fn brute_force(history: &[Operation], done: u32, value: Option<&str>) -> bool {
    let is_done = |nth: usize| done & (1 << nth) != 0;
    let end = |nth: usize| match history[nth].end {
        End::Replied(end, _) if !is_done(nth) => Some(end),
        _ => None,
    };
    let Some(earliest_end) = (0..history.len()).filter_map(end).min() else { return true };
    (0..history.len()).any(|nth| {
        let operation = &history[nth];
        if is_done(nth) || operation.end == Refused || operation.start > earliest_end {
            return false;
        }
        let (after, reply) = run(&operation.call, value);
        let agrees = match &operation.end {
            End::Replied(_, seen) => *seen == reply,
            _ => true,
        };
        agrees && brute_force(history, done | 1 << nth, after.as_deref())
    })
}

/// Picks a command from a family of commands that can be mixed on one key.
fn call(family: u8, kind: u8, nth: usize) -> Call {
    let value = format!("v{nth}");
    match (family, kind % 5) {
        (_, 0) => Call::Get,
        (0, _) | (1, 3) | (4, 1 | 2) => set(&value),
        (1, 1) => Call::SetGet(bytes(&value)),
        (1, 2) => Call::SetNx(bytes(&value)),
        (2, 1 | 2) => Call::Incr(1),
        (3, 1 | 2) => Call::Append(bytes(&format!("{}", nth % 3))),
        (1..=3, _) => Call::Del,
        (4, _) => {
            let earlier = nth.saturating_sub(usize::from(kind) - 2);
            Call::CompareAndSet(bytes(&format!("v{earlier}")), bytes(&value))
        }
        _ => unreachable!("five families"),
    }
}

/// Returns a different reply that the operation could have received in another run.
fn confused(call: &Call, reply: &Reply, with: &Call) -> Reply {
    match (call, reply, with) {
        (Call::SetNx(_) | Call::CompareAndSet(..), Reply::Ok, _) => Reply::Nil,
        (Call::SetNx(_) | Call::CompareAndSet(..), _, _) => Reply::Ok,
        (Call::Get, _, Call::Set(value, _) | Call::SetGet(value)) => Reply::Value(value.clone()),
        (_, Reply::Value(_), _) => Reply::Nil,
        (_, Reply::Nil, _) => Reply::Value(bytes("1")),
        (_, Reply::Int(number), _) => Reply::Int(number + 1),
        (_, other, _) => other.clone(),
    }
}

/// Generates up to seven operations with distinct timestamps. They run in an order that the
/// timestamps allow, and some replies are then altered.
fn histories() -> impl Strategy<Value = Vec<Operation>> {
    let moments = Just((1..=21).collect::<Vec<u64>>()).prop_shuffle();
    let kinds = prop::collection::vec((0..5_u8, 0..8_u8, 0..12_u8, 0..7_usize), 1..=7);
    (moments, 0..5_u8, kinds).prop_map(|(moments, family, kinds)| {
        let mut operations = Vec::new();
        let mut points = Vec::new();
        for (nth, (kind, fate, ..)) in kinds.iter().enumerate() {
            let mut three = [moments[3 * nth], moments[3 * nth + 1], moments[3 * nth + 2]];
            three.sort_unstable();
            let [start, point, end] = three;
            let call = call(family, *kind, nth);
            let (end, point) = match fate {
                0 if call != Call::Get => (Refused, None),
                1 if call != Call::Get => (Unknown, None),
                2 if call != Call::Get => (Unknown, Some(point)),
                3 if call != Call::Get => (Unknown, Some(point + 8)),
                _ => (at(end, Reply::Nil), Some(point)),
            };
            points.extend(point.map(|point| (point, nth)));
            operations.push(op(start, end, call));
        }
        points.sort_unstable();
        let mut value = None;
        for (_, nth) in points {
            let Operation { call, end, .. } = &mut operations[nth];
            let reply;
            (value, reply) = run(call, value.as_deref());
            if let End::Replied(_, seen) = end {
                *seen = reply;
            }
        }
        for (nth, (_, _, confusion, other)) in kinds.iter().enumerate() {
            let with = operations[other % kinds.len()].call.clone();
            let Operation { call, end, .. } = &mut operations[nth];
            if let End::Replied(_, reply) = end
                && *confusion == 0
            {
                *reply = confused(call, reply, &with);
            }
        }
        operations
    })
}

#[test]
fn all_ways_agree_with_brute_force() {
    // The histories are tiny, and few of them are difficult.
    let usual = ProptestConfig::default();
    let config = ProptestConfig { cases: 100 * usual.cases, source_file: Some(file!()), ..usual };
    let outcome = TestRunner::new(config).run(&histories(), |history| {
        prop_assert_eq!(is_linearizable(&history), brute_force(&history, 0, None));
        Ok(())
    });
    outcome.unwrap_or_else(|error| panic!("{error}"));
}
