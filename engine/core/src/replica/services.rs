//! A replica's part in the [services](coracle_shard::services) of its machine: it appends their markers, and
//! admits readers and proposals to a shard with a feed.

use std::mem::replace;
use std::time::Duration;

use bytes::Bytes;
use coracle_raft::Role;
use coracle_shard::feed::{Read, is_reserved};
use coracle_shard::machine::identified::Identified;
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::layers::session::{Entry, OrderedEntry, settles_outcome};
use coracle_shard::machine::versions::scope::{NEEDS_ROWS, NEEDS_TIME, PAUSES_FEED};
use coracle_shard::machine::versions::{Marker, schema};
use coracle_shard::services::mail::is_mail;
use coracle_shard::services::{MailUsage, Usage, mail};

use super::Replica;
use super::proposals::Incoming;
use super::round::Round;
use crate::call::batch::SealedBatch;
use crate::durable::FeedSource;
use crate::error::{ProposeError, QueryError};
use crate::intake::courier::Errand;
use crate::intake::metrics::KindMetrics;

impl Replica {
    /// Returns the cluster's time. It may enter the log only if the replica [has it](Self::has_time).
    pub(crate) fn unix_ms(&self) -> u64 {
        self.scratch.unix_ms()
    }

    /// Returns false while this node cannot tell whether its clock is right.
    #[inline]
    pub(super) fn has_time(&self) -> bool {
        self.scratch.cluster_clock.get().is_none_or(|clock| clock.has_time())
    }

    /// Returns true if markers may precede the queued proposals.
    #[inline]
    pub(super) fn may_need_markers(&self) -> bool {
        self.has_services()
            || self.durable.is_some()
            || schema::uses_time(&self.machine.schema())
            || schema::has_check(&self.machine.schema())
    }

    #[inline]
    fn has_services(&self) -> bool {
        self.machine.offers_feed()
            || schema::is_typed(&self.machine.schema())
            || self.machine.layers().first().is_some_and(|it| it.is_sessions())
    }

    /// Appends the markers that must precede the queued proposals, right after their check. Returns
    /// false if that is not possible yet.
    #[inline]
    pub(super) fn prepare_services(&mut self) -> bool {
        // The marker also ends the run, so no replica applies a change together with the first event.
        let (mut changes_events, mut needs_rows) = (false, NEEDS_ROWS.get());
        let has_services = self.has_services();
        for entry in self.incoming.iter().take_while(|_| has_services).flat_map(leading_entries) {
            match OrderedEntry::payload_of(entry) {
                Some(command) => needs_rows |= Identified::is_in(command),
                None if is_mail(entry) => needs_rows |= schema::is_typed(&self.machine.schema()),
                None => changes_events |= is_reserved(entry),
            }
        }
        changes_events = changes_events
            && self.machine.offers_feed()
            && !self.machine.layers().contains(&Layer::Log);
        if (needs_rows || NEEDS_TIME.get()) && !self.append_new_time() {
            return false;
        }
        // An outcome has the time itself, if its command has used that.
        let has_time = self.logs_outcomes() || self.append_time();
        has_time && (!changes_events || self.append_marker(Marker::Feed).is_ok())
    }

    /// Appends the time if the machine uses it and it has changed. Returns false if that fails.
    #[inline]
    pub(super) fn append_time(&mut self) -> bool {
        !schema::uses_time(&self.machine.schema()) || self.append_new_time()
    }

    fn append_new_time(&mut self) -> bool {
        if !self.has_time() {
            return false;
        }
        let marker = Marker::Rows(self.unix_ms());
        let now = (self.raft.term(), Some(marker));
        let is_current = *self.markers.last_time() == now || self.append_marker(marker).is_ok();
        if is_current {
            *self.markers.last_time() = now;
        }
        is_current
    }

    /// Returns the size of the state as its machine reports it, in memory or on disk.
    pub(crate) fn own_bytes(&self) -> u64 {
        match self.worker().map(|worker| worker.status().disk) {
            Some(disk) => disk.bytes + disk.part_bytes,
            None => self.memory_bytes().unwrap_or(0),
        }
    }

    /// Returns true if this replica leads, and refuses commands until its feed is trimmed.
    pub(crate) fn refuses_for_feed(&self) -> bool {
        self.raft.role() == Role::Leader && self.has_state() && self.is_feed_full()
    }

    /// Returns the stored position that keeps this leader's feed above its size limit.
    pub(crate) fn holding_reader(&self) -> Option<String> {
        if self.raft.role() != Role::Leader || !self.has_state() {
            return None;
        }
        match self.worker() {
            Some(worker) => worker.holding_reader.borrow().clone(),
            None => self.machine.services()?.feed()?.holding_reader().map(str::to_owned),
        }
    }

    /// Returns how long ago this leader should have fired its next timer, whatever holds that up.
    pub(crate) fn timer_delay(&self) -> Duration {
        let is_leading = self.raft.role() == Role::Leader && self.has_state();
        match self.usage().next_timer.filter(|_| is_leading) {
            Some([at_ms, ..]) => Duration::from_millis(self.unix_ms().saturating_sub(at_ms)),
            None => Duration::ZERO,
        }
    }

    /// Passes a limit that a command has met on to health. A follower may be replaying old entries.
    #[inline]
    pub(crate) fn note_limit(&self) {
        if let Some(reason) = self.machine.take_limit()
            && self.raft.role() == Role::Leader
            && let Some(calls) = self.scratch.calls.get()
        {
            calls.refusals.borrow_mut().note_limit(self.id, reason, calls.turn_began.get());
        }
    }

    pub(crate) fn usage(&self) -> Usage {
        match self.worker() {
            Some(worker) => worker.status().usage,
            None => self.machine.services().map(|it| it.usage()).unwrap_or_default(),
        }
    }

    /// Adds this replica, which has `own_bytes`, to the metrics of its kind.
    pub(crate) fn add_metrics(&self, own_bytes: u64, sum: &mut KindMetrics) {
        sum.replicas += 1;
        *(if self.durable.is_some() { &mut sum.disk_bytes } else { &mut sum.memory_bytes }) +=
            own_bytes;
        if self.raft.role() != Role::Leader || !self.has_state() {
            return;
        }
        let (usage, gauges) = match &self.durable {
            Some(it) => (self.usage(), it.worker.gauges.borrow().clone()),
            None => (self.usage(), self.machine.gauges()),
        };
        sum.timers += usage.timers;
        sum.request_ids += usage.mail.ids;
        sum.messages += u64::from(usage.mail.messages);
        sum.held_messages += u64::from(usage.mail.held);
        sum.feed_bytes += usage.feed_bytes;
        sum.feed_dropped_bytes += usage.dropped_bytes;
        sum.feeds_full += u64::from(usage.room == Some(0));
        sum.reader_lag = sum.reader_lag.max(usage.reader_lag);
        gauges.iter().for_each(|(name, value)| sum.gauges.add(name, value));
    }
}

/// Returns the entries of `incoming` up to the first call or command of a session. An entry for the engine
/// never follows one, and a client does not mix calls with and without request ids.
fn leading_entries(incoming: &Incoming) -> impl Iterator<Item = &[u8]> {
    let (one, many) = match incoming {
        Incoming::Proposal { payload, .. } => (Some(&payload[..]), None),
        Incoming::Batch { batch: SealedBatch { commands, .. }, .. }
        | Incoming::Round(Round { commands, .. }) => (None, Some(commands.iter())),
        Incoming::Read { .. } => (None, None),
    };
    let mut is_over = false;
    let is_leading =
        move |it: &&[u8]| !replace(&mut is_over, OrderedEntry::payload_of(it).is_some());
    one.into_iter().chain(many.into_iter().flatten().take_while(is_leading))
}

/// Names and messages.
impl Replica {
    #[inline]
    pub(crate) fn mail_usage(&self) -> MailUsage {
        match &self.durable {
            Some(durable) => durable.worker.status().usage.mail,
            None => self.machine.services().map(|it| it.mail_usage()).unwrap_or_default(),
        }
    }

    /// Returns true if its shard has sent or received a message, or if the log that it has yet to replay
    /// could show that.
    pub(crate) fn may_have_used_mail(&self) -> bool {
        let MailUsage { turns, has_senders, .. } = self.mail_usage();
        let is_in_doubt = schema::is_typed(&self.machine.schema())
            && self.halted().is_none()
            && !self.raft.is_freed()
            && !self.has_replayed();
        turns > 0 || has_senders || is_in_doubt
    }

    /// Returns the part of its [memory](Self::memory_bytes) that messages take.
    pub(crate) fn outbox_bytes(&self) -> u64 {
        self.machine.services().filter(|_| self.durable.is_none()).map_or(0, |it| it.outbox_bytes())
    }

    /// Returns true if this replica leads, and its machine needs a name that is not in the log yet.
    #[inline]
    pub(crate) fn lacks_label(&self) -> bool {
        self.raft.role() == Role::Leader
            && self.may_use_name()
            && self.mail_usage().named != Some(self.id)
            && self.markers.labelled_term() != self.raft.term()
    }

    /// Appends the shard's `name`, if it lacks that.
    pub(crate) fn label(&mut self, name: &str) {
        let marker = Marker::Label(self.unix_ms());
        if self.lacks_label()
            && self.has_time()
            && self.append_with_step(marker, name.as_bytes()).is_ok()
        {
            self.markers.marks().labelled = self.raft.term();
        }
    }

    /// Returns what this replica needs from the couriers of its core.
    #[inline]
    pub(crate) fn errand(&self) -> Option<Errand> {
        if !schema::is_typed(&self.machine.schema()) {
            return None;
        }
        let (MailUsage { turns, has_senders, .. }, lacks_name) =
            (self.mail_usage(), self.lacks_label() && self.has_time());
        let is_needed = (turns > 0 || has_senders || lacks_name) && self.out_of_service().is_none();
        let term = self.hook_term().filter(|_| is_needed)?;
        Some(Errand { term, turns, has_senders, lacks_name, blocked_ms: self.blocked_ms() })
    }
}

/// Admitting readers and proposals to a shard that keeps a [feed](coracle_shard::feed).
impl Replica {
    /// Returns the feed for a read.
    pub(crate) fn feed(&self) -> Result<FeedSource, QueryError> {
        match (self.machine.stopped(), &self.durable) {
            _ if !self.machine.offers_feed() => {
                Err(QueryError::rejected(self.id, "it keeps no log"))
            }
            (Some(reason), _) => {
                Err(QueryError::Stopped { shard: self.id, reason: reason.to_owned() })
            }
            (None, Some(durable)) => Ok(FeedSource::OnDisk(durable.worker.clone())),
            (None, None) => Ok(FeedSource::InMemory(self.machine.clone())),
        }
    }

    /// Returns the error that sends a reader to another replica, if one would serve it better. A
    /// replica without a leader serves what it has, but may never get more.
    pub(crate) fn redirect_reader(&self, read: &Read) -> Option<QueryError> {
        let is_misplaced = match self.raft.leader() {
            Some(leader) => read.prefers_leader && leader != self.raft.config().id,
            None => !self.feed().ok()?.feed().has(read.from) && !read.wait.is_zero(),
        };
        let is_empty = self.raft.is_damaged() || self.raft.is_freed();
        (is_misplaced || self.restoring || is_empty).then(|| self.redirect())
    }

    /// Makes the waiting readers ask again.
    pub(crate) fn interrupt_readers(&self) {
        self.machine.interrupt_readers();
    }

    /// Returns true if `incoming` only changes the feed, for example to trim it, or settles messages.
    pub(super) fn is_housekeeping(&self, incoming: &Incoming) -> bool {
        let Incoming::Proposal { payload, .. } = incoming else { return false };
        match is_mail(payload) && schema::is_typed(&self.machine.schema()) {
            true => !mail::Entry::is_delivery(payload),
            false => is_reserved(payload) && self.machine.offers_feed(),
        }
    }

    /// Returns true if the feed may have no room for some of the next `bytes` bytes.
    pub(super) fn feed_may_refuse(&self, bytes: usize) -> bool {
        self.feed_room().is_some_and(|(room, coming)| {
            coming + bytes as u64 >= room || self.has_uncounted_entries()
        })
    }

    pub(super) fn is_feed_full(&self) -> bool {
        self.feed_room().is_some_and(|(room, _)| room == 0)
    }

    /// Returns the room in a feed that refuses proposals at its limit, and the size of the
    /// proposals that it has yet to see.
    #[inline]
    fn feed_room(&self) -> Option<(u64, u64)> {
        let (room, backlog) = match &self.durable {
            Some(durable) => (durable.worker.status().usage.room?, durable.backlog_bytes()),
            None => (self.machine.services()?.feed()?.room()?, 0),
        };
        Some((room, (backlog + self.incoming_bytes) as u64))
    }

    /// Returns the error for a proposal that the feed has no room for. While that depends on
    /// entries that are not applied yet, the proposer is asked to try again.
    #[inline]
    pub(super) fn feed_refusal(&self, incoming: &Incoming) -> Option<ProposeError> {
        let (room, coming) = self.feed_room().filter(|_| !self.is_housekeeping(incoming))?;
        if let Incoming::Proposal { payload, .. } = incoming
            && self.machine.layers().first().is_some_and(|layer| layer.is_sessions())
            && settles_outcome(payload)
        {
            return None;
        }
        if self.has_uncounted_entries() || (room > 0 && coming >= room) {
            return Some(ProposeError::Overloaded("the log of this shard may be about to fill up"));
        }
        let is_exempt = || matches!(incoming, Incoming::Proposal { payload, .. } if self.helps_to_pause_feed(payload));
        (room == 0 && !is_exempt()).then_some(ProposeError::LogFull)
    }

    /// Returns true for a command that ends a machine's events, and for the opening of the session that
    /// a new client needs to send it.
    #[cold]
    fn helps_to_pause_feed(&self, payload: &Bytes) -> bool {
        let layers = self.machine.layers();
        let opens =
            layers.first().is_some_and(|it| it.is_sessions()) && *payload == Entry::Open.encode();
        PAUSES_FEED.set(false);
        !layers.contains(&Layer::Log)
            && (opens || self.machine.check(payload).is_ok() && PAUSES_FEED.get())
    }
}
