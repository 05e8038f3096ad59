//! Describes the layers of a shard, and decides which changes to them are safe. A *stack* is a slice
//! of layers, outermost first.

use bytes::Bytes;

use crate::machine::layer::may_be_dropped;
use crate::machine::layers::session::SessionReply;
use crate::machine::layers::timers::TimerReply;
use crate::machine::layers::{Layer, session, timers};

const _: () = assert!(
    may_be_dropped(&[session::MALFORMED_BYTE]) && may_be_dropped(&[timers::MALFORMED_BYTE])
);

/// Describes a stack from the inside out, in the terms of kinds.
pub fn describe(stack: &[Layer]) -> String {
    let place = [Layer::Log, Layer::Durable].into_iter().find(|it| stack.contains(it));
    let mut text = place.map_or("a machine in memory", term).to_owned();
    for &layer in stack.iter().rev().filter(|it| !matches!(it, Layer::Durable | Layer::Log)) {
        text += if layer.is_sessions() { ", with " } else { ", wrapped in " };
        text += term(layer);
    }
    text + if stack.iter().any(|it| it.is_sessions()) { "" } else { ", without sessions" }
}

/// Returns what messages call `layer`.
pub fn term(layer: Layer) -> &'static str {
    match layer {
        Layer::Sessions => "sessions",
        Layer::SessionsOverOldLog => "sessions added later",
        Layer::Timers => "`Timers`",
        Layer::TimersOverOldLog => "`Timers::over_old_log`",
        Layer::LongEntries => "`LongEntries`",
        Layer::Register => "`Register`",
        Layer::Durable => "a machine on disk",
        Layer::Log => "a log",
    }
}

/// Returns `true` if a machine with the layers `new` can read everything written with `old` and get
/// the same result. This holds if `new` only adds layers that pass payloads in other formats
/// through unchanged.
pub fn can_replace(old: &[Layer], new: &[Layer]) -> bool {
    let is_optional =
        |layer: &Layer| !layer.is_strict() && !matches!(layer, Layer::Durable | Layer::Log);
    let mut old = old.iter().peekable();
    new.iter().all(|layer| old.next_if_eq(&layer).is_some() || is_optional(layer))
        && old.next().is_none()
}

/// Returns the layer that dropped `payload` as malformed, if `reply` indicates that one did.
#[inline]
pub fn dropped_by(stack: &[Layer], payload: &[u8], reply: &[u8]) -> Option<Layer> {
    // The reply to a dropped payload consists of one status byte for each layer that the payload
    // reached.
    if reply.len() > stack.len() || !may_be_dropped(reply) {
        return None;
    }
    find_dropping_layer(stack, payload, &Bytes::copy_from_slice(reply))
}

fn find_dropping_layer(stack: &[Layer], payload: &[u8], whole: &Bytes) -> Option<Layer> {
    let mut reply = whole.clone();
    for &layer in stack {
        // A pass-through layer adds a status byte only if the payload is in its format. That can be
        // checked only while no outer layer has unwrapped the payload.
        let is_outermost = reply.len() == whole.len();
        let frames = |is_own: bool| layer.is_strict() || (is_outermost && is_own);
        match layer.kind() {
            Layer::Sessions if frames(session::Entry::has_prefix(payload)) => {
                match SessionReply::decode(&reply).ok()? {
                    SessionReply::Malformed => return Some(layer),
                    SessionReply::Applied(inner) | SessionReply::Duplicate(inner) => reply = inner,
                    _ => return None,
                }
            }
            Layer::Timers if frames(timers::Entry::has_prefix(payload)) => {
                match TimerReply::decode(&reply).ok()? {
                    TimerReply::Malformed => return Some(layer),
                    TimerReply::Applied(inner) => reply = inner,
                    _ => return None,
                }
            }
            _ => {}
        }
    }
    None
}

/// Returns a message for the client that explains why `layer` dropped its proposal.
pub fn why_dropped(layer: Layer) -> &'static str {
    match layer {
        Layer::Sessions => {
            "the shard has sessions, and the payload is not a session entry, so it was not applied; use \
             `Shard::write`, `Shard::producer` or `sessions::Entry::Plain` (in Python, connect with \
             `sessions=True`)"
        }
        Layer::Timers => {
            "the shard has timers, and the payload is not a timer entry, so it was not applied; use \
             `Shard::write` without a request id, or put the byte 0xD0 before it"
        }
        _ => {
            "the payload was not applied, because its first byte is reserved for sessions (0xE0 to 0xEF) or \
             timers (0xD0 to 0xDF) in this shard"
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::Layer::{SessionsOverOldLog, TimersOverOldLog};
    use super::*;
    use crate::machine::contract::{Apply, StateMachine};
    use crate::machine::layers::testing::apply;
    use crate::wrappers::long::LongEntries;
    use crate::wrappers::observe::observe;
    use crate::wrappers::register::Register;
    use crate::wrappers::{Sessions, Timers};

    /// Replies with the payload minus its first byte.
    struct Tail;

    impl StateMachine for Tail {
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
            reply.extend_from_slice(&entry.payload[1..]);
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }

    #[test]
    fn the_stack_has_the_layers_that_the_factory_keeps_outermost_first() {
        let (_machine, stack) = observe(|| {
            drop(Timers::new(Tail));
            Register::new(LongEntries::new(Sessions::new(Timers::over_old_log(Tail))))
        });
        assert_eq!(stack, [Layer::Register, Layer::LongEntries, Layer::Sessions, TimersOverOldLog]);
        assert_eq!(observe(|| Tail).1, []);
    }

    #[test]
    fn only_layers_that_pass_entries_on_can_be_added() {
        let (sessions, timers) = (Layer::Sessions, Layer::Timers);
        let cases: [(&[Layer], &[Layer], bool); 9] = [
            (&[sessions, timers], &[sessions, timers], true),
            (&[], &[Layer::Register, SessionsOverOldLog], true),
            (&[sessions], &[sessions, TimersOverOldLog], true),
            (&[], &[sessions], false),
            (&[sessions], &[], false),
            (&[sessions], &[SessionsOverOldLog], false),
            (&[SessionsOverOldLog], &[sessions], false),
            (&[sessions, timers], &[timers, sessions], false),
            (
                &[SessionsOverOldLog, TimersOverOldLog],
                &[TimersOverOldLog, SessionsOverOldLog],
                false,
            ),
        ];
        for (old, new, expected) in cases {
            assert_eq!(can_replace(old, new), expected, "{old:?} to {new:?}");
        }
    }

    fn dropped<M: StateMachine>(make: fn() -> M, payload: &'static [u8]) -> Option<Layer> {
        let (mut machine, stack) = observe(make);
        dropped_by(&stack, payload, &apply(&mut machine, 1, &Bytes::from_static(payload)))
    }

    #[test]
    fn a_dropped_payload_is_told_from_a_reply_that_looks_the_same() {
        let both = || Sessions::new(Timers::new(Tail));
        assert_eq!(dropped(both, b"plain"), Some(Layer::Sessions));
        assert_eq!(dropped(both, b"\xe0plain"), Some(Layer::Timers));
        assert_eq!(dropped(both, b"\xe0\xd0x\xd8"), None);
        let lenient = || Register::new(Sessions::over_old_log(Tail));
        assert_eq!(dropped(lenient, b"\xefx"), Some(SessionsOverOldLog));
        assert_eq!(dropped(lenient, b"x\xe9"), None);
        assert_eq!(dropped(lenient, b"\xe0x\xe9"), None);
        assert_eq!(dropped(|| Tail, b"x\xe9"), None);
    }
}
