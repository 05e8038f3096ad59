//! [`Witness`]: what the replicas of a run have applied. A run has one thread, and only committed entries
//! are applied, so all replicas must report each fact at the same place.

use std::cell::RefCell;
use std::collections::BTreeMap;

use coracle::{LogIndex, ReturnCause};

use super::office::{Counts, LetterId};

/// The name of the shard that is deleted and created again.
pub(super) const MORTAL: &str = "mortal";
/// Names that letters cannot reach.
pub(super) const NOBODY: &str = "nobody";
pub(super) const LOG: &str = "log";

pub(super) enum Fact {
    Ordered(u64),
    Sent { id: LetterId, to: String, is_refused: bool },
    Received { id: LetterId, is_in_order: bool },
    Returned { id: LetterId, cause: ReturnCause, has_error: bool },
}

/// The name of a shard, and an index in its log.
type Place = (String, LogIndex);

#[derive(Debug, Default)]
struct Life {
    /// With the target, and whether that refuses the letter.
    sent: Option<(Place, (String, bool))>,
    received: Option<(Place, ())>,
    returned: Option<(Place, ReturnCause)>,
}

#[derive(Default)]
pub(super) struct Witness {
    orders: BTreeMap<u64, Option<(Place, ())>>,
    letters: BTreeMap<LetterId, Life>,
    pub(super) wrong: Option<String>,
}

pub(super) fn with<T>(use_it: impl FnOnce(&mut Witness) -> T) -> T {
    thread_local!(static WITNESS: RefCell<Witness> = RefCell::default());
    WITNESS.with_borrow_mut(use_it)
}

/// Fills `slot`, and returns false if it had another value.
fn once<T: PartialEq + Clone>(slot: &mut Option<(Place, T)>, place: &Place, value: T) -> bool {
    let new = (place.clone(), value);
    *slot.get_or_insert_with(|| new.clone()) == new
}

impl Life {
    fn is_possible(&self) -> bool {
        let Some((_, (to, is_refused))) = &self.sent else { return false };
        let is_received = self.received.as_ref().map(|((name, _), ())| name == to && !is_refused);
        match (self.returned.as_ref().map(|it| it.1), is_received) {
            (_, Some(false)) => false,
            (None, _) => true,
            (Some(ReturnCause::Deleted), _) => to == MORTAL,
            // A shard that is being deleted cannot answer.
            (Some(ReturnCause::Refused), None) => *is_refused || to == MORTAL,
            (Some(ReturnCause::NoSuchShard), None) => [MORTAL, NOBODY].contains(&&**to),
            (Some(ReturnCause::WrongKind), None) => to == LOG,
            _ => false,
        }
    }
}

impl Witness {
    pub(super) fn record(&mut self, name: String, index: LogIndex, facts: Vec<Fact>) {
        let place = &(name, index);
        for fact in facts {
            let (id, flaw) = match fact {
                Fact::Ordered(request) => {
                    if !once(self.orders.entry(request).or_default(), place, ()) {
                        self.wrong
                            .get_or_insert(format!("request {request} is repeated at {place:?}"));
                    }
                    continue;
                }
                Fact::Sent { id, to, is_refused } => (
                    id,
                    (!once(&mut self.life(id).sent, place, (to, is_refused)))
                        .then_some("is sent twice"),
                ),
                Fact::Received { id, is_in_order } => {
                    let is_first = once(&mut self.life(id).received, place, ());
                    (id, (!(is_first && is_in_order)).then_some("is repeated or out of order"))
                }
                Fact::Returned { id, cause, has_error } => {
                    let is_first = once(&mut self.life(id).returned, place, cause);
                    let is_right = is_first && has_error == (cause == ReturnCause::Refused);
                    (id, (!is_right).then_some("returns twice, or with a wrong error"))
                }
            };
            let life = &self.letters[&id];
            if let Some(flaw) = flaw.or((!life.is_possible()).then_some("has an impossible fate")) {
                self.wrong.get_or_insert(format!("letter {id:?} {flaw} at {place:?}: {life:?}"));
            }
        }
    }

    fn life(&mut self, id: LetterId) -> &mut Life {
        self.letters.entry(id).or_default()
    }

    /// Returns the index at which `request` was applied.
    pub(super) fn index_of(&self, request: u64) -> Option<u64> {
        Some(self.orders.get(&request)?.as_ref()?.0.1.0)
    }

    /// Describes a letter that has neither arrived nor returned, unless its sender may have been deleted.
    pub(super) fn lost(&self) -> Option<String> {
        let is_lost = |life: &Life| {
            let is_kept = life.sent.as_ref().is_some_and(|((from, _), _)| from != MORTAL);
            is_kept && life.received.is_none() && life.returned.is_none()
        };
        let (id, life) = self.letters.iter().find(|(_, life)| is_lost(life))?;
        Some(format!("letter {id:?} is lost: {life:?}"))
    }

    /// Returns the counts that the shard with this name must have.
    pub(super) fn counts(&self, name: &str) -> Counts {
        let count = |place: fn(&Life) -> Option<&Place>| {
            self.letters.values().filter_map(place).filter(|it| it.0 == name).count() as u64
        };
        Counts {
            sent: count(|it| Some(&it.sent.as_ref()?.0)),
            received: count(|it| Some(&it.received.as_ref()?.0)),
            returned: count(|it| Some(&it.returned.as_ref()?.0)),
            timers: 0,
        }
    }

    /// Returns a name for the fate of each letter.
    pub(super) fn fates(&self) -> impl Iterator<Item = &'static str> {
        self.letters.values().map(|life| {
            match (life.returned.as_ref().map(|it| it.1), &life.received) {
                (None, Some(_)) => "messages.received",
                (None, None) => "messages.deleted_with_sender",
                (Some(ReturnCause::Refused), _) => "messages.refused",
                (Some(ReturnCause::NoSuchShard), _) => "messages.no_such_shard",
                (Some(ReturnCause::WrongKind), _) => "messages.wrong_kind",
                (Some(_), None) => "messages.target_deleted",
                (Some(_), Some(_)) => "messages.target_deleted_afterwards",
            }
        })
    }
}
