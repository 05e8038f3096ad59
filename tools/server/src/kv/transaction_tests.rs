//! Tests of transactions in the state machine: limits, legacy entries and shared values.

#![allow(clippy::unwrap_used)]

use bytes::{Bytes, BytesMut};
use coracle::snapshot::{restore_chunks, snapshot_chunks};
use coracle::{Apply, LogIndex, ShardId, StateMachine, Term};
use proptest::prelude::*;

use super::Kv;
use super::cost::{Bound, Cost};
use super::op::{Encoder, Fence, Head, Payload, Steps};
use crate::commands::{self, Handler, Parse};
use crate::machine::KvSessions;
use crate::resp::Decoder;

fn encoder() -> Encoder {
    let mut encoder = Encoder::default();
    encoder.set_head(Head { protocol: Default::default(), stale: false, now_ms: 5 });
    encoder
}

fn payload(line: &str) -> Bytes {
    let (line, mut decoder) = (format!("{line}\r\n").into_bytes(), Decoder::new());
    decoder.decode(&line).unwrap().unwrap();
    let args = decoder.args(&line);
    let (Handler::Read(parse) | Handler::Write(parse)) = commands::find(&args[0]).unwrap().handler
    else {
        panic!("not a command on keys");
    };
    parse(args, &mut Parse::new(&mut encoder(), 5)).unwrap()
}

fn steps(lines: impl IntoIterator<Item = impl AsRef<str>>) -> Steps {
    let mut steps = Steps::default();
    lines.into_iter().for_each(|line| steps.push(&payload(line.as_ref())));
    steps
}

/// Builds a transfer from `a` to `b` with `count` repetitions of `lines` between its two halves.
/// `#` is replaced by the repetition number.
fn transfer_around(lines: &[&str], count: usize) -> Steps {
    let round = |n: usize| lines.iter().map(move |line| line.replace('#', &n.to_string()));
    let middle = (0..count).flat_map(round);
    steps(["DECR a".to_owned()].into_iter().chain(middle).chain(["INCR b".to_owned()]))
}

fn atomic(steps: &Steps) -> Bytes {
    encoder().exec_atomic(Fence::OPEN, steps)
}

fn legacy(steps: &Steps) -> Bytes {
    encoder().exec(Fence::OPEN, steps)
}

fn entry(payload: &Bytes) -> Apply<'_> {
    Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload }
}

fn apply(machine: &mut impl StateMachine, payload: &Bytes) -> String {
    let mut reply = BytesMut::new();
    machine.apply(entry(payload), &mut reply);
    String::from_utf8(reply.into()).unwrap()
}

fn run(machine: &mut impl StateMachine, line: &str) -> String {
    apply(machine, &payload(line))
}

fn image(machine: &mut impl StateMachine) -> Vec<Vec<u8>> {
    let chunks = snapshot_chunks(machine.snapshot().unwrap()).unwrap();
    chunks.iter().map(|chunk| chunk.to_vec()).collect()
}

/// Creates a shard whose key `long` holds 1,000,000 bytes.
fn shard<M: StateMachine + Default>() -> M {
    let mut machine = M::default();
    run(&mut machine, "SETRANGE long 999999 x");
    machine
}

fn distinct_values(kv: &Kv) -> usize {
    let state = kv.state.borrow();
    let addresses = state.keys.iter().map(|record| record.value().as_ptr());
    addresses.collect::<std::collections::BTreeSet<_>>().len()
}

#[test]
fn a_transaction_over_a_limit_does_nothing() {
    for (lines, count) in [
        (&["GET long"][..], 17),
        (&["MGET long long long"], 6),
        (&["SET long v NX GET"], 17),
        (&["COPY long #"], 68),
        (&["SETRANGE # 999999 x"], 68),
        // The values that exceed the limit do not exist before the transaction.
        (&["SETRANGE new 999999 x", "COPY new #"], 68),
        (&["SETRANGE new 999999 x", "RENAME new other", "GETDEL other"], 17),
        (&["SETRANGE new 999999 x", "PEXPIREAT new 1"], 68),
        (&["INCRBYFLOAT f 1e4000"], 513),
    ] {
        let mut kv: Kv = shard();
        let before = image(&mut kv);
        let reply = apply(&mut kv, &atomic(&transfer_around(lines, count)));
        assert!(reply.starts_with("-EXECABORT "), "{lines:?}: {reply:.80}");
        assert!(image(&mut kv) == before, "{lines:?}");
    }
}

#[test]
fn a_transaction_within_the_limits_runs_to_its_end() {
    for (lines, count) in [
        (&["APPEND long y"][..], 300),
        (&["SETRANGE long 900000 y", "GETRANGE long 5 9"], 1000),
        (&["RENAME long other", "RENAME other long"], 1000),
        (&["INCRBYFLOAT f 1e-05"], 10_000),
        (&["GET long"], 16),
        (&["COPY long #"], 67),
    ] {
        let mut kv: Kv = shard();
        let reply = apply(&mut kv, &atomic(&transfer_around(lines, count)));
        assert!(reply.starts_with('*') && !reply.contains("-ERR"), "{lines:?}: {reply:.80}");
        assert_eq!(run(&mut kv, "MGET a b"), "*2\r\n$2\r\n-1\r\n$1\r\n1\r\n", "{lines:?}");
    }
}

#[test]
fn legacy_transactions_keep_their_results() {
    let mut kv: Kv = shard();
    let reply = apply(&mut kv, &legacy(&transfer_around(&["APPEND long y"], 300)));
    assert_eq!(reply.matches("-ERR not done: the transaction changes parts").count(), 33);
    assert_eq!(run(&mut kv, "STRLEN long"), ":1000268\r\n");
    assert_eq!(run(&mut kv, "MGET a b"), "*2\r\n$2\r\n-1\r\n$-1\r\n");

    let lines = ["GET long"; 20].into_iter().chain(["GETDEL long", "SET x 1"]);
    let skipping = legacy(&steps(lines));
    let mut follower: Kv = shard();
    follower.apply_unanswered(entry(&skipping), &mut BytesMut::new());
    assert_eq!(run(&mut follower, "EXISTS long x"), ":2\r\n");
    let reply = apply(&mut kv, &skipping);
    assert_eq!(reply.matches("-ERR not done: the replies of the transaction").count(), 5);
    assert_eq!(run(&mut kv, "EXISTS long x"), ":2\r\n");
}

#[test]
fn copies_in_an_old_log_share_their_value_until_it_is_edited() {
    let mut kv: Kv = shard();
    let copies = steps((0..4000).map(|n| format!("COPY long {n}")));
    assert_eq!(apply(&mut kv, &legacy(&copies)), format!("*4000\r\n{}", ":1\r\n".repeat(4000)));
    assert_eq!(distinct_values(&kv), 1);
    assert!(kv.state.borrow().keys.memory_bytes() > 4000 * 1_000_000, "each key counts in full");
    run(&mut kv, "SETRANGE 7 999999 y");
    assert_eq!(distinct_values(&kv), 2);
    for (key, last) in [("7", 'y'), ("8", 'x'), ("long", 'x')] {
        assert_eq!(run(&mut kv, &format!("GETRANGE {key} -1 -1")), format!("$1\r\n{last}\r\n"));
    }
}

#[test]
fn a_restored_state_shares_equal_values() {
    let (mut kv, mut restored): (Kv, Kv) = (shard(), Kv::new());
    for line in ["COPY long 1", "COPY long 2", "COPY long 3", "SETRANGE 2 0 y"] {
        run(&mut kv, line);
    }
    restore_chunks(&mut restored, image(&mut kv)).unwrap();
    assert_eq!(distinct_values(&restored), 2);
    assert!(image(&mut restored) == image(&mut kv));
}

#[test]
fn followers_do_not_build_long_replies() {
    let (mut leader, mut follower): (KvSessions, KvSessions) = (shard(), shard());
    let transaction = atomic(&steps(["GET long", "INCR a", "GETEX long"]));
    for payload in [payload("MGET long long long"), transaction, payload("GETSET long v")] {
        assert!(apply(&mut leader, &payload).len() > 1_000_000);
        let mut scratch = BytesMut::new();
        follower.apply_unanswered(entry(&payload), &mut scratch);
        assert!(scratch.capacity() < 1000);
        assert!(image(&mut leader) == image(&mut follower));
    }
    assert_eq!(run(&mut follower, "GET long"), "$1\r\nv\r\n", "the follower replies once it leads");
}

#[test]
fn the_format_of_atomic_transactions_stays() {
    let payload = encoder().exec_atomic(Fence { term: 7, until_ms: 300 }, &steps(["INCRBY k 2"]));
    let expected: &[&[u8]] = &[
        &[0x10, 5, 0, 0, 0, 0, 0, 0, 0, 20],          // head, opcode
        &[7, 0, 0, 0, 0, 0, 0, 0],                    // term
        &[0x2c, 1, 0, 0, 0, 0, 0, 0],                 // until
        &[1, 11, 8, 2, 0, 0, 0, 0, 0, 0, 0, 1, b'k'], // one step, INCRBY
    ];
    assert_eq!(payload, expected.concat());
    assert_eq!(apply(&mut Kv::new(), &payload), "*-1\r\n", "the fence is of another term");
    let mut nested = Steps::default();
    nested.push(&payload);
    assert!(Payload::decode(&atomic(&nested)).is_none());
}

fn any_line() -> impl Strategy<Value = String> {
    let templates = vec![
        "SET # 12",
        "SET # 1e4000",
        "SET # v NX GET",
        "SET # v XX",
        "MSETNX # v @ w",
        "GET #",
        "MGET # @ #",
        "GETRANGE # -3000 -2",
        "GETRANGE # 5 -1",
        "GETDEL #",
        "GETEX # PXAT 1",
        "DEL #",
        "PEXPIREAT # 1",
        "APPEND # 123456789",
        "SETRANGE # 3000 x",
        "SETRANGE # 2000000 x",
        "INCR #",
        "INCRBYFLOAT # 9e99",
        "INCRBYFLOAT # 1e3000",
        "RENAME # @",
        "RENAME # #",
        "RENAMENX # @",
        "COPY # @",
        "COPY # @ REPLACE",
    ];
    (prop::sample::select(templates), 0..3_u8, 1..3_u8).prop_map(|(template, key, step)| {
        template.replace('#', &key.to_string()).replace('@', &((key + step) % 3).to_string())
    })
}

proptest! {
    #[test]
    fn the_estimate_is_an_upper_bound_and_changes_no_result(
        before in prop::collection::vec(any_line(), 0..8),
        lines in prop::collection::vec(any_line(), 0..12),
    ) {
        let [mut kv, mut follower, mut single] = [(); 3].map(|()| {
            let mut kv = Kv::new();
            before.iter().for_each(|line| drop(run(&mut kv, line)));
            kv
        });
        let estimate = |count: usize| {
            let keys = &kv.state.borrow().keys;
            let stored = |key: &[u8]| Bound::of(keys.live(key, 5).map_or(&[], |item| item.value()));
            Cost::of(steps(&lines[..count]).decoded(), stored)
        };
        let mut expected = format!("*{}\r\n", lines.len());
        for (at, line) in lines.iter().enumerate() {
            let reply = run(&mut single, line);
            prop_assert!(reply.len() as u64 <= estimate(at + 1).reply_bytes - estimate(at).reply_bytes);
            expected += &reply;
        }
        let transaction = atomic(&steps(&lines));
        prop_assert_eq!(apply(&mut kv, &transaction), expected);
        follower.apply_unanswered(entry(&transaction), &mut BytesMut::new());
        prop_assert!(image(&mut kv) == image(&mut follower));
    }
}

#[test]
fn the_digest_covers_keys_values_and_deadlines_and_survives_a_snapshot() {
    let mut machine = KvSessions::default();
    let lines = ["SET a 1", "SET b 1", "SET a 2", "PEXPIRE a 100", "RENAME a c", "DEL b"];
    let digests = lines.map(|line| {
        run(&mut machine, line);
        let mut copy = KvSessions::default();
        restore_chunks(&mut copy, image(&mut machine)).unwrap();
        assert_eq!(copy.digest(), machine.digest());
        u64::from(machine.digest().unwrap())
    });
    assert_eq!(std::collections::BTreeSet::from(digests).len(), lines.len());
}
