//! Recognizes the formats of layers in entries and snapshots.
//!
//! An application's payloads can look like those of a layer, so only clear evidence counts.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_shard::machine::layers::{Layer, session, timers};
use coracle_shard::wrappers::{long, register};

/// The indexes and payloads of some entries of a shard.
pub(super) type Sample = Vec<(LogIndex, Bytes)>;

/// Evidence that stored data does not match a layer stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mismatch {
    /// The data uses this layer, but the stack does not have it at that position.
    Uses(Layer),
    /// The stack has this layer, which accepts only its own format, but the data is in another.
    Lacks(Layer),
}

/// Returns the kind of layer whose snapshot starts with these bytes. The fourth byte is a version.
pub(super) fn layer_of_magic(bytes: &[u8]) -> Option<Layer> {
    match bytes.first_chunk::<4>().filter(|magic| magic[3].is_ascii_digit())? {
        [b'C', b'S', b'E', _] => Some(Layer::Sessions),
        [b'C', b'T', b'I', _] => Some(Layer::Timers),
        [b'C', b'L', b'E', _] => Some(Layer::LongEntries),
        [b'C', b'R', b'G', _] => Some(Layer::Register),
        _ => None,
    }
}

/// Compares `stack` with the layers that were `found` in a snapshot. A layer counts as missing only
/// if that list `is_complete`.
pub(super) fn in_snapshot(stack: &[Layer], found: &[Layer], is_complete: bool) -> Option<Mismatch> {
    let mut rest = stack.iter();
    let unread = found.iter().copied().find(|found| !rest.any(|layer| layer.kind() == *found));
    let missing = stack.iter().find(|it| is_complete && it.is_strict() && !found.contains(it));
    unread.map(Mismatch::Uses).or(missing.copied().map(Mismatch::Lacks))
}

/// Compares `stack` with the first entries of a log.
pub(super) fn in_log(stack: &[Layer], mut entries: Sample) -> Option<Mismatch> {
    for &layer in stack {
        let Peeled { inner, foreign, is_used } = peel(layer, &entries);
        // Logs from earlier versions may contain payloads that the layer drops as malformed, so a
        // few of them do not prove that the layer was absent.
        if layer.is_strict()
            && foreign.len() * 2 > entries.len()
            && !(is_used && foreign[0] != entries[0].0)
        {
            return Some(Mismatch::Lacks(layer));
        }
        entries = inner;
    }
    let mut kinds = [Layer::Sessions, Layer::Timers].into_iter();
    let used = kinds.find(|layer| peel(*layer, &entries).is_used);
    let has_timers = stack.iter().any(|layer| layer.kind() == Layer::Timers);
    let framed = (!has_timers && have_headers_of_timers(&entries)).then_some(Layer::Timers);
    used.or(framed).map(Mismatch::Uses)
}

/// Returns true if all `entries` are those of timers, even if no timer has fired.
///
/// No program says that it had timers, so a replica would give these headers to its machine. Refusing
/// the data by mistake does less harm. Cyrillic text also starts with these bytes, and is no evidence.
fn have_headers_of_timers(entries: &Sample) -> bool {
    let mut payloads = entries.iter().map(|(_, payload)| payload);
    payloads.clone().all(|payload| timers::Entry::decode(payload).is_ok())
        && payloads.any(|payload| str::from_utf8(payload).is_err())
}

/// Compares `stack` with the journal of a durable state machine, which has each entry without the
/// machine's own payload.
pub(super) fn in_journal(stack: &[Layer], headers: Sample) -> Option<Mismatch> {
    // A header that remains is one that no layer has removed.
    let rest = innermost(stack, headers.clone());
    let remains = |layer: &Layer| {
        let is_header = |it| matches!(meaning(*layer, it), Meaning::Payload(it) if it.is_empty());
        rest.iter().filter(|(_, payload)| is_header(payload)).count() * 2 > rest.len()
    };
    let unread = [Layer::Sessions, Layer::Timers].into_iter().find(remains);
    unread.map(Mismatch::Uses).or_else(|| in_log(stack, headers))
}

/// Returns the payloads that pass through `stack` to the state machine.
pub(super) fn innermost(stack: &[Layer], entries: Sample) -> Sample {
    stack.iter().fold(entries, |entries, layer| peel(*layer, &entries).inner)
}

/// The result of passing entries through a layer.
#[derive(Default)]
struct Peeled {
    /// The payloads that the layer passes to the inner state machine.
    inner: Vec<(LogIndex, Bytes)>,
    /// The entries that are not in the layer's format.
    foreign: Vec<LogIndex>,
    /// Whether the entries show that the layer was in use: one refers to a session or timer by the
    /// index of the entry that created it, which does not happen by chance.
    is_used: bool,
}

/// A layer's interpretation of an entry.
enum Meaning {
    Payload(Bytes),
    Creates,
    Refers(u64, Option<Bytes>),
    Other,
    Foreign,
}

fn peel(layer: Layer, entries: &[(LogIndex, Bytes)]) -> Peeled {
    let (mut peeled, mut created) = (Peeled::default(), BTreeSet::new());
    for (index, payload) in entries {
        let inner = match meaning(layer, payload) {
            Meaning::Payload(inner) => Some(inner),
            Meaning::Creates => {
                created.insert(index.0);
                None
            }
            Meaning::Refers(id, inner) => {
                peeled.is_used |= created.contains(&id);
                inner
            }
            Meaning::Other => None,
            Meaning::Foreign => {
                peeled.foreign.push(*index);
                (!layer.is_strict()).then(|| payload.clone())
            }
        };
        peeled.inner.extend(inner.map(|inner| (*index, inner)));
    }
    peeled
}

fn meaning(layer: Layer, payload: &Bytes) -> Meaning {
    use session::Entry as S;
    use timers::Entry as T;
    match layer.kind() {
        Layer::Sessions => match S::decode_owned(payload).map(|(entry, _)| entry) {
            Ok(S::Plain(inner)) => Meaning::Payload(inner),
            Ok(S::Open) => Meaning::Creates,
            Ok(S::Request { session, payload, .. } | S::RequestInTurn { session, payload, .. }) => {
                Meaning::Refers(session.0, Some(payload))
            }
            Ok(_) => Meaning::Other,
            Err(_) if session::settles_outcome(payload) => Meaning::Other,
            Err(_) => {
                match (session::OrderedEntry::decode(payload), session::RoundHeader::split(payload))
                {
                    (Ok(entry), _) => {
                        Meaning::Refers(entry.session().0, Some(entry.payload().clone()))
                    }
                    (_, Some((Some(round), member))) => {
                        Meaning::Refers(round.session.0, Some(payload.slice_ref(&member[1..])))
                    }
                    (_, Some(_)) => Meaning::Payload(payload.slice(1..)),
                    (Err(_), None) => Meaning::Foreign,
                }
            }
        },
        Layer::Timers => match T::decode(payload) {
            Ok(T::Plain(inner)) => Meaning::Payload(inner),
            Ok(T::Set { .. }) => Meaning::Creates,
            Ok(T::Fire { timer, .. } | T::Cancel { timer }) => Meaning::Refers(timer.0, None),
            Ok(T::Configure(_)) => Meaning::Other,
            Err(_) => Meaning::Foreign,
        },
        Layer::LongEntries if long::place_of(payload).is_some() => Meaning::Other,
        Layer::Register if register::Content::of_entry(payload).is_some() => Meaning::Other,
        _ => Meaning::Foreign,
    }
}

#[cfg(test)]
mod tests {
    use coracle_shard::machine::layers::Layer::{
        Sessions, SessionsOverOldLog, Timers, TimersOverOldLog,
    };

    use super::Mismatch::{Lacks, Uses};
    use super::*;

    const OPEN: &[u8] = b"\xe1";
    /// A request in the session opened by entry 1.
    const REQUEST: &[u8] = b"\xe2\x01\x01\x00x";

    fn check(stack: &[Layer], payloads: &[&'static [u8]]) -> Option<Mismatch> {
        let entries = (1..).map(LogIndex).zip(payloads.iter().copied().map(Bytes::from_static));
        in_log(stack, entries.collect())
    }

    #[test]
    fn a_plain_log_needs_the_over_old_log_forms() {
        let plain: &[&[u8]] = &[b"\xe0 by chance", b"a", b"b"];
        assert_eq!(check(&[Sessions], plain), Some(Lacks(Sessions)));
        assert_eq!(check(&[SessionsOverOldLog, TimersOverOldLog], plain), None);
        assert_eq!(check(&[], plain), None);
        assert_eq!(check(&[Sessions], &[]), None);
        assert_eq!(
            check(&[], &["один".as_bytes(), "три".as_bytes()]),
            None,
            "these decode as timers"
        );
    }

    #[test]
    fn a_log_with_sessions_needs_them_and_may_have_dropped_payloads() {
        assert_eq!(check(&[], &[OPEN, REQUEST]), Some(Uses(Sessions)));
        assert_eq!(check(&[], &[OPEN, b"\xe9\x01\x01\0\0\0\0\0\0\0x"]), Some(Uses(Sessions)));
        assert_eq!(check(&[Sessions], &[OPEN, REQUEST, b"a", b"b", b"c"]), None);
        assert_eq!(check(&[Sessions, Timers], &[OPEN, REQUEST]), Some(Lacks(Timers)));
    }

    #[test]
    fn headers_show_timers_that_were_never_set() {
        assert_eq!(check(&[], &[b"\xd0a", b"\xd0b"]), Some(Uses(Timers)));
        assert_eq!(check(&[Sessions], &[b"\xe0\xd0a"]), Some(Uses(Timers)));
        assert_eq!(check(&[Timers], &[b"\xd0\xd0a"]), None);
        assert_eq!(check(&[], &[b"\xd0a", b"b"]), None);
    }

    #[test]
    fn order_matters() {
        let nested: &[&[u8]] = &[b"\xe0\xd1\x05x", b"\xe0\xd3\x01\x06"];
        assert_eq!(check(&[Sessions, Timers], nested), None);
        assert_eq!(check(&[Sessions], nested), Some(Uses(Timers)));
        assert_eq!(check(&[TimersOverOldLog, Sessions], nested), Some(Uses(Timers)));
        assert_eq!(in_snapshot(&[Sessions, TimersOverOldLog], &[Sessions, Timers], true), None);
        assert_eq!(
            in_snapshot(&[Timers, Sessions], &[Sessions, Timers], false),
            Some(Uses(Timers))
        );
        assert_eq!(in_snapshot(&[], &[Sessions], false), Some(Uses(Sessions)));
    }
}
