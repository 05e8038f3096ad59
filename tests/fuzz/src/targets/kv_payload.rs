//! Fuzzes the log entries and queries of the key-value state machine. A committed entry must never
//! stop a replica.
//!
//! The input is a sequence of payloads, each prefixed with a two-byte length.

use bytes::Bytes;
use coracle_server::kv::op::{
    Encoder, Expiry, Fence, Head, Inspect, List, Op, Payload, Read, SetIf, SetReply, Step, Steps,
    Write, is_atomic_exec,
};
use coracle_server::resp::Protocol;

use super::commands::Shard;
use super::reply;
use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "kv_payload",
    run,
    mend: None,
    seeds,
    memory: Memory {
        constant: 2 * (256 << 20) + (64 << 20),
        factor: 2 * STORE_BYTES_MAX,
        reason: "as for commands, on two shards: SETRANGE makes 1 MiB, and a transaction as many as have 256 MiB; \
                 MGET names a value many times",
    },
};

/// The shards are reset when they grow beyond this.
const STORE_BYTES_MAX: usize = 16 << 10;

fn payloads(mut data: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = data.split_first_chunk::<2>()?;
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (payload, rest) = rest.split_at(length);
        data = rest;
        Some(payload)
    })
}

fn run(data: &[u8]) {
    let (mut shard, mut replica) = (Shard::new(), Shard::new());
    for payload in payloads(data) {
        let payload = Bytes::copy_from_slice(payload);
        let decoded = Payload::decode(&payload);
        if let Some(decoded) = &decoded {
            shard.tick(decoded.head.now_ms);
            replica.tick(decoded.head.now_ms);
            round_trip(decoded, is_atomic_exec(&payload));
        }
        let before = shard.image();
        let answer = shard.query(&payload);
        assert!(shard.image() == before, "a query changes nothing");
        let reply = shard.apply(&payload);
        assert_eq!(reply, replica.apply(&payload), "replicas answer alike");
        assert!(shard.image() == replica.image(), "replicas have equal states");
        match decoded.map(|decoded| decoded.op) {
            None => {
                assert!(reply::check(&reply) && reply::check(&answer), "it is refused");
                assert!(shard.image() == before, "an invalid payload changes nothing");
            }
            Some(Op::Read(Read::Scan { .. } | Read::Expiring | Read::FirstDeadline { .. })) => {}
            // Skip the checks if a step holds a precomputed reply. The fuzzer can put arbitrary
            // bytes there, whereas the server only stores valid replies.
            Some(Op::Read(Read::Each { steps }) | Op::Write(Write::Exec { steps, .. }))
                if steps.iter().any(|step| matches!(Step::decode(step), Some(Step::Reply(_)))) => {}
            Some(Op::Read(_)) => {
                reply::check(&reply);
                assert!(shard.image() == before, "a read changes nothing");
            }
            Some(Op::Tick | Op::Write(_)) => {
                let refused = reply::check(&reply);
                assert!(reply::check(&answer), "a query can't write");
                assert!(!refused || shard.image() == before, "a refused change changes nothing");
            }
        }
        if shard.report().bytes > STORE_BYTES_MAX as u64 {
            shard.survives_a_snapshot();
            (shard, replica) = (Shard::new(), Shard::new());
        }
    }
    shard.survives_a_snapshot();
}

/// Re-encodes a decoded payload. Lengths have several encodings, so the first round trip may change
/// the bytes, but the second must not.
fn round_trip(decoded: &Payload<'_>, is_atomic: bool) {
    let once = encode(decoded, is_atomic);
    let again = Payload::decode(&once).expect("an encoded payload can be decoded");
    assert_eq!(encode(&again, is_atomic), once, "the round trip preserves the value");
    assert_eq!(again.head, decoded.head);
}

fn encode(payload: &Payload<'_>, is_atomic: bool) -> Bytes {
    let mut encoder = Encoder::default();
    encoder.set_head(payload.head);
    encoder.set_short(payload.short);
    fn all(list: List<'_>) -> Steps {
        let mut steps = Steps::default();
        // `push` takes a whole payload and strips its head, so prepend a dummy head.
        list.iter().for_each(|step| steps.push(&[&[0; 9], step].concat()));
        steps
    }
    fn items<'a>(list: impl Iterator<Item = &'a [u8]>) -> std::vec::IntoIter<&'a [u8]> {
        list.collect::<Vec<_>>().into_iter()
    }
    match payload.op {
        Op::Tick => encoder.tick(),
        Op::Write(Write::Del { keys }) => encoder.del(items(keys.iter())),
        Op::Write(Write::MSet { pairs, only_if_all_absent }) => {
            encoder.mset(only_if_all_absent, items(pairs.iter()))
        }
        Op::Write(Write::Exec { fence, steps }) if is_atomic => {
            encoder.exec_atomic(fence, &all(steps))
        }
        Op::Write(Write::Exec { fence, steps }) => encoder.exec(fence, &all(steps)),
        Op::Write(write) => encoder.write(&write),
        Op::Read(Read::Each { steps }) => encoder.each(&all(steps)),
        Op::Read(Read::FirstDeadline { keys }) => encoder.first_deadline(items(keys.iter())),
        Op::Read(Read::MGet { keys }) => encoder.mget(items(keys.iter())),
        Op::Read(Read::Exists { keys }) => encoder.exists(items(keys.iter())),
        Op::Read(read) => encoder.read(&read),
    }
}

fn seeds() -> Vec<Seed> {
    let mut encoder = Encoder::default();
    let now_ms = 1_767_225_600_000;
    encoder.set_head(Head { protocol: Protocol::Resp2, stale: false, now_ms });
    let (key, value) = (b"key".as_slice(), b"10".as_slice());
    let (when, reply) = (SetIf::Always, SetReply::Status);
    let set = |expiry| Write::Set { key, value, expiry, when, reply };
    let mut written = vec![encoder.tick(), encoder.mset(false, [key, value].into_iter())];
    for write in [
        set(Expiry::Never),
        Write::Append { key, value },
        Write::SetRange { key, offset: 5, value },
        Write::GetEx { key, expiry: Expiry::After(1000) },
        Write::Rename { from: key, to: value, only_if_absent: true },
        Write::Copy { from: value, to: key, replace: true },
        set(Expiry::At(1_767_225_600_001)),
        set(Expiry::Keep),
        Write::IncrBy { key, delta: -3 },
        Write::IncrByFloat { key, delta: b"1.5" },
        Write::Expire { key, expiry: Expiry::After(5000), conditions: 1 },
        Write::Persist { key },
        Write::GetDel { key },
        Write::Flush,
    ] {
        written.push(encoder.write(&write));
    }
    written.push(encoder.del([key, value].into_iter()));
    encoder.set_head(Head { protocol: Protocol::Resp3, stale: true, now_ms: now_ms + 1000 });
    let mut read = vec![encoder.mset(true, [key, value].into_iter())];
    let pattern = b"*".as_slice();
    for question in [
        Read::Get { key },
        Read::StrLen { key },
        Read::GetRange { key, start: -1, end: 5 },
        Read::Ttl { key, form: coracle_server::kv::op::TtlForm::AtMillis },
        Read::Type { key },
        Read::Keys { pattern },
        Read::Scan { below: u64::MAX, count: 10, pattern },
        Read::RandomKey { random: 5 },
        Read::Size,
        Read::CountInSlot { slot: 12539 },
        Read::KeysInSlot { slot: 12539, count: 3 },
        Read::Expiring,
        Read::Inspect { key, what: Inspect::Memory },
        Read::Refuse { key, error: b"ERR no" },
    ] {
        read.push(encoder.read(&question));
    }
    read.push(encoder.mget([key, value].into_iter()));
    read.push(encoder.exists([key, key].into_iter()));
    read.push(encoder.first_deadline([key, value].into_iter()));
    let (mut reads, mut changes) = (Steps::default(), Steps::default());
    reads.push(&encoder.read(&Read::Get { key }));
    reads.push(&encoder.mget([key, value].into_iter()));
    changes.push(&encoder.write(&set(Expiry::Never)));
    changes.push(&encoder.read(&Read::Get { key }));
    changes.push(&encoder.write(&Write::IncrBy { key, delta: 1 }));
    read.push(encoder.each(&reads));
    written.push(encoder.exec(Fence::OPEN, &changes));
    written.push(encoder.exec_atomic(Fence::OPEN, &changes));
    written.push(encoder.exec(Fence { term: 1, until_ms: now_ms + 5000 }, &changes));
    changes.push_reply(b"+PONG\r\n");
    written.push(encoder.exec(Fence { term: 2, until_ms: now_ms }, &changes));
    encoder.set_short(true);
    read.push(encoder.read(&Read::Get { key }));
    let row = |payloads: &[Bytes]| {
        let with_length =
            |payload: &Bytes| [&(payload.len() as u16).to_le_bytes(), &payload[..]].concat();
        payloads.iter().flat_map(with_length).collect::<Vec<_>>()
    };
    let all = [written.clone(), read.clone()].concat();
    vec![
        Seed::new("writes", row(&written)),
        Seed::new("reads", row(&read)),
        Seed::new("all", row(&all)),
        Seed::new("malformed", row(&[Bytes::from_static(b"\x10"), Bytes::from_static(b"")])),
    ]
}
