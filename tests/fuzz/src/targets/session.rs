//! Fuzzes client sessions, both their log entries and their snapshots.

use bytes::Bytes;
use coracle_shard::machine::layers::session::{
    Entry, OrderedEntry, RequestId, RoundHeader, SessionId, SessionReply,
};
use coracle_shard::wrappers::Sessions;

use crate::targets::echo::{self, Echo};
use crate::{Memory, Seed, Target};

pub(crate) const TARGET: Target = Target {
    name: "session",
    run,
    mend: Some(echo::mend),
    seeds,
    memory: Memory {
        constant: 8 << 20,
        factor: 1000,
        reason: "buffers for chunks; a session of five bytes takes some hundred, twice",
    },
};

fn run(data: &[u8]) {
    let mut index = 0;
    echo::run(Sessions::new(Echo::default()), data, |machine, payload| {
        if let Ok((entry, owned)) = Entry::decode_owned(&payload) {
            let encoded = owned.map_or(entry.encode(), |(owner, id)| entry.encode_as(owner, id));
            assert_eq!(encoded, payload, "an entry can be written in one way only");
        }
        if let Ok(entry) = OrderedEntry::decode(&payload) {
            assert_eq!(entry.encode(), payload, "an entry can be written in one way only");
        }
        index += 1;
        let reply = echo::apply(machine, index, &payload);
        SessionReply::decode(&reply).expect("every entry is answered by sessions");
        let _ = SessionReply::decode(&payload);
    });
}

fn seeds() -> Vec<Seed> {
    let (session, first) = (SessionId(2), RequestId(1));
    let request = |request, payload: &'static [u8]| Entry::Request {
        session,
        request: RequestId(request),
        first,
        payload: Bytes::from_static(payload),
    };
    let all = [
        Entry::Plain(Bytes::from_static(b"plain")),
        Entry::Open,
        request(1, b"one"),
        request(3, b"three"),
        request(3, b"three"),
        Entry::RequestInTurn {
            session,
            request: RequestId(4),
            first: RequestId(4),
            payload: Bytes::from_static(b"four"),
        },
        Entry::KeepAlive { session, first: RequestId(2) },
        Entry::Tick { now_ms: 1_700_000_000_000 },
        Entry::Configure(Sessions::new(Echo::default()).limits()),
        Entry::Open,
        Entry::Close { session: SessionId(9) },
    ]
    .map(|entry| entry.encode());
    let ordered = [
        OrderedEntry::Command { session, sequence: 2, payload: "command".into() },
        OrderedEntry::Request { session, request: RequestId(5), first, payload: "five".into() },
    ];
    let header = RoundHeader::new(3, session, 6, first).encode();
    let round =
        [header, Vec::new()].map(|start| [start, vec![RoundHeader::CALL, b'x']].concat().into());
    let all = [&all[..], &ordered.map(|entry| entry.encode()), &round].concat();
    echo::seeds(|| Sessions::new(Echo::default()), &all)
}
