//! One-line descriptions of log entries. Key-value commands are shown as sent; other payloads are
//! shown by their first bytes.

use bytes::Bytes;
use coracle::ShardId;
use coracle::sessions::{Entry as SessionEntry, OrderedEntry};
use coracle_engine::stored::StoredEntry;
use coracle_raft::membership::Configuration;
use coracle_raft::{EntryKind, Readmission};
use coracle_server::kv::op::{
    Expiry, Fence, List, Op, Payload, Read, SetIf, SetReply, Step, Write, expire_if,
};
use coracle_shard::machine::layers::session::{Cancellation, KnownIndexes, RoundHeader};
use coracle_shard::machine::versions::Marker;
use coracle_shard::services::mail;
use coracle_shard::wrappers::{long, register};

/// Maximum bytes shown of a key or value.
const SHOWN_BYTES_MAX: usize = 64;

/// Maximum keys, pairs or steps shown of one command.
const SHOWN_PARTS_MAX: usize = 8;

/// Returns the name of an entry's kind.
#[must_use]
pub fn kind(entry: &StoredEntry<'_>) -> &'static str {
    match entry.kind {
        EntryKind::Normal => "command",
        EntryKind::Noop if entry.payload.is_empty() => "term",
        EntryKind::Noop => "marker",
        EntryKind::Readmission => "readmission",
        EntryKind::Reconfiguration => "members",
    }
}

/// Returns a description of an entry of `shard`.
#[must_use]
pub fn text(shard: ShardId, entry: &StoredEntry<'_>) -> String {
    match entry.kind {
        EntryKind::Noop => match Marker::decode(entry.payload) {
            Some(Marker::Checked | Marker::Text) => {
                "the leader checks the commands that follow".to_owned()
            }
            Some(Marker::Step) => "a step of an upgrade".to_owned(),
            Some(Marker::Switch(version) | Marker::SwitchAfter { version, .. }) => {
                format!("machine version {version} takes effect")
            }
            Some(Marker::Verify) => "the replicas compare their states".to_owned(),
            Some(Marker::Time(now_ms) | Marker::Rows(now_ms)) => {
                format!("the time is {now_ms} ms since 1970")
            }
            Some(Marker::Fire(now_ms)) => {
                format!("a timer that is due at {now_ms} ms since 1970 fires")
            }
            Some(Marker::History(id, _)) => format!("history {} begins", id.0),
            Some(Marker::Name(id, _)) => format!("a first history gets the id {}", id.0),
            Some(Marker::Expire(now_ms)) => format!("keys expire up to {now_ms} ms since 1970"),
            Some(Marker::Sweep(now_ms)) => {
                format!("request ids expire up to {now_ms} ms since 1970")
            }
            Some(Marker::Label(_)) => "the shard learns its name".to_owned(),
            Some(Marker::Base(base)) => format!("numbers count from {}", base.0),
            Some(Marker::Compared(index)) => format!("the replicas were compared at {index}"),
            Some(Marker::Rules) => "the rules of Coracle 0.5 hold".to_owned(),
            Some(Marker::Feed) => "the shard has a feed".to_owned(),
            _ => "a leader began its term".to_owned(),
        },
        EntryKind::Readmission => match Readmission::decode(entry.payload) {
            Some(readmission) => format!("node {} counts again", readmission.node),
            None => opaque(entry.payload),
        },
        EntryKind::Reconfiguration => match Configuration::decode(entry.payload) {
            Some(configuration) => configuration.to_string(),
            None => opaque(entry.payload),
        },
        EntryKind::Normal => match mail::Entry::from_payload(entry.payload) {
            Some(mail::Entry::Deliver(it, _) | mail::Entry::Urgent(it, _)) => {
                format!("message {} from shard {}", it.number, it.sender)
            }
            Some(mail::Entry::Settle(name, ..)) => {
                format!("a report about the messages to {name:?}")
            }
            Some(_) => "upkeep of the messages".to_owned(),
            None => command(shard, entry.payload),
        },
    }
}

/// Returns the proposing server's timestamp for an entry, in milliseconds since the Unix epoch.
#[must_use]
pub fn time_ms(entry: &StoredEntry<'_>) -> Option<u64> {
    let payload = match entry.kind {
        EntryKind::Normal => entry.payload,
        _ => return None,
    };
    match in_session(payload) {
        Some(
            SessionEntry::Plain(inner)
            | SessionEntry::Request { payload: inner, .. }
            | SessionEntry::RequestInTurn { payload: inner, .. },
        ) => Some(Payload::decode(&inner)?.head.now_ms),
        Some(_) => None,
        None => {
            Some(Payload::decode(OrderedEntry::payload_of(payload).unwrap_or(payload))?.head.now_ms)
        }
    }
}

fn in_order(payload: &[u8]) -> Option<OrderedEntry> {
    payload.first().filter(|first| **first >> 4 == 0xe)?;
    OrderedEntry::decode(&Bytes::copy_from_slice(payload)).ok()
}

fn in_session(payload: &[u8]) -> Option<SessionEntry> {
    // Session entries start with a byte from `0xe0` to `0xef`; plain key-value payloads do not.
    payload.first().filter(|first| **first >> 4 == 0xe)?;
    Some(SessionEntry::decode_owned(&Bytes::copy_from_slice(payload)).ok()?.0)
}

fn command(shard: ShardId, payload: &[u8]) -> String {
    let plain = |payload: &[u8]| match Payload::decode(payload) {
        Some(payload) => op(&payload.op),
        None => opaque(payload),
    };
    if let Some(expected) = register::Content::of_entry(&bytes::Bytes::copy_from_slice(payload)) {
        return format!("update of the users, if they are at version {}", expected.version);
    }
    if let Some((id, position, length)) = long::place_of(payload) {
        return format!("part of a command of {length} bytes, id {id}, position {position}");
    }
    if let Some(Cancellation { session, request, .. }) = Cancellation::decode(payload) {
        return format!("cancellation of request {request} in session {shard}-{session}");
    }
    if let Some(session) = KnownIndexes::decode_request(payload) {
        return format!("request for the indexes of session {shard}-{session}");
    }
    match in_session(payload) {
        None => match in_order(payload) {
            Some(OrderedEntry::Command { session, sequence, payload }) => {
                format!("command {sequence} of producer {shard}-{session}: {}", plain(&payload))
            }
            Some(
                OrderedEntry::Request { session, request, first, payload }
                | OrderedEntry::Call { session, request, first, payload, .. },
            ) => {
                format!("ONCE {shard}-{session} {request} {first} {}", plain(&payload))
            }
            _ => match RoundHeader::split(payload) {
                Some((Some(RoundHeader { entries, session, number, .. }), member)) => {
                    format!(
                        "round of {entries} in session {shard}-{session}, from number {number}: {}",
                        plain(&member[1..])
                    )
                }
                Some((None, member)) if Payload::decode(&member[1..]).is_some() => {
                    format!("next of the round: {}", plain(&member[1..]))
                }
                _ => plain(payload),
            },
        },
        Some(SessionEntry::Plain(inner)) => plain(&inner),
        Some(
            SessionEntry::Request { session, request, first, payload }
            | SessionEntry::RequestInTurn { session, request, first, payload },
        ) => {
            format!("ONCE {shard}-{} {} {} {}", session.0, request.0, first.0, plain(&payload))
        }
        Some(SessionEntry::Open) => "SESSION OPEN".to_owned(),
        Some(SessionEntry::KeepAlive { session, first }) => {
            format!("SESSION KEEPALIVE {shard}-{} {}", session.0, first.0)
        }
        Some(SessionEntry::Close { session }) => format!("SESSION CLOSE {shard}-{}", session.0),
        Some(SessionEntry::Tick { .. }) => "session clock tick".to_owned(),
        Some(SessionEntry::Configure(_)) => "session limits".to_owned(),
    }
}

/// Formats an unrecognized payload as its length and first bytes.
fn opaque(payload: &[u8]) -> String {
    match payload {
        [] => "0 bytes".to_owned(),
        _ => format!("{} bytes: {}", payload.len(), shown(payload, true)),
    }
}

/// Formats a byte string as a command-line argument, quoted if necessary and truncated if long.
fn word(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b"\"'\\".contains(byte);
    shown(bytes, bytes.is_empty() || !bytes.iter().take(SHOWN_BYTES_MAX).all(is_plain))
}

fn shown(bytes: &[u8], quoted: bool) -> String {
    let head = &bytes[..bytes.len().min(SHOWN_BYTES_MAX)];
    let text = head.escape_ascii().to_string();
    let text = if quoted { format!("\"{text}\"") } else { text };
    match bytes.len() - head.len() {
        0 => text,
        more => format!("{text}...({more} more bytes)"),
    }
}

fn words<'a>(all: impl Iterator<Item = &'a [u8]>, count: usize) -> String {
    let mut text: Vec<String> = all.take(SHOWN_PARTS_MAX).map(word).collect();
    if count > SHOWN_PARTS_MAX {
        text.push(format!("...({} more)", count - SHOWN_PARTS_MAX));
    }
    text.join(" ")
}

fn keys(list: &List<'_>) -> String {
    words(list.iter(), list.len())
}

fn expiry(expiry: Expiry) -> String {
    match expiry {
        Expiry::Never => String::new(),
        Expiry::Keep => " KEEPTTL".to_owned(),
        Expiry::After(ms) => format!(" PX {ms}"),
        Expiry::At(ms) => format!(" PXAT {ms}"),
    }
}

fn op(op: &Op<'_>) -> String {
    match op {
        Op::Tick => "key expiry clock tick".to_owned(),
        Op::Write(write) => written(write),
        Op::Read(read) => self::read(read),
    }
}

fn written(write: &Write<'_>) -> String {
    match write {
        Write::Set { key, value, expiry: until, when, reply } => {
            let when = match when {
                SetIf::Always => "",
                SetIf::Absent => " NX",
                SetIf::Present => " XX",
            };
            let get = if *reply == SetReply::Old { " GET" } else { "" };
            format!("SET {} {}{when}{get}{}", word(key), word(value), expiry(*until))
        }
        Write::GetDel { key } => format!("GETDEL {}", word(key)),
        Write::GetEx { key, expiry: Expiry::Never } => format!("GETEX {} PERSIST", word(key)),
        Write::GetEx { key, expiry: until } => format!("GETEX {}{}", word(key), expiry(*until)),
        Write::MSet { pairs, only_if_all_absent } => {
            let name = if *only_if_all_absent { "MSETNX" } else { "MSET" };
            format!("{name} {}", keys(pairs))
        }
        Write::Append { key, value } | Write::AppendUpTo { key, value, .. } => {
            format!("APPEND {} {}", word(key), word(value))
        }
        Write::SetRange { key, offset, value } | Write::SetRangeUpTo { key, offset, value, .. } => {
            format!("SETRANGE {} {offset} {}", word(key), word(value))
        }
        Write::IncrBy { key, delta } => format!("INCRBY {} {delta}", word(key)),
        Write::IncrByFloat { key, delta } => format!("INCRBYFLOAT {} {}", word(key), word(delta)),
        Write::Del { keys: all } => format!("DEL {}", keys(all)),
        Write::Expire { key, expiry: until, conditions } => {
            let all = [
                (expire_if::NX, " NX"),
                (expire_if::XX, " XX"),
                (expire_if::GT, " GT"),
                (expire_if::LT, " LT"),
            ];
            let given = all.iter().filter(|(bit, _)| conditions & bit != 0);
            let given: String = given.map(|(_, name)| *name).collect();
            match until {
                Expiry::After(ms) => format!("PEXPIRE {} {ms}{given}", word(key)),
                Expiry::At(ms) => format!("PEXPIREAT {} {ms}{given}", word(key)),
                Expiry::Never | Expiry::Keep => format!("PERSIST {}", word(key)),
            }
        }
        Write::Persist { key } => format!("PERSIST {}", word(key)),
        Write::Rename { from, to, only_if_absent } => {
            let name = if *only_if_absent { "RENAMENX" } else { "RENAME" };
            format!("{name} {} {}", word(from), word(to))
        }
        Write::Copy { from, to, replace } => {
            let replace = if *replace { " REPLACE" } else { "" };
            format!("COPY {} {}{replace}", word(from), word(to))
        }
        Write::Flush => "FLUSHALL".to_owned(),
        Write::Exec { fence, steps } => {
            let watched = if *fence == Fence::OPEN { "" } else { "WATCH ... " };
            let step = |step: &[u8]| match Step::decode(step) {
                Some(Step::Write(write)) => written(&write),
                Some(Step::Read(read)) => self::read(&read),
                Some(Step::Reply(_)) | None => "(precomputed reply)".to_owned(),
            };
            let mut all: Vec<String> = steps.iter().take(SHOWN_PARTS_MAX).map(step).collect();
            if steps.len() > SHOWN_PARTS_MAX {
                all.push(format!("...({} more)", steps.len() - SHOWN_PARTS_MAX));
            }
            format!("{watched}MULTI; {}; EXEC", all.join("; "))
        }
    }
}

/// Formats a read. A read is logged when a connection needs it ordered after its own writes.
fn read(read: &Read<'_>) -> String {
    match read {
        Read::Get { key } => format!("GET {}", word(key)),
        Read::MGet { keys: all } => format!("MGET {}", keys(all)),
        Read::StrLen { key } => format!("STRLEN {}", word(key)),
        Read::GetRange { key, start, end } => format!("GETRANGE {} {start} {end}", word(key)),
        Read::Exists { keys: all } => format!("EXISTS {}", keys(all)),
        Read::Ttl { key, .. } => format!("TTL {}", word(key)),
        Read::Type { key } => format!("TYPE {}", word(key)),
        _ => "a read".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle::sessions::{RequestId, SessionId};
    use coracle_base::{LogIndex, Term};
    use coracle_server::kv::op::{Encoder, Head};
    use coracle_server::resp::Protocol;

    use super::*;

    fn encoder() -> Encoder {
        let mut encoder = Encoder::default();
        encoder.set_head(Head { protocol: Protocol::Resp2, stale: false, now_ms: 77 });
        encoder
    }

    fn shown_as(payload: &[u8]) -> String {
        let kind = EntryKind::Normal;
        text(ShardId(3), &StoredEntry { index: LogIndex(1), term: Term(1), kind, payload })
    }

    #[test]
    fn commands_read_as_they_were_sent() {
        let set = |key: &[u8], value: &[u8]| {
            let (expiry, when) = (Expiry::After(5000), SetIf::Absent);
            let reply = SetReply::Status;
            encoder().write(&Write::Set { key, value, expiry, when, reply })
        };
        assert_eq!(shown_as(&set(b"key", b"value")), "SET key value NX PX 5000");
        let binary = shown_as(&set(b"a b", b"\xc3\x00\"\n"));
        assert_eq!(binary, r#"SET "a b" "\xc3\x00\"\n" NX PX 5000"#);
        let long = shown_as(&set(b"", &[b'x'; 1000]));
        assert_eq!(long, format!("SET \"\" {}...(936 more bytes) NX PX 5000", "x".repeat(64)));
        let many: Vec<Vec<u8>> = (0..10).map(|i| format!("k{i}").into_bytes()).collect();
        let del = encoder().del(many.iter().map(Vec::as_slice));
        assert_eq!(shown_as(&del), "DEL k0 k1 k2 k3 k4 k5 k6 k7 ...(2 more)");
    }

    #[test]
    fn what_a_session_asked_for_is_shown_with_its_id() {
        let payload = encoder().write(&Write::IncrBy { key: b"visits", delta: 1 });
        let (session, request, first) = (SessionId(83), RequestId(2), RequestId(1));
        let entry = SessionEntry::Request { session, request, first, payload }.encode();
        assert_eq!(shown_as(&entry), "ONCE 3-83 2 1 INCRBY visits 1");
        let (index, term, kind) = (LogIndex(1), Term(1), EntryKind::Normal);
        assert_eq!(time_ms(&StoredEntry { index, term, kind, payload: &entry }), Some(77));
    }

    #[test]
    fn payloads_of_other_machines_are_told_by_length_and_beginning() {
        assert_eq!(shown_as(b""), "0 bytes");
        assert_eq!(shown_as(b"five!"), "5 bytes: \"five!\"");
        assert_eq!(shown_as(b"\xe2\xff"), "2 bytes: \"\\xe2\\xff\"");
        assert!(shown_as(&[0; 100]).ends_with("...(36 more bytes)"));
    }
}
