//! [`Applier`]: all that the engine replicates for a shard, and the only way into its machine.
//!
//! | file | contents |
//! |---|---|
//! | this one | what the engine's own entries do: markers, timers and changes to the feed |
//! | `commands.rs` | the loop: ask the sessions, call the state, record the reply |
//! | `mail.rs` | the entries and questions of messages between shards |
//! | `lookahead.rs` | a second applier, with which a leader runs entries ahead of the commit |
//! | `rewriter.rs` | the state behind that one, which puts outcomes in the place of commands |
//! | `state.rs` | the state behind an applier, with an adapter for each public trait |
//! | `requests.rs` | the calls that change nothing, and the leader's hook |
//! | `inspection.rs` | an operator's questions about timers and rows |
//! | `upgrade.rs` | steps and switches, and the rehearsal that precedes them |
//! | `snapshot.rs` | the snapshots of a state in memory |
//!
//! An applier in memory runs on its core (`host`), and one on disk is lent to a thread for each job
//! (`durable`). Both callers provide a [`Scope`] and contain panics. After a panic, an error or
//! [unreadable data](scope::has_unreadable), they use the state no more until it is replaced.

mod commands;
pub mod inspection;
pub mod lookahead;
mod mail;
mod requests;
mod rewriter;
mod snapshot;
mod state;
#[cfg(test)]
mod tests;
pub mod upgrade;

use bytes::BytesMut;
use coracle_base::{LogIndex, Term};

use self::lookahead::Lookahead;
pub(crate) use self::state::MachineState;
pub use self::state::{Journal, StandIn};
use self::upgrade::Steps;
use crate::feed::limits::MEMORY_FEED_BYTES;
use crate::feed::{Retention, StoredFeed, implicit_retention, is_reserved};
use crate::limits::SESSION_RUN_ENTRIES_MAX;
use crate::machine::contract::Apply;
use crate::machine::durable::MachineError;
use crate::machine::layers::Layer;
use crate::machine::layers::session::ShardSessions;
use crate::machine::layers::timers::ClientTimers;
use crate::machine::outcome;
use crate::machine::replies::RunReplies;
use crate::machine::run::ApplyRun;
use crate::machine::versions::scope::{self, Finding, Scope};
use crate::machine::versions::{InEffect, Marker, Rules, Schema, schema};
use crate::services::effects::Fate;
use crate::services::mail::is_mail;
use crate::services::{Services, effects};

/// The headers that precede the commands in a shard's entries. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct EntryFormat {
    /// The layer of the sessions, if the shard has any.
    pub sessions: Option<Layer>,
    /// The machine version that starts [`Layer::SessionsOverOldLog`].
    pub sessions_since: u32,
    /// The layer of the timers that clients set, if the shard has any.
    pub client_timers: Option<Layer>,
}

impl EntryFormat {
    /// Describes sessions that start with the version `since`, or with the first entry.
    pub fn sessions(since: Option<u32>) -> Self {
        let sessions = Some(since.map_or(Layer::Sessions, |_| Layer::SessionsOverOldLog));
        Self { sessions, sessions_since: since.unwrap_or(1), client_timers: None }
    }
}

/// Applies the entries of one shard to the state `S`. Each part costs a pointer until it is used.
pub struct Applier<S, J = ()> {
    /// The version and the rules under which entries are applied.
    pub in_effect: InEffect,
    /// The client sessions, if the shard has any.
    pub sessions: Option<Box<ShardSessions>>,
    /// The timers that clients set, if the shard has any.
    pub client_timers: Option<Box<ClientTimers>>,
    /// The clock, the timers and the feed.
    pub services: Option<Box<Services>>,
    /// On a leader that logs outcomes, the state after the entries that it has given one.
    pub lookahead: Option<Box<Lookahead>>,
    /// The state machine.
    pub state: S,
    /// For a state on disk, the records that store all this with its data.
    pub disk: J,
    /// The result of [`Applier::describe`].
    pub schema: Schema,
    /// Whether the machine has steps of an upgrade left.
    pub steps: Steps,
    /// The configured retention of a feed in memory, unless it is the default.
    pub retention: Option<Box<Retention>>,
    /// Whether clients can read and change the feed before it has an event.
    pub offers_empty_feed: bool,
    /// Whether the services may have changed since the caller has reset this.
    pub has_changed_services: bool,
    /// Whether a restore has had no chunk yet, except that of the version.
    pub is_restore_at_start: bool,
    /// False if the machine has reported no gauges for its current state.
    pub may_have_gauges: bool,
}

impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Creates the applier of an empty `state`, without calling it.
    pub fn new(state: S, disk: J, format: EntryFormat) -> Self {
        let sessions = |layer| Box::new(ShardSessions::new(layer, format.sessions_since));
        Self {
            in_effect: InEffect::INITIAL,
            sessions: format.sessions.map(sessions),
            client_timers: format.client_timers.map(|layer| Box::new(ClientTimers::new(layer))),
            services: None,
            lookahead: None,
            state,
            disk,
            schema: Schema::default(),
            steps: Steps::None,
            retention: None,
            offers_empty_feed: false,
            has_changed_services: false,
            is_restore_at_start: false,
            may_have_gauges: true,
        }
    }

    /// Returns the headers that precede the commands in this shard's entries.
    pub fn format(&self) -> EntryFormat {
        let sessions = self.sessions.as_deref();
        EntryFormat {
            sessions: sessions.map(|it| it.framing.layer),
            sessions_since: sessions.map_or(1, |it| it.since),
            client_timers: self.client_timers.as_ref().map(|it| it.framing.layer),
        }
    }

    /// Goes back to the first version, and to no sessions. The caller clears the rest.
    pub fn reset(&mut self) {
        let Applier { in_effect, sessions, client_timers, .. } = StandIn::applier(self.format());
        (self.in_effect, self.sessions, self.client_timers) = (in_effect, sessions, client_timers);
        (self.steps, self.lookahead) = (Steps::None, None);
    }

    /// Changes the version, also for the rest of the current [`Scope`].
    pub fn set_in_effect(&mut self, in_effect: InEffect) {
        self.in_effect = in_effect;
        Scope::update(in_effect);
    }

    #[inline]
    fn has_feed(&self) -> bool {
        self.services.as_ref().is_some_and(|services| services.has_feed())
    }

    #[inline]
    fn has_rows(&self) -> bool {
        self.services.as_ref().is_some_and(|services| services.rows().is_some())
    }

    /// Returns the feed for changing it, if the shard has one.
    pub fn feed_mut(&mut self) -> Option<&mut StoredFeed> {
        self.services.as_mut()?.feed_mut()
    }

    fn unused_services(retention: Option<&Retention>) -> Box<Services> {
        let default = implicit_retention(MEMORY_FEED_BYTES);
        Box::new(Services::in_memory(retention.copied().unwrap_or(default)))
    }

    /// Returns the services, in order to change them. Those on disk exist from the start.
    pub fn services_mut(&mut self) -> &mut Services {
        self.has_changed_services = true;
        self.services.get_or_insert_with(|| Self::unused_services(self.retention.as_deref()))
    }

    /// Applies one proposed entry. Unless it `is_answered`, `reply` is only scratch space.
    #[inline]
    pub fn apply(
        &mut self,
        entry: Apply<'_>,
        is_answered: bool,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        if self.has_rows() && is_mail(entry.payload) {
            return self.with_effects(|this| this.apply_mail(entry, None, is_answered, reply));
        } else if let Some((mail, outcome)) = outcome::split_mail(entry.payload)
            && self.may_have_outcomes()
        {
            let [mail, outcome] = &[mail, outcome].map(|part| entry.payload.slice_ref(part));
            let entry = Apply { payload: mail, ..entry };
            return self
                .with_effects(|this| this.apply_mail(entry, Some(outcome), is_answered, reply));
        } else if self.has_feed() && is_reserved(entry.payload) {
            return self.services_mut().change(entry.payload, reply);
        }
        if self.rechecks(entry.term) && !self.schema.recheck(entry.index, entry.payload) {
            return Ok(());
        }
        self.with_effects(|this| this.apply_command(entry, is_answered, reply))
    }

    /// Applies up to `count` proposed entries of `run`. It stops when the time of the run is up, the
    /// batch is full, or `replies` refuses a reply, which is then left in `scratch`. If it takes no
    /// entry, the next one needs [`Applier::apply`].
    #[inline]
    pub fn apply_run(
        &mut self,
        run: &mut ApplyRun<'_>,
        mut count: usize,
        replies: Option<&mut RunReplies>,
        scratch: &mut BytesMut,
    ) -> Result<(), MachineError> {
        // On disk, even the entry right after the first event can be a change to the feed.
        if J::IS_ON_DISK || self.has_feed() || self.has_rows() {
            let next = run.peek().take(count.min(SESSION_RUN_ENTRIES_MAX));
            count = next.take_while(|entry| !is_reserved(entry)).count();
        }
        if self.rechecks(run.term()) {
            count = count.min(SESSION_RUN_ENTRIES_MAX);
            let mut next = (run.next_index().0..).map(LogIndex).zip(run.peek().take(count));
            if !next.all(|(index, entry)| self.schema.recheck(index, &run.share(entry))) {
                return Ok(());
            }
        }
        self.with_effects(|this| {
            run.narrow(count, 0, |it| this.apply_commands(it, replies, scratch)).1
        })
    }

    /// Returns true if the log may have outcomes, whether or not this program would add any.
    fn may_have_outcomes(&self) -> bool {
        schema::is_typed(&self.schema) && self.in_effect.rules >= Rules::V05
    }

    /// Returns true if the commands of `term` must pass the schema's check again.
    #[inline]
    pub fn rechecks(&self, term: Term) -> bool {
        self.schema.is_rechecked_before_apply() && self.in_effect.checked_term == term
    }

    /// Applies a no-op, which may have a [`Marker`]. `scratch` must be empty.
    pub fn apply_marker(
        &mut self,
        entry: Apply<'_>,
        scratch: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let checked = InEffect { checked_term: entry.term, ..self.in_effect };
        let Some((marker, step)) = Marker::split(entry.payload) else { return Ok(()) };
        match marker {
            Marker::Checked => self.set_in_effect(checked),
            Marker::Text => {
                if self.has_rows() && self.may_have_outcomes() && checked != self.in_effect {
                    self.services_mut().drop_parts()?;
                }
                self.set_in_effect(InEffect { allows_text: true, ..checked });
                self.note_way_of_calls(entry.index);
                if !step.is_empty() {
                    self.apply_step(entry.index, step)?;
                    self.review();
                }
            }
            Marker::Step => {
                self.with_effects(|this| this.apply_step(entry.index, step))?;
                (self.schema, self.steps) = (self.describe(), Steps::Unknown);
            }
            Marker::Switch(version) => self.switch(entry, version, &[])?,
            Marker::SwitchAfter { version, tried, unix_ms } => {
                if tried == entry.index.prev() && version > self.in_effect.version {
                    self.prepare_switch(unix_ms);
                    self.switch(entry, version, step)?;
                }
            }
            Marker::Rules | Marker::Base(_) if self.in_effect.rules >= Rules::V05 => {}
            Marker::Base(base) => self.services_mut().count_from(base),
            Marker::Rules => {
                self.set_in_effect(InEffect { rules: Rules::V05, ..self.in_effect });
                if let Some(feed) = self.feed_mut() {
                    feed.limit_positions();
                }
                let had_clients = self.sessions.as_ref().is_some_and(|it| it.table.was_used());
                if had_clients {
                    scope::report(Finding::OutdatedLog);
                }
                let had_others = self.services.as_ref().is_some_and(|it| it.has_caused_commands());
                if schema::is_typed(&self.schema) && (had_clients || had_others) {
                    self.set_in_effect(self.in_effect.with_commands_until(entry.index));
                }
                self.note_way_of_calls(entry.index);
            }
            Marker::Verify => {} // the replica decides whether to ask for a digest
            Marker::Compared(index) => self.set_in_effect(self.in_effect.compared_at(index)),
            Marker::Time(now_ms) => self.services_mut().set_time(now_ms),
            Marker::Rows(now_ms) => self.start_rows(now_ms),
            Marker::Label(now_ms) => {
                self.services_mut().set_time(now_ms);
                self.services_mut().label(entry.shard, step)?;
            }
            Marker::Sweep(now_ms) => self.services_mut().sweep(now_ms)?,
            Marker::Fire(now_ms) => self.fire(entry, now_ms, step, scratch)?,
            Marker::Part(_) if step.is_empty() => {}
            Marker::Part(number) => self.services_mut().add_part(number, step)?,
            Marker::Expire(_) if !S::CAN_EXPIRE => {}
            Marker::Expire(now_ms) => {
                self.services_mut().advance_time(now_ms);
                self.with_effects(|this| this.state.expire())?;
            }
            Marker::Feed => {
                self.services_mut().sample(entry.index);
                self.services_mut().start_feed()?;
            }
            Marker::History(id, origin) => {
                if self.in_effect.rules >= Rules::V05 {
                    self.services_mut().skip_lost_numbers(id);
                }
                self.services_mut().begin_history(id, origin);
                if origin != entry.shard {
                    self.services_mut().become_copy();
                }
            }
            Marker::Name(id, shard) => self.services_mut().name_history(id, shard),
        }
        Ok(())
    }

    /// Records whether commands or outcomes follow the marker at `index`, for a program that starts from a snapshot.
    fn note_way_of_calls(&mut self, index: LogIndex) {
        if schema::is_typed(&self.schema) {
            self.set_in_effect(
                self.in_effect.before_calls(index, schema::logs_outcomes(&self.schema)),
            );
        }
    }

    /// Records that the log has had a command at `index`, although this program would log outcomes.
    #[cold]
    fn note_command(&mut self, index: LogIndex) {
        if self.in_effect.last_command() < index {
            self.set_in_effect(self.in_effect.with_commands_until(index));
        }
    }

    /// Applies the earliest timer if it is due: its `outcome`, unless that is empty, and else its command.
    fn fire(
        &mut self,
        entry: Apply<'_>,
        now_ms: u64,
        outcome: &[u8],
        scratch: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let Some((id, timer)) = self.services_mut().fire(now_ms) else { return Ok(()) };
        let outcome = entry.payload.slice_ref(outcome);
        let payload = if outcome.is_empty() { &timer.payload } else { &outcome };
        let fire = |this: &mut Self| this.apply_timer(Apply { payload, ..entry }, scratch);
        let fate = effects::fate_of(|| scope::as_timer(|| self.with_effects(fire)))?;
        scratch.clear();
        match fate {
            Fate::Final => Ok(()),
            Fate::Postponed => self.services_mut().postpone(id, &timer),
            Fate::Failed => self.services_mut().retry_later(id, &timer),
        }
    }

    /// Gives the migrations of a switch the formats and the time that its trial has had.
    fn prepare_switch(&mut self, unix_ms: Option<u64>) {
        self.set_in_effect(InEffect { allows_text: true, ..self.in_effect });
        if let Some(now_ms) = unix_ms {
            self.start_rows(now_ms);
        }
    }

    fn start_rows(&mut self, now_ms: u64) {
        self.services_mut().set_time(now_ms);
        self.services_mut().start_rows();
    }

    /// Runs `call` with the shard's time, timers and feed, and carries out its effects unless it fails.
    #[inline]
    fn with_effects(
        &mut self,
        call: impl FnOnce(&mut Self) -> Result<(), MachineError>,
    ) -> Result<(), MachineError> {
        let mut context = self.services.as_mut().map(|it| it.lend()).unwrap_or_default();
        context.is_limited &= !schema::is_typed(&self.schema);
        let collected = effects::collect(context, || call(self));
        if let Some(index) = scope::last_replay() {
            self.note_command(index);
        }
        match collected {
            (Ok(()), Some(lent)) if !scope::has_unreadable() => self.services_mut().take_back(lent),
            (result, _) => result,
        }
    }
}
