//! A leader's part in [machine versions](coracle_shard::machine::versions): it checks proposals, and appends markers.

use coracle_base::limits::ENTRY_COST_BYTES;
use coracle_base::{LogIndex, NodeId, Term};
use coracle_raft::{EntryKind, EntryRun, Role};
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::layers::{session, stack};
use coracle_shard::machine::versions::{Marker, Refusal, Rules, schema, scope};

use super::Replica;
use super::marks::Marks;
use super::outcomes::Leading;
use super::proposals::{Incoming, Spared, TOO_MUCH_UNCOMMITTED};
use super::round::Round;
use crate::call::batch::SealedBatch;
use crate::error::ProposeError;
use crate::intake::status::CoreCounters;
use crate::limits::MARKER_RESERVE_BYTES;

/// The markers that this replica has appended or waits for.
pub(super) struct Markers {
    /// `None` until it leads with a machine that needs markers.
    led: Option<Box<Led>>,
    /// The end of the log at the start. No caller waits for an earlier [`Marker::Verify`].
    replayed: LogIndex,
}

#[derive(Clone, Copy, Default)]
struct Led {
    /// Its last [`Marker::Checked`] or [`Marker::Text`], with the term.
    checked: Option<(Term, Marker)>,
    /// The digest of the step that this marker carried.
    checked_step: Digest,
    /// The rules for which it has last asked for that step.
    checked_rules: Option<Rules>,
    /// The last term in which it surveyed the members' versions.
    surveyed_term: Term,
    /// Its last marker that only sets the time, with the term.
    time: (Term, Option<Marker>),
    marks: Marks,
    leading: Leading,
}

impl Markers {
    pub(super) fn new(replayed: LogIndex) -> Self {
        Self { led: None, replayed }
    }

    /// Records that the entries up to `index` are applied again.
    pub(super) fn replay_to(&mut self, index: LogIndex) {
        self.replayed = index;
    }

    /// Starts to load a leader's part into the CPU's cache.
    #[inline]
    pub(super) fn prefetch(&self) {
        if let Some(led) = self.led.as_deref() {
            coracle_wal::prefetch::start_of(led);
        }
    }

    fn led(&self) -> Led {
        self.led.as_deref().copied().unwrap_or_default()
    }

    pub(super) fn last_time(&mut self) -> &mut (Term, Option<Marker>) {
        &mut self.led.get_or_insert_default().time
    }

    #[inline]
    pub(super) fn leading(&self) -> Option<Leading> {
        self.led.as_ref().map(|led| led.leading)
    }

    pub(super) fn set_leading(&mut self, leading: Leading) {
        self.led.get_or_insert_default().leading = leading;
    }

    pub(super) fn labelled_term(&self) -> Term {
        self.led.as_ref().map_or(Term(0), |led| led.marks.labelled)
    }

    pub(super) fn marks(&mut self) -> &mut Marks {
        &mut self.led.get_or_insert_default().marks
    }

    /// Returns true if `run` asks for a digest of the state.
    pub(super) fn wants_digest(&self, run: &EntryRun) -> bool {
        run.kind() == EntryKind::Noop
            && run.first() > self.replayed
            && run.as_entry().and_then(|it| Marker::decode(&it.payload)) == Some(Marker::Verify)
    }
}

impl Replica {
    /// Returns true if this replica leads, and its program has a version that is not in effect.
    #[inline]
    pub(crate) fn wants_switch(&self) -> bool {
        self.machine.is_ahead()
            && self.raft.role() == Role::Leader
            && self.out_of_service().is_none()
    }

    /// Returns the version in effect if it has changed since the last call.
    #[inline]
    pub(crate) fn take_new_version(&mut self) -> Option<u32> {
        let version = self.machine.version_in_effect();
        (std::mem::replace(&mut self.reported_version, version) != version).then_some(version)
    }

    /// Returns true if proposals must wait: for a new leader, a snapshot, the shard's name, or a switch that may
    /// be due. Each command is thus checked against the version that applies it, and a new shard runs
    /// its first command at the newest version.
    #[inline]
    pub(super) fn holds_proposals(&self) -> bool {
        let is_settled =
            || self.hook_term() == Some(self.markers.led().surveyed_term) && !self.is_switching();
        self.raft.holds_clients()
            || self.waits_for_snapshot()
            || self.lacks_label()
            || self.wants_switch() && !is_settled()
    }

    /// Returns true if the program has read all the data that this replica started with.
    pub(crate) fn has_replayed(&self) -> bool {
        self.has_state() && self.applied >= self.markers.replayed.min(self.raft.last_index())
    }

    /// Returns true if its kind is not replayed, but its log has commands.
    pub(crate) fn has_commands_in_log(&self) -> bool {
        self.machine.last_replayed() > self.raft.log().base_index()
    }

    /// Returns true if no [`Marker::Compared`] follows the commands that the replicas have run.
    pub(crate) fn awaits_comparison(&self) -> bool {
        self.machine.applier().in_effect.awaits_comparison
    }

    /// Tells the replicas that no more commands follow. In an idle shard, no request would do that.
    pub(crate) fn end_commands(&mut self) {
        if self.awaits_comparison() && !self.holds_proposals() {
            // After a failure, the comparison settles nothing, and is repeated.
            let _ = self.mark_checked();
        }
    }

    /// Counts the commands that the stored state covers as replayed, unless later ones are known. They are not
    /// run again here, but a new replica could still get them from the log.
    pub(crate) fn note_covered_commands(&self) {
        if let Some((covered, _)) = self.raft.snapshot()
            && self.machine.last_replayed() == LogIndex(0)
        {
            self.machine
                .presume_replayed(covered.min(self.machine.applier().in_effect.last_command()));
        }
    }

    /// Makes the follower on `node` need a snapshot, by a changeover at an entry that it lacks. Returns false if
    /// the shard cannot do without that follower.
    pub(crate) fn replace_state_of(&mut self, node: NodeId) -> bool {
        if !self.raft.can_spare(node) {
            return false;
        }
        // The entry is sent only at the end of the visit.
        let Ok(index) = self.append_noops(&bytes::Bytes::new(), 1) else { return false };
        self.machine.presume_replayed(index);
        self.raft.hold_back(node)
    }

    /// Returns true if this replica began in this process.
    pub(crate) fn is_new(&self) -> bool {
        self.markers.replayed == LogIndex(0)
    }

    /// Returns true once all nodes support [`Marker::Rules`].
    pub(crate) fn allows_rules(&self) -> bool {
        self.scratch.allows_rules.get()
    }

    /// Returns true if this leader has finished a survey of the members' versions in its term.
    pub(crate) fn has_surveyed(&self) -> bool {
        self.markers.led().surveyed_term == self.raft.term()
    }

    /// Stops holding proposals for a survey.
    pub(crate) fn end_survey(&mut self) {
        self.markers.led.get_or_insert_default().surveyed_term = self.raft.term();
    }

    /// Returns the room that the limit on uncommitted bytes leaves beyond the reserve for markers, or `None`
    /// if it does not leave the whole reserve.
    pub(super) fn spare_bytes(&self) -> Option<usize> {
        self.marker_room().checked_sub(MARKER_RESERVE_BYTES)
    }

    fn marker_room(&self) -> usize {
        let max = self.raft.config().uncommitted_bytes_max.max(MARKER_RESERVE_BYTES);
        max.saturating_sub(self.raft.status().uncommitted_bytes)
    }

    /// Appends a marker, and returns its index.
    pub(crate) fn append_marker(&mut self, marker: Marker) -> Result<LogIndex, ProposeError> {
        self.append_with_step(marker, &[])
    }

    pub(super) fn append_with_step(
        &mut self,
        marker: Marker,
        step: &[u8],
    ) -> Result<LogIndex, ProposeError> {
        self.append_noops(&marker.with_step(step), 1)
    }

    /// Appends `count` entries with an encoded marker, and returns the index of the first. Like proposals,
    /// they must fit within the limit on uncommitted bytes, unless all entries are committed.
    pub(super) fn append_noops(
        &mut self,
        payload: &bytes::Bytes,
        count: usize,
    ) -> Result<LogIndex, ProposeError> {
        if self.raft.role() != Role::Leader || self.raft.holds_clients() {
            return Err(self.not_leader());
        }
        let cost = count * (ENTRY_COST_BYTES + payload.len());
        if cost > self.marker_room() && self.raft.commit() < self.raft.last_index() {
            return Err(TOO_MUCH_UNCOMMITTED);
        }
        let index = self.raft.last_index().next();
        self.drop_replaced(index);
        self.raft.append_noops(payload, count, &mut self.ready);
        Ok(index)
    }

    /// Refuses the queued proposals that the machine cannot read or may not apply yet.
    pub(super) fn check_incoming(&mut self, counters: &mut CoreCounters) {
        scope::NEEDS_TIME.set(false);
        scope::NEEDS_ROWS.set(false);
        scope::DEADLINE_MS.set(None);
        if !schema::has_check(&self.machine.schema()) || self.raft.role() != Role::Leader {
            return;
        }
        if let Some(first) = self.incoming.iter().position(|it| self.refusal_of(it).is_some()) {
            self.split_rounds();
            for incoming in self.incoming.split_off(first) {
                let incoming = if self.incoming.is_empty() { incoming.alone() } else { incoming };
                if let Some(error) = self.refusal_of(&incoming) {
                    counters.refused += 1;
                    incoming.refuse(error, self.id, &self.scratch);
                } else {
                    self.incoming.push(incoming);
                }
            }
        }
        if let Err(error) = self.mark_checked() {
            self.refuse_incoming(&error, Spared::Nothing, counters);
        }
    }

    fn check_marker(&self) -> Marker {
        if schema::is_typed(&self.machine.schema()) { Marker::Text } else { Marker::Checked }
    }

    /// Returns true if this replica leads a fixed shard whose log does not describe the types of its
    /// program yet. Only a created shard can borrow that description from other nodes.
    #[inline]
    pub(super) fn lacks_description(&self) -> bool {
        self.id.is_fixed()
            && !self.machine.was_checked()
            && schema::is_typed(&self.machine.schema())
            && !self.machine.is_ahead()
            && self.hook_term().is_some()
            && self.markers.led().checked != Some((self.raft.term(), Marker::Text))
    }

    /// Records in the log that this leader checks its commands, with any step that must precede them.
    pub(super) fn mark_checked(&mut self) -> Result<(), ProposeError> {
        let (marker, led) = (self.check_marker(), self.markers.led());
        let checked = Some((self.raft.term(), marker));
        let rules = if self.allows_rules() { Rules::V05 } else { self.machine.rules() };
        if (led.checked, led.checked_rules) == (checked, Some(rules)) && !self.machine.is_ahead()
            || !schema::is_rechecked(&self.machine.schema())
        {
            return Ok(());
        }
        let step = schema::first_step(&self.machine.schema(), rules, self.machine.rules());
        let step = step.filter(|_| marker == Marker::Text);
        let digest = step.as_ref().map_or(led.checked_step, Digest::of);
        if (led.checked, led.checked_step) != (checked, digest) {
            self.append_with_step(marker, &step.unwrap_or_default())?;
            let led = self.markers.led.get_or_insert_default();
            (led.checked, led.checked_step) = (checked, digest);
        }
        self.markers.led.get_or_insert_default().checked_rules = Some(rules);
        Ok(())
    }

    fn refusal_of(&self, incoming: &Incoming) -> Option<ProposeError> {
        let check = |command: &_, position| {
            let refusal = self.machine.check(command).err()?;
            Some(ProposeError::refused(self.id, refusal, position))
        };
        // The schema sees one entry at a time, so it cannot know whether a round precedes it.
        if let Incoming::Batch { batch, .. } = incoming
            && let Some(sessions) = self.machine.layers().iter().find(|it| it.is_sessions())
            && let Some(at) = session::find_stray(&batch.commands)
        {
            let refusal = Refusal::Unreadable(stack::why_dropped(*sessions).to_owned());
            return Some(ProposeError::refused(self.id, refusal, Some(at)));
        }
        match incoming {
            Incoming::Proposal { payload, .. } => check(payload, None),
            Incoming::Batch { batch: SealedBatch { commands, .. }, .. }
            | Incoming::Round(Round { commands, .. })
                if self.machine.accepts_all(commands) =>
            {
                None
            }
            Incoming::Batch { batch, .. } => {
                let mut commands = batch.commands.iter_shared().enumerate();
                commands.find_map(|(at, it)| check(&it, Some(at)))
            }
            Incoming::Round(round) => round.commands.iter_shared().find_map(|it| check(&it, None)),
            Incoming::Read { .. } => None,
        }
    }
}
