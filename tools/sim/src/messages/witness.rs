//! [`Witness`]: what the committed commands of a run have done. A run has one thread.
//!
//! All replicas of a replayed kind must report each fact at the same place. What a leader reports ahead of the
//! commit counts only once that outcome is committed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use coracle::{LogIndex, ReturnCause};
use coracle_engine::core::CoreView;

use super::commits::{self, Commits};
use super::office::{Counts, LetterId};

/// The name of the shard that is deleted and created again.
pub(super) const MORTAL: &str = "mortal";
/// Names that letters cannot reach.
pub(super) const NOBODY: &str = "nobody";
pub(super) const LOG: &str = "log";

pub(super) enum Fact {
    Ordered(u64),
    Sent { id: LetterId, to: String, is_refused: bool, version: u32 },
    Received { id: LetterId, is_in_order: bool, versions: Versions },
    Returned { id: LetterId, cause: ReturnCause, has_error: bool },
}

/// The version on a letter's stamp, and the one that is in effect where it is received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Versions {
    pub(super) stamped: u32,
    pub(super) read: u32,
}

/// The name of a shard, and an index in its log.
type Place = (String, LogIndex);

#[derive(Debug, Default)]
struct Life {
    /// With the target, whether that refuses the letter, and the sender's version.
    sent: Option<(Place, (String, bool, u32))>,
    received: Option<(Place, Versions)>,
    returned: Option<(Place, ReturnCause)>,
}

#[derive(Default)]
pub(super) struct Witness {
    orders: BTreeMap<u64, Option<(Place, ())>>,
    letters: BTreeMap<LetterId, Life>,
    /// The effects of each run of a command ahead of the commit, until it is committed.
    runs: Vec<Option<(Place, Vec<Fact>)>>,
    commits: Commits,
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
    fn sent_at(&self) -> Option<&Place> {
        Some(&self.sent.as_ref()?.0)
    }

    fn received_at(&self) -> Option<&Place> {
        Some(&self.received.as_ref()?.0)
    }

    fn returned_at(&self) -> Option<&Place> {
        Some(&self.returned.as_ref()?.0)
    }

    fn is_possible(&self) -> bool {
        let Some((_, (to, is_refused, version))) = &self.sent else { return false };
        let is_received = self.received.as_ref().map(|((name, _), Versions { stamped, read })| {
            name == to && !is_refused && stamped == version && read >= version
        });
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
    /// Returns the tag that the outcome must contain.
    pub(super) fn record_once_committed(&mut self, place: Place, facts: Vec<Fact>) -> String {
        self.runs.push(Some((place, facts)));
        commits::tag(self.runs.len() - 1)
    }

    pub(super) fn after_turn(&mut self, core: &CoreView<'_>) {
        for replica in core.touched() {
            for run in self.commits.observe(replica) {
                match self.runs[run].take() {
                    Some((place, facts)) => self.record(&place, facts),
                    None => _ = self.wrong.get_or_insert(format!("run {run} is committed twice")),
                }
            }
        }
    }

    pub(super) fn record(&mut self, place: &Place, facts: Vec<Fact>) {
        for fact in facts {
            let (id, flaw) = match fact {
                Fact::Ordered(request) => {
                    if !once(self.orders.entry(request).or_default(), place, ()) {
                        self.wrong
                            .get_or_insert(format!("request {request} is repeated at {place:?}"));
                    }
                    continue;
                }
                Fact::Sent { id, to, is_refused, version } => (
                    id,
                    (!once(&mut self.life(id).sent, place, (to, is_refused, version)))
                        .then_some("is sent twice"),
                ),
                Fact::Received { id, is_in_order, versions } => {
                    let is_first = once(&mut self.life(id).received, place, versions);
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

    /// Describes a letter that has neither arrived nor returned, unless its sender may have been deleted
    /// by force.
    pub(super) fn lost(&self, forces_deletions: bool) -> Option<String> {
        let is_lost = |life: &Life| {
            let is_kept = life.sent_at().is_some_and(|it| it.0 != MORTAL || !forces_deletions);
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
            sent: count(Life::sent_at),
            received: count(Life::received_at),
            returned: count(Life::returned_at),
            timers: 0,
        }
    }

    /// Checks states that a backup would accept, given the counts of each shard and the size of its outbox.
    /// Returns the number of letters that are on their way between those shards.
    pub(super) fn check_cut(&self, cut: &BTreeMap<&str, (Counts, u64)>) -> Result<u64, String> {
        // A shard's counts tell which of its facts its state includes.
        let included = |place: fn(&Life) -> Option<&Place>, count: fn(&Counts) -> u64| {
            let mut ids = BTreeSet::<&LetterId>::new();
            for (name, (counts, _)) in cut {
                let places = self.letters.iter().filter_map(|(id, life)| Some((place(life)?, id)));
                let mut own = Vec::from_iter(places.filter(|(place, _)| place.0 == *name));
                own.sort_unstable();
                ids.extend(own.iter().take(count(counts) as usize).map(|it| it.1));
            }
            ids
        };
        let sent = included(Life::sent_at, |it| it.sent);
        let received = included(Life::received_at, |it| it.received);
        let returned = included(Life::returned_at, |it| it.returned);
        let mut on_their_way = BTreeMap::<&str, u64>::new();
        for (id, life) in &self.letters {
            let Some(((from, _), (to, ..))) = &life.sent else { continue };
            if !(cut.contains_key(&**from) && cut.contains_key(&**to)) {
                continue;
            }
            match (sent.contains(id), received.contains(id) || returned.contains(id)) {
                (false, true) => return Err(format!("a cut has letter {id:?} before it is sent")),
                (true, false) => *on_their_way.entry(from).or_default() += 1,
                _ => {}
            }
        }
        match on_their_way.iter().find(|(from, count)| **count > cut[*from].1) {
            Some((from, count)) => Err(format!("{from} lacks some of {count} letters in {cut:?}")),
            None => Ok(on_their_way.values().sum()),
        }
    }

    /// Returns a name for the fate of each letter.
    pub(super) fn fates(&self) -> impl Iterator<Item = &'static str> {
        self.letters.values().map(|life| {
            match (life.returned.as_ref().map(|it| it.1), &life.received) {
                (None, Some((_, it))) if it.stamped < it.read => "messages.received_after_switch",
                (None, Some((_, it))) if it.stamped > 1 => "messages.received_with_stamp",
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
