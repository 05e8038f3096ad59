//! A sequential model of one key in the key-value server.

use std::rc::Rc;

use bytes::Bytes;

use super::{Call, Deadline, Reply, Times};

/// The value of a key, if it has one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct State {
    pub(super) value: Option<Rc<[u8]>>,
    /// The earliest and latest possible expiry time.
    pub(super) deadline: Option<(u64, u64)>,
}

/// The effect of an operation on a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Same,
    Changed(State),
}

impl State {
    pub(super) const NONE: Self = Self { value: None, deadline: None };

    fn of(value: &[u8], deadline: Option<(u64, u64)>) -> Self {
        Self { value: Some(value.into()), deadline }
    }

    /// Applies one operation, given its reply if that is known. Returns `None` if the reply is
    /// impossible in this state.
    ///
    /// Expiry is a separate step ([`State::may_expire`]), which must precede an operation that
    /// finds the key missing.
    pub(super) fn after(&self, call: &Call, times: &Times, reply: Option<&Reply>) -> Option<Next> {
        if let Call::Set(value, deadline) = call {
            let right = reply.is_none_or(|reply| *reply == Reply::Ok);
            return right.then(|| Next::Changed(Self::of(value, window(*deadline, times))));
        }
        if self.has_expired(call, times) {
            return None;
        }
        if let (Call::ExpireTime, Some((low, high))) = (call, self.deadline) {
            let right = match reply {
                None => true,
                Some(Reply::Int(at)) => u64::try_from(*at).is_ok_and(|at| low <= at && at <= high),
                Some(_) => false,
            };
            return right.then_some(Next::Same);
        }
        let (own, next) = self.apply(call, times);
        reply.is_none_or(|reply| *reply == own).then_some(next)
    }

    /// Returns true if the value has certainly expired for an operation with these times.
    fn has_expired(&self, call: &Call, times: &Times) -> bool {
        let is_query = matches!(call, Call::Get | Call::ExpireTime);
        let at = if is_query { times.low.max(times.clock) } else { times.low };
        self.deadline.is_some_and(|(_, high)| high <= at)
    }

    /// Returns true if the value may have expired when the log time is at most `high`.
    pub(super) fn may_expire(&self, high: u64) -> bool {
        self.deadline.is_some_and(|(low, _)| low <= high)
    }

    pub(super) fn apply(&self, call: &Call, times: &Times) -> (Reply, Next) {
        let old = self.value.as_deref();
        match call {
            Call::Set(value, deadline) => {
                (Reply::Ok, Next::Changed(Self::of(value, window(*deadline, times))))
            }
            Call::SetNx(value) if old.is_none() => {
                (Reply::Ok, Next::Changed(Self::of(value, None)))
            }
            Call::CompareAndSet(expected, value) if old == Some(expected) => {
                (Reply::Ok, Next::Changed(Self::of(value, None)))
            }
            Call::SetNx(_) | Call::CompareAndSet(..) => (Reply::Nil, Next::Same),
            Call::Get => (found(old), Next::Same),
            Call::SetGet(value) => (found(old), Next::Changed(Self::of(value, None))),
            Call::Del if old.is_some() => (Reply::Int(1), Next::Changed(Self::NONE)),
            Call::Del => (Reply::Int(0), Next::Same),
            Call::Incr(by) => match number(old.unwrap_or(b"0")).and_then(|n| n.checked_add(*by)) {
                Some(sum) => {
                    let text = sum.to_string();
                    (Reply::Int(sum), Next::Changed(Self::of(text.as_bytes(), self.deadline)))
                }
                None => (Reply::Error, Next::Same),
            },
            Call::Append(part) => {
                let joined = [old.unwrap_or_default(), part].concat();
                let length = joined.len() as i64;
                (Reply::Int(length), Next::Changed(Self::of(&joined, self.deadline)))
            }
            Call::Expire(deadline) if old.is_some() => {
                let deadline = window(Some(*deadline), times);
                (Reply::Int(1), Next::Changed(Self { deadline, ..self.clone() }))
            }
            Call::Expire(_) => (Reply::Int(0), Next::Same),
            Call::Persist if self.deadline.is_some() => {
                (Reply::Int(1), Next::Changed(Self { deadline: None, ..self.clone() }))
            }
            Call::Persist => (Reply::Int(0), Next::Same),
            // The key has no deadline here, because `after` handles keys that have one.
            Call::ExpireTime if old.is_some() => (Reply::Int(-1), Next::Same),
            Call::ExpireTime => (Reply::Int(-2), Next::Same),
        }
    }

    /// Returns true if a read would give this reply. Faster than [`State::after`].
    pub(super) fn reads(&self, times: &Times, reply: &Reply) -> bool {
        match (&self.value, reply) {
            (Some(own), Reply::Value(value)) => {
                own[..] == value[..] && !self.has_expired(&Call::Get, times)
            }
            (None, Reply::Nil) => true,
            _ => false,
        }
    }
}

/// Returns the bounds on the deadline that an operation sets.
fn window(deadline: Option<Deadline>, times: &Times) -> Option<(u64, u64)> {
    deadline.map(|deadline| match deadline {
        Deadline::At(at) => (at, at),
        Deadline::After(ms) => (times.low.saturating_add(ms), times.high.saturating_add(ms)),
    })
}

/// Parses a value as an integer, accepting only the server's canonical form.
pub(super) fn number(value: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == value).then_some(number)
}

/// Returns the reply to a `GET` of `value`.
fn found(value: Option<&[u8]>) -> Reply {
    value.map_or(Reply::Nil, |value| Reply::Value(Bytes::copy_from_slice(value)))
}
