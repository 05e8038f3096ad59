//! [`Lookahead`]: runs the entries that a leader holds, ahead of the commit, and gives them their outcomes.
//!
//! A lookahead is a second applier. Its sessions and services are forks of the committed ones, so it admits
//! exactly the commands that the replicas will admit later. Where those get an outcome, it has the machine run
//! the command. Nothing else reads a lookahead, so no reply, query, event, message or snapshot can see an
//! outcome before it is committed.
//!
//! **A lookahead runs only the entry directly behind its last one, in its term.** For any other, it is dropped,
//! and the next one begins once all earlier entries are applied. That covers these cases:
//!
//! | case | the lookahead |
//! |---|---|
//! | a new leader | begins when the entries of earlier terms are applied |
//! | a deposed leader | is dropped. The committed state has seen nothing of it |
//! | an entry that was not held, such as a change of members | has missed it |
//! | an entry that it cannot follow, such as a step or a switch | ends behind it |
//! | events that may fill a feed which refuses writes | ends behind them |
//! | an [`Obstacle`] | ends in front of that entry, which the leader takes back |

use std::time::Duration;

use bytes::BytesMut;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_raft::{Entry, EntryKind, EntryRun, Runs};

use super::rewriter::Rewriter;
use super::upgrade::Steps;
use super::{Applier, Journal, MachineState};
use crate::feed::{StoredFeed, is_reserved};
use crate::limits::SESSION_RUN_ENTRIES_MAX;
use crate::machine::contract::Apply;
use crate::machine::digests::Digest;
use crate::machine::durable::MachineError;
use crate::machine::layers::session::{SessionReply, ShardSessions};
use crate::machine::outcome::{Obstacle, Request, Shortage, Work};
use crate::machine::run::{Pace, paced};
use crate::machine::versions::scope::{self, Scope};
use crate::machine::versions::{InEffect, Marker, Rules};
use crate::memory::Growth;
use crate::services::Services;
use crate::services::mail::is_mail;

/// The engine's part of the state after the entries that a leader has given their outcomes.
pub struct Lookahead {
    term: Term,
    /// The entry after its last one.
    next: LogIndex,
    in_effect: InEffect,
    sessions: Option<Box<ShardSessions>>,
    services: Box<Services>,
    /// The size of the events that it has recorded since all of those were applied, and the entry that ends them.
    events: (u64, LogIndex),
}

/// The feed of a shard, as a lookahead sees it.
#[derive(Clone, Copy)]
pub(super) struct FeedRoom {
    pub(super) takes_events: bool,
    /// The room in the committed feed, if that refuses writes at its limit.
    pub(super) bytes: Option<u64>,
    /// Whether it keeps more than it should, because the entry with its retention is behind the held ones.
    pub(super) lacks_retention: bool,
    /// At least the size of the events that are not applied yet.
    pub(super) coming_bytes: u64,
}

/// The conditions under which a leader runs entries.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The shard.
    pub shard: ShardId,
    /// The leader's time, if it has one.
    pub unix_ms: Option<u64>,
    /// The size of the largest entry.
    pub entry_bytes_max: usize,
    /// The size of the outcomes after which the other entries wait.
    pub bytes_max: usize,
    /// The room for the data that they add.
    pub room: Room,
    /// The time for a command, beyond which the leader cannot expect to keep its shard.
    pub time_max: Duration,
    /// The commands that have exceeded it. They fail without being run.
    pub too_slow: Vec<Unattended>,
}

/// Identifies a command that the engine repeats until it has an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unattended {
    /// That of the timer with this id.
    Timer(u64),
    /// The message with this sender, epoch and number.
    Message(ShardId, u64, u64),
    /// The return of the message with this digest.
    Returned(Digest),
}

/// The room that the nodes of a shard have.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// For commands, for messages and for urgent messages: the memory that is left, and the growth after
    /// which the other entries wait.
    pub memory: [(u64, u64); 3],
    /// The room on the disks.
    pub disk: DiskRoom,
    /// Whether a new request id counts as data.
    pub counts_ids: bool,
    /// While room is short, the id of the newest timer that may still add data.
    pub last_free_timer: Option<u64>,
}

impl Room {
    /// Room for any outcome.
    pub const ENOUGH: Self = Self {
        memory: [(u64::MAX, u64::MAX); 3],
        disk: DiskRoom::Enough,
        counts_ids: false,
        last_free_timer: None,
    };
}

/// The outcomes that the disks have room for, besides those that free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskRoom {
    /// All.
    #[default]
    Enough,
    /// Those of messages.
    ForMessages,
    /// None.
    None,
}

/// Why a leader has not run all the entries that it was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pause {
    /// Its time is up, or the outcomes have reached their size.
    Yielded,
    /// Earlier entries must be applied first.
    AwaitsApply,
    /// The effect of earlier outcomes on the nodes' memory must be known first.
    AwaitsMemory,
    /// The entry at this index cannot get its outcome.
    Obstructed(LogIndex, Obstacle),
    /// The disks are full, and the first entries are not worth their space.
    Futile(Futile),
}

/// Commands that have found no space, or that their sessions have not admitted because of a gap, and the markers
/// with the time for their request ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Futile {
    /// The last of them.
    pub last: LogIndex,
    /// The first that was not admitted. It may well free space when it is sent again.
    pub first_gap: Option<LogIndex>,
}

/// The result of [`Applier::run_ahead`].
#[derive(Debug, Default)]
pub struct Recorded {
    /// The first entries, with their outcomes.
    pub runs: Runs,
    /// Why the others are missing.
    pub pause: Option<Pause>,
    /// Whether the lookahead can run the next entry without waiting for these.
    pub goes_on: bool,
    /// The memory that the outcomes add.
    pub growth: Growth,
    /// The number of calls whose outcome is a refusal for lack of room, and the last reason.
    pub refused: Option<(u64, Shortage)>,
    /// Whether any entry has an outcome.
    pub has_outcomes: bool,
    /// Whether an outcome has needed parts.
    pub has_parts: bool,
    /// A command that has exceeded [`Terms::time_max`].
    pub too_slow: Option<Unattended>,
}

/// Whether a lookahead is still right after an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Followed {
    Yes,
    No,
}

impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Runs the first entries of `held`, as far as `terms` and `pace` allow. This applier has applied the
    /// entries up to `applied`, and does not change.
    pub fn run_ahead(
        &mut self,
        applied: LogIndex,
        held: &[EntryRun],
        terms: &Terms,
        pace: Pace<'_>,
    ) -> Result<Recorded, MachineError> {
        let Some(first) = held.first() else { return Ok(Recorded::default()) };
        let Some(mut lookahead) = self.lookahead_for(first, applied)? else {
            return Ok(Recorded { pause: Some(Pause::AwaitsApply), ..Recorded::default() });
        };
        let (event_bytes, last_event) = lookahead.events;
        let committed = self.services.as_ref().and_then(|services| services.feed());
        let feed = FeedRoom {
            takes_events: self.services.as_ref().is_none_or(|services| services.takes_events()),
            bytes: committed.and_then(StoredFeed::room),
            lacks_retention: committed.is_some_and(StoredFeed::awaits_first_tick),
            coming_bytes: if last_event > applied { event_bytes } else { 0 },
        };
        lookahead.services.borrow(self.services.as_deref_mut());
        let Lookahead { in_effect, sessions, services, .. } = *lookahead;
        let mut ahead = Applier {
            in_effect,
            sessions,
            client_timers: None,
            services: Some(services),
            lookahead: None,
            state: Rewriter::new(&mut self.state, &self.schema, terms, feed, pace),
            disk: (),
            schema: self.schema.clone(),
            steps: Steps::None,
            retention: None,
            offers_empty_feed: false,
            has_changed_services: false,
            is_restore_at_start: false,
            may_have_gauges: false,
        };
        let result =
            Scope::new(in_effect).run(|| scope::without_samples(|| ahead.follow(held, pace)));
        let Applier { in_effect, sessions, services, state, .. } = ahead;
        let coming_bytes = state.coming_event_bytes();
        let mut recorded = state.finish();
        let last = recorded.runs.last().map_or(first.first().prev(), EntryRun::last);
        let mut services = services.unwrap_or_default();
        services.give_back(self.services.as_deref_mut(), last);
        let is_futile = matches!(recorded.pause, Some(Pause::Futile(_)));
        recorded.goes_on = result? == Followed::Yes && !is_futile;
        if recorded.goes_on {
            let events =
                (coming_bytes, if coming_bytes > feed.coming_bytes { last } else { last_event });
            *lookahead = Lookahead {
                term: first.term(),
                next: last.next(),
                in_effect,
                sessions,
                services,
                events,
            };
            self.lookahead = Some(lookahead);
            self.state.serve_outcomes(Request::Advance { applied, recorded: last })?;
        } else {
            self.state.serve_outcomes(Request::End)?;
        }
        Ok(recorded)
    }

    /// Returns the lookahead that may run the entries of `first`, unless earlier ones must be applied for that.
    fn lookahead_for(
        &mut self,
        first: &EntryRun,
        applied: LogIndex,
    ) -> Result<Option<Box<Lookahead>>, MachineError> {
        let (term, next) = (first.term(), first.first());
        let is_current = |old: &mut Box<Lookahead>| (old.term, old.next) == (term, next);
        if let Some(current) = self.lookahead.take_if(is_current) {
            return Ok(Some(current));
        }
        self.end_lookahead()?;
        if applied.next() != next {
            return Ok(None);
        }
        self.state.serve_outcomes(Request::Begin)?;
        if scope::has_unreadable() {
            return Ok(None);
        }
        Ok(Some(Box::new(Lookahead {
            term,
            next,
            in_effect: self.in_effect,
            sessions: self.sessions.as_deref().map(ShardSessions::fork),
            services: Services::fork(self.services.as_deref()),
            events: (0, LogIndex(0)),
        })))
    }

    /// Frees the part of the lookahead that the committed state has too, now that it has `applied` this entry.
    pub fn advance_lookahead(&mut self, applied: LogIndex) -> Result<(), MachineError> {
        let Some(lookahead) = &mut self.lookahead else { return Ok(()) };
        let recorded = lookahead.next.prev();
        if applied > recorded {
            return self.end_lookahead();
        }
        lookahead.services.forget_until(applied);
        self.state.serve_outcomes(Request::Advance { applied, recorded })
    }

    /// Drops the lookahead, if there is one.
    pub fn end_lookahead(&mut self) -> Result<(), MachineError> {
        match self.lookahead.take() {
            Some(_) => self.state.serve_outcomes(Request::End),
            None => Ok(()),
        }
    }
}

impl<S: MachineState> Applier<Rewriter<'_, S>> {
    /// Applies entries of `held` to this lookahead, until the rewriter pauses.
    fn follow(&mut self, held: &[EntryRun], mut pace: Pace<'_>) -> Result<Followed, MachineError> {
        let mut scratch = BytesMut::new();
        for run in held {
            let marker = run.as_entry().filter(|entry| entry.kind == EntryKind::Noop);
            if marker.is_some_and(|entry| Marker::decode(&entry.payload) == Some(Marker::Part(0))) {
                self.state.reserve_part(run);
                continue;
            }
            self.state.begin_run(run);
            let followed = match (run.kind(), marker) {
                (EntryKind::Normal, _) => self.follow_commands(run, &mut pace, &mut scratch)?,
                (_, Some(entry)) => self.follow_marker(entry, &mut pace, &mut scratch)?,
                // Changes of members are not part of the state.
                (_, None) => {
                    self.state.pass_until(run.last().next());
                    Followed::Yes
                }
            };
            self.state.end_run();
            if followed == Followed::No || self.state.has_left_lookahead() {
                self.state.pause(Pause::AwaitsApply);
                return Ok(Followed::No);
            }
            if self.state.is_paused() {
                return Ok(Followed::Yes);
            }
        }
        self.state.pass_unused_parts();
        Ok(Followed::Yes)
    }

    fn follow_commands(
        &mut self,
        run: &EntryRun,
        pace: &mut Pace<'_>,
        scratch: &mut BytesMut,
    ) -> Result<Followed, MachineError> {
        let (shard, term) = (self.state.shard(), run.term());
        let mut rest = paced(shard, (term, run.first()), run.buffer(), run.payloads(), *pace);
        while rest.next_index() <= run.last() {
            let Some(head) = rest.peek_in_time() else {
                self.state.pause(Pause::Yielded);
                break;
            };
            if !self.state.may_run(head) {
                break;
            }
            let index = rest.next_index();
            let next = rest.peek().take(SESSION_RUN_ENTRIES_MAX);
            let commands = next.take_while(|entry| !is_reserved(entry)).count();
            if commands > 0 && !self.state.lacks_disk() {
                self.apply_run(&mut rest, commands, None, scratch)?;
            } else {
                rest.next();
                let entry = Apply { shard, index, term, payload: &rest.share(head) };
                if commands > 0 {
                    // Only the reply shows a gap.
                    self.apply(entry, true, scratch)?;
                    let reply = SessionReply::decode(&scratch.split().freeze());
                    if reply == Ok(SessionReply::WindowFull) {
                        self.state.note_gap(index);
                    }
                } else if is_mail(head) {
                    // Any other reserved entry changes the feed, which no command can read.
                    self.apply(entry, false, scratch)?;
                }
            }
            scratch.clear();
            self.state.pass_until(rest.next_index());
        }
        pace.follow(&rest.pace);
        Ok(Followed::Yes)
    }

    fn follow_marker(
        &mut self,
        Entry { term, index, payload, .. }: &Entry,
        pace: &mut Pace<'_>,
        scratch: &mut BytesMut,
    ) -> Result<Followed, MachineError> {
        let entry = Apply { shard: self.state.shard(), index: *index, term: *term, payload };
        let has_outcomes = self.in_effect.rules >= Rules::V05;
        let followed = match Marker::split(payload) {
            None | Some((Marker::Verify | Marker::Compared(_) | Marker::Feed, _)) => Followed::Yes,
            Some((Marker::Fire(_), _)) => {
                if !pace.admit() || self.state.must_yield() {
                    self.state.pause(Pause::Yielded);
                    return Ok(Followed::Yes);
                }
                let next_timer = self.services_mut().usage().next_timer;
                self.state.expect_timer(next_timer.map(|[_, id, _]| id));
                self.apply_marker(entry, scratch)?;
                Followed::Yes
            }
            Some((Marker::Rows(_), _)) => {
                self.state.note_time_marker();
                self.apply_marker(entry, scratch)?;
                Followed::Yes
            }
            Some((Marker::Sweep(_) | Marker::Label(_), _) | (Marker::Text, [])) => {
                self.apply_marker(entry, scratch)?;
                Followed::Yes
            }
            Some((Marker::Step, step)) if has_outcomes => {
                self.with_effects(|this| this.state.run(*index, Work::Step(step)))?;
                Followed::No
            }
            Some((Marker::SwitchAfter { version, tried, unix_ms }, step))
                if has_outcomes && tried == index.prev() && version > self.in_effect.version =>
            {
                self.prepare_switch(unix_ms);
                self.with_effects(|this| this.state.run(*index, Work::Switch(version, step)))?;
                Followed::No
            }
            Some(_) => Followed::No,
        };
        self.state.pass_until(index.next());
        Ok(followed)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::Cell;
    use std::rc::Rc;

    use bytes::Bytes;

    use super::*;
    use crate::apply::{EntryFormat, StandIn};
    use crate::machine::contract::StateMachine;

    fn terms() -> Terms {
        Terms {
            shard: ShardId(0),
            unix_ms: None,
            entry_bytes_max: 1024,
            bytes_max: 1024,
            room: Room::ENOUGH,
            time_max: Duration::MAX,
            too_slow: Vec::new(),
        }
    }

    /// Moves its clock on by a second for each command `slow`.
    struct Dawdler(Rc<Cell<Duration>>);

    impl StateMachine for Dawdler {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}

        fn serve_outcomes(&mut self, request: Request<'_>) {
            if let Request::Run(_, Work::Command(b"slow"), _) = request {
                self.0.update(|time| time + Duration::from_secs(1));
            }
        }
    }

    #[test]
    fn a_lookahead_yields_after_the_first_slow_command_even_behind_many_quick_ones() {
        let time = Rc::new(Cell::new(Duration::ZERO));
        let mut applier = Applier::new(Dawdler(time.clone()), (), EntryFormat::default());
        let commands = (0..32).map(|number| if number < 20 { "quick" } else { "slow" });
        let held = [EntryRun::new(Term(1), LogIndex(1), commands.collect())];
        let clock = || time.get();
        let pace = Pace::new(&clock, Duration::from_millis(1));
        let recorded = applier.run_ahead(LogIndex(0), &held, &terms(), pace).unwrap();
        assert_eq!(recorded.runs.last().map(EntryRun::last), Some(LogIndex(21)));
        assert_eq!((recorded.pause, recorded.goes_on), (Some(Pause::Yielded), true));
    }

    #[test]
    fn a_lookahead_that_has_missed_an_entry_waits_until_that_is_applied() {
        let (mut applier, terms) = (StandIn::applier(EntryFormat::default()), terms());
        let mut run_ahead = |applied, index| {
            let (term, kind) = (Term(1), EntryKind::Noop);
            let held = [Entry { term, index: LogIndex(index), kind, payload: Bytes::new() }.into()];
            applier.run_ahead(LogIndex(applied), &held, &terms, Pace::unlimited()).unwrap().pause
        };
        assert_eq!([run_ahead(0, 1), run_ahead(0, 2)], [None, None]);
        assert_eq!(run_ahead(0, 4), Some(Pause::AwaitsApply));
        assert_eq!(run_ahead(3, 4), None);
    }
}
