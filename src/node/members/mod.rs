//! The membership thread, which tracks the node's cluster identity and member table.
//!
//! The thread owns a [`MembershipService`], which makes the decisions. It also writes the
//! membership files and resolves host names, since cores must not block on either. It receives
//! reports from other nodes and requests from operators as [`MembershipEvent`]s, stores each
//! change, and then sends the change to all cores.
//!
//! | case | handling |
//! |---|---|
//! | this node's configured addresses or data directory differ from its record in the member table | announce the record with a higher version |
//! | this node was removed | announce nothing; the node may be added again |
//! | the member table cannot be written | reject operator requests; apply reports from other nodes anyway and store them later |
//! | the identity cannot be written | continue without it, and adopt it when it is next received |
//! | the version floor cannot be written | cores keep the stored floor; store it later |
//! | a name cannot be resolved | at startup, fail if the name is in the configuration; later, use the last address |
//! | a core's mailbox is full | retry shortly |

mod file;
mod flags;
mod founding;
mod merge;
mod moves;
mod names;
pub(crate) mod stored;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use coracle_base::{CoreId, NodeId};
use coracle_engine::AdminError;
use coracle_engine::core::{
    Mailbox, MemberUpdate, MemberView, MembershipEvent, MembershipEvents, MembershipQueue,
};
use coracle_engine::transport::members::{
    Knowledge, MemberRecord, MemberTable, MemberTableError, MembershipService, Waiting,
};
use coracle_engine::transport::wire::VERSION;
use coracle_io::runtime::host_port;
use coracle_io::wait::thread_waker;
use merge::Merged;
pub(super) use merge::check;
pub(crate) use names::resolve_ip;
use names::{Names, resolve};

use crate::limits::{
    FOUND_LOOK_INTERVAL, FOUND_REPORT_AFTER, MEMBERS_RESOLVE_INTERVAL, MEMBERS_RETRY_INTERVAL,
    MEMBERS_TELL_INTERVAL,
};
use crate::node::StartError;
use crate::node::config::Config;
use crate::node::data_dir::sealed::Identity;
use crate::node::data_dir::{
    DataDir, DataDirError, FORMAT_MIN, io_error, random_u128, start_record,
};

/// The membership service and its I/O state, before the thread starts.
pub(crate) struct MembershipHandle {
    dir: PathBuf,
    owner: Identity,
    service: MembershipService,
    /// The state that is on disk, or that [`Self::raise_old_format`] will write.
    stored: Knowledge,
    /// See [`flags::replaced_versions`].
    replaced: Vec<(u64, u64)>,
    names: Names,
    events: MembershipEvents,
    mailboxes: Vec<Mailbox>,
    /// The latest update for the cores.
    update: Arc<MemberUpdate>,
    /// Mailboxes of the cores that have not yet received `update`.
    untold: Vec<Mailbox>,
    /// Cores whose replicas have all participated in the cluster.
    formed: BTreeSet<CoreId>,
    /// Whether the last write of the files failed and the failure was logged.
    failing: bool,
    /// Earliest time for the next retry or name resolution.
    next_at: Instant,
    /// The start time, which is the origin of the service's clock.
    began: Instant,
    /// The last logged reason that the node has no cluster yet.
    reported: Option<Waiting>,
    /// Dropped as soon as the node belongs to a cluster, which wakes the startup code that waits on
    /// the receiver.
    found: Option<mpsc::Sender<()>>,
}

/// A running membership thread. Dropping it stops the thread.
pub(crate) struct MembershipThread {
    queue: MembershipQueue,
    thread: Option<JoinHandle<()>>,
}

impl Drop for MembershipThread {
    fn drop(&mut self) {
        while !self.queue.post(MembershipEvent::Stop) {
            thread::sleep(MEMBERS_TELL_INTERVAL); // the queue is full and being drained
        }
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            coracle_wal::log_error!("the membership thread panicked");
        }
    }
}

impl MembershipHandle {
    /// Loads the stored cluster state, merges the configuration into it, and stores the result.
    /// `admin` is this node's admin address, if any. Blocks, so call it before any core runs.
    ///
    /// # Errors
    /// Fails if a file or host name is unusable, or if the configured voters differ from those of
    /// the first start.
    pub(crate) fn open(
        config: &Config,
        data_dir: &DataDir,
        admin: Option<String>,
        mailboxes: Vec<Mailbox>,
    ) -> Result<(Self, MembershipQueue), StartError> {
        let dir = data_dir.path().to_owned();
        let owner = data_dir.identity().clone();
        let Merged { mut service, found, whole, is_drawn, replaced } =
            merge::merge(config, (&dir, &owner), data_dir.incarnation(), admin)?;
        // If this node's address has changed, record that on disk before the member table
        // overwrites the old address.
        if moves::is_marked(&dir) {
            service.resume_move();
        } else if service.is_move_unconfirmed() {
            moves::mark(&dir)?;
        }
        let (queue, events) = MembershipQueue::new();
        // One handshake can make the peers lock out this node's previous release, which the node
        // needs if another core then refuses the start.
        let known = service.knowledge();
        let can_go_back = known.member_table().floor().committed() < VERSION;
        queue.defer_handshakes(known.identity.is_some() && can_go_back);
        let mut handle = Self {
            dir,
            owner,
            stored: service.knowledge().clone(),
            replaced,
            service,
            names: Names::default(),
            events,
            mailboxes,
            update: Arc::default(),
            untold: Vec::new(),
            formed: BTreeSet::new(),
            failing: false,
            next_at: Instant::now(),
            began: Instant::now(),
            reported: None,
            found: None,
        };
        // The files of an old directory stay as they are while the start can still be refused.
        if !handle.has_old_format() {
            handle.store_at_start(config, found, whole, is_drawn)?;
        }
        handle.add_start(data_dir.incarnation())?;
        handle.update = Arc::new(handle.current());
        Ok((handle, queue))
    }

    fn has_old_format(&self) -> bool {
        self.owner.format < FORMAT_MIN
    }

    /// Stores the state that was merged from the configuration and the files that were `found`.
    fn store_at_start(
        &mut self,
        config: &Config,
        found: Option<Knowledge>,
        whole: bool,
        is_drawn: bool,
    ) -> Result<(), DataDirError> {
        let before = found.as_ref().filter(|_| whole);
        if let Err(error) = file::write((&self.dir, &self.owner), before, &self.stored) {
            // The disk may be full. Continue with the stored state and write the changes later.
            let Some(found) = found.filter(|found| {
                !is_drawn && found.identity.is_some() && found.identity == self.stored.identity
            }) else {
                return Err(error);
            };
            coracle_wal::log_warn!("changes to the member table are not stored yet: {error}");
            self.stored = found;
        } else {
            flags::remember(config, &self.dir, self.replaced.clone());
        }
        Ok(())
    }

    /// Raises an old directory to [`FORMAT_MIN`]. Call it after all cores have accepted their data,
    /// and before any of them runs: they write entries that releases before 0.4 would misread.
    ///
    /// # Errors
    /// Fails if the files cannot be written. The node must not run then.
    pub(crate) fn raise_old_format(&mut self, config: &Config) -> Result<(), DataDirError> {
        if !self.has_old_format() {
            return Ok(());
        }
        file::write((&self.dir, &self.owner), None, &self.stored)?;
        flags::remember(config, &self.dir, self.replaced.clone());
        tracing::info!(
            "raised the data directory from format {} to {FORMAT_MIN}; releases before Coracle 0.4 \
             can no longer open it",
            self.owner.format
        );
        self.owner.format = FORMAT_MIN;
        Ok(())
    }

    /// Stores this start, so that peers can tell the directory from an old copy.
    fn add_start(&mut self, incarnation: u128) -> Result<(), DataDirError> {
        let starts = start_record::add_start(start_record::Directory {
            path: &self.dir,
            format: self.owner.format,
            incarnation,
            cluster: self.stored.identity,
            has_moved: self.service.is_move_unconfirmed(),
        });
        let starts = starts.map_err(io_error(&self.dir, "generate random numbers"))?;
        self.stored.member_table_mut().set_starts(starts.clone());
        self.service.set_starts(starts);
        Ok(())
    }

    /// Returns the voters of every shard before its first entry.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.stored.voters.clone()
    }

    /// Returns the initial membership state for the cores.
    pub(crate) fn update(&self) -> &MemberUpdate {
        &self.update
    }

    /// Returns the resolved join address, if any.
    pub(crate) fn join(&self) -> Option<String> {
        let (host, port) = self.stored.join.as_deref().and_then(host_port)?;
        match resolve(&host) {
            Ok(address) if address == host => Some(format!("{address}:{port}")),
            Ok(address) => Some(format!("{host}/{address}:{port}")),
            Err(error) => {
                coracle_wal::log_warn!("--join: {error}; contacting the known members instead");
                None
            }
        }
    }

    /// Returns the number of known nodes on this host, including the node at the join address if
    /// that is on this host and no other member is known yet.
    pub(crate) fn members_here(&self) -> usize {
        let members = &self.update.members;
        let own = members.iter().find(|member| member.id == self.service.own().id);
        let host = own.map(|own| own.peer_host.as_str());
        let here = members.iter().filter(|member| Some(member.peer_host.as_str()) == host).count();
        let joined = self.stored.join.as_ref().and_then(|join| join.rsplit_once(':'));
        here + usize::from(members.len() == 1 && joined.map(|(host, _)| host) == host)
    }

    /// If this node is about to create a cluster on its own, returns a receiver that disconnects
    /// once it has.
    pub(crate) fn founds_alone(&mut self) -> Option<mpsc::Receiver<()>> {
        let waits = self.stored.identity.is_none()
            && self.service.waits_for(Duration::ZERO) == Some(Waiting::ForCallers);
        let (found, told) = mpsc::channel();
        self.found = waits.then_some(found);
        waits.then_some(told)
    }

    /// Starts the thread. Call it as the last step of a start, because a failed start must not
    /// advance an upgrade.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn start(mut self, queue: MembershipQueue) -> std::io::Result<MembershipThread> {
        self.decide(|_, _| {});
        let name = format!("coracle-{}-table", self.service.own().id);
        let thread = thread::Builder::new().name(name).spawn(move || self.run())?;
        queue.defer_handshakes(false);
        Ok(MembershipThread { queue, thread: Some(thread) })
    }

    fn run(mut self) {
        let waker = thread_waker();
        let cx = Context::from_waker(&waker);
        self.began = Instant::now(); // others can reach this node from now on
        loop {
            let event = self.events.poll_next(&cx);
            while let Some(report) = self.events.next_report() {
                let was_unconfirmed = self.service.is_move_unconfirmed();
                self.decide(|service, _| service.report(report));
                if was_unconfirmed && !self.service.is_move_unconfirmed() {
                    moves::unmark(&self.dir);
                }
            }
            match event {
                Poll::Ready(MembershipEvent::Stop) => return,
                Poll::Ready(MembershipEvent::Heard { from, protocol, list }) => {
                    let now = self.began.elapsed();
                    self.decide(|service, _| service.hear(now, (from, protocol), list));
                }
                Poll::Ready(MembershipEvent::Formed(core)) => {
                    self.formed.insert(core);
                    if self.formed.len() == self.mailboxes.len() {
                        self.decide(|service, _| service.note_formed());
                    }
                }
                Poll::Ready(MembershipEvent::Add { record, answer }) => {
                    drop(answer.send(self.add(record)));
                }
                Poll::Ready(MembershipEvent::Remove { id, answer }) => {
                    drop(answer.send(self.remove(id)));
                    // Check whether the upgrade can advance: the removed member may have been the
                    // last one on an older version.
                    self.decide(|_, _| {});
                }
                Poll::Ready(MembershipEvent::AskWaiting(answer)) => {
                    let waiting = match self.stored.identity {
                        None => self.service.waits_for(self.began.elapsed()),
                        Some(_) => None,
                    };
                    drop(answer.send(waiting));
                }
                Poll::Pending => {
                    self.look_after();
                    match self.pause() {
                        Some(pause) => thread::park_timeout(pause),
                        None => thread::park(),
                    }
                }
            }
        }
    }

    /// Returns how long the thread may sleep unless an event arrives.
    fn pause(&self) -> Option<Duration> {
        let wait = self.next_at.saturating_duration_since(Instant::now());
        if !self.untold.is_empty() {
            Some(MEMBERS_TELL_INTERVAL)
        } else if self.stored.identity.is_none() {
            Some(FOUND_LOOK_INTERVAL)
        } else if self.is_unsaved() || self.service.is_misknown() {
            Some(wait.min(MEMBERS_RETRY_INTERVAL))
        } else {
            self.names.any().then_some(wait)
        }
    }

    fn is_unsaved(&self) -> bool {
        self.stored != *self.service.knowledge()
    }

    /// Runs periodic work: retries, name resolution, and the check whether to create a cluster.
    fn look_after(&mut self) {
        self.tell_untold();
        if self.stored.identity.is_none() {
            let now = self.began.elapsed();
            self.decide(|service, random| service.look(now, || random));
            self.report(now);
        }
        let now = Instant::now();
        if now < self.next_at {
            return;
        }
        let misknown = self.service.is_misknown();
        self.next_at = now
            + if misknown || self.is_unsaved() {
                MEMBERS_RETRY_INTERVAL
            } else {
                MEMBERS_RESOLVE_INTERVAL
            };
        if misknown && let Some(error) = self.service.announce() {
            // Announcements are rate-limited. Otherwise two processes with the same ID would
            // override each other in a tight loop.
            coracle_wal::log_warn!(
                "this node's addresses were not sent to the other nodes: {error:?}"
            );
        }
        self.save();
        self.tell();
    }

    /// Calls `decide` with the service and 128 random bits, then stores any changes and sends them
    /// to the cores.
    fn decide(&mut self, decide: impl FnOnce(&mut MembershipService, u128)) {
        let random = match random_u128() {
            Ok(random) => random,
            Err(error) => {
                return coracle_wal::log_warn!("cannot generate a random identity: {error}");
            }
        };
        let before = self.service.knowledge().clone();
        decide(&mut self.service, random);
        self.service.advance_upgrade();
        let now = self.service.knowledge();
        if *now == before {
            return;
        }
        let is_saved = self.save();
        if !is_saved && self.stored.identity != self.service.knowledge().identity {
            // Roll back. The node must not act under a cluster identity that is not on disk,
            // because a restart would lose the identity and the work done under it.
            return self.service.restore(before);
        }
        self.note_changes(&before);
        self.tell();
        if !is_saved || self.service.is_misknown() {
            self.next_at = self.next_at.min(Instant::now() + MEMBERS_RETRY_INTERVAL);
        }
    }

    /// Logs why the node has no cluster yet, once per reason. A brief wait is not logged.
    fn report(&mut self, now: Duration) {
        let waiting = self.service.waits_for(now);
        let soon = now < FOUND_REPORT_AFTER && waiting != Some(Waiting::ForOrder);
        if soon || self.reported == waiting {
            return;
        }
        let id = self.service.own().id;
        match &waiting {
            Some(Waiting::ForOrder) => coracle_wal::log_error!(
                "node {id} has no data and knows no other node, so it cannot determine whether a \
                 cluster already exists. It serves no requests until another node contacts it. To \
                 create a new cluster, start it once with --new-cluster (`new_cluster`); to join \
                 one, use --join HOST:PORT"
            ),
            Some(Waiting::ForOthers(missing)) => {
                let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
                coracle_wal::log_warn!(
                    "node {id} has no data. It founds a new cluster when all nodes that it knows \
                     are there and have no data either, and is still missing: {}. If there is no \
                     cluster and those nodes are not initial voters, start it once with \
                     --new-cluster",
                    missing.join(", ")
                );
            }
            Some(Waiting::ForFounder(founder)) => coracle_wal::log_warn!(
                "node {id} has no data, and waits for node {founder} to create a new cluster, or \
                 for any node of an existing one"
            ),
            // Nothing to log here. A failed join is logged by the core that contacts the join
            // address.
            Some(Waiting::ForJoin | Waiting::ForCallers) | None => {}
        }
        self.reported = waiting;
    }

    /// Logs the changes since `before` for the operator.
    fn note_changes(&self, before: &Knowledge) {
        let now = self.service.knowledge();
        if let Some(identity) =
            now.identity.filter(|now| Some(now.uuid) != before.identity.map(|b| b.uuid))
        {
            let id = self.service.own().id;
            match before.identity {
                None => tracing::info!("node {id} belongs to cluster {}", identity.uuid),
                Some(_) => {
                    tracing::info!("the cluster identity of node {id} is now {}", identity.uuid)
                }
            }
        }
        if let (None, Some(fence)) = (before.member_table().fence(), now.member_table().fence()) {
            coracle_wal::log_error!("this node stops serving: {fence}");
        }
        let committed = |knowledge: &Knowledge| knowledge.member_table().floor().committed();
        if before.identity.is_some() && committed(before) < committed(now) {
            tracing::info!(
                "all members have been upgraded; this node can no longer be downgraded to a \
                 release before protocol {}",
                committed(now)
            );
        }
        for record in now.member_table().records() {
            let known = before.member_table().get(record.id);
            if known != Some(record) {
                self.note_change(record, known);
            }
        }
    }

    fn note_change(&self, now: &MemberRecord, before: Option<&MemberRecord>) {
        let id = now.id;
        let was_member = before.is_some_and(|before| !before.removed);
        let lost = |before: &MemberRecord| {
            before.incarnation.zip(now.incarnation).is_some_and(|(old, new)| old != new)
        };
        if id == self.service.own().id {
            if now.removed && was_member {
                coracle_wal::log_error!(
                    "this node, {id}, was removed from the cluster: the other nodes no longer \
                     communicate with it; stop it, or add it again"
                );
            } else if !now.removed && before.is_some() && !was_member {
                tracing::info!("this node, {id}, was added to the cluster again");
            }
        } else if now.removed {
            tracing::info!("node {id} was removed from the cluster");
        } else if !was_member {
            tracing::info!("node {id} is a member of the cluster: {now}");
        } else if before.is_some_and(lost) {
            coracle_wal::log_warn!(
                "node {id} has another data directory than before: its data was lost or replaced; \
                 it will vote again once it has caught up"
            );
        } else if before.is_some_and(|before| before.to_string() != now.to_string()) {
            tracing::info!("a member is reached at other addresses: {now}");
        }
    }

    fn add(&mut self, record: MemberRecord) -> Result<MemberRecord, AdminError> {
        let (id, before) = (record.id, self.service.knowledge().clone());
        let added = self.service.add(record).map_err(|error| match error {
            MemberTableError::Full => AdminError::TooManyMembers,
            MemberTableError::Flaw(flaw) => AdminError::InvalidMember { id, flaw },
        })?;
        self.carry_out(before).map_err(|reason| AdminError::MemberNotAdded { id, reason })?;
        Ok(added)
    }

    fn remove(&mut self, id: NodeId) -> Result<MemberRecord, AdminError> {
        let before = self.service.knowledge().clone();
        let removed = self.service.remove(id).ok_or(AdminError::UnknownMember(id))?;
        self.carry_out(before).map_err(|reason| AdminError::MemberNotRemoved { id, reason })?;
        Ok(removed)
    }

    /// Stores an operator's change and sends it to the cores. Rolls back to `before` if it cannot
    /// be stored.
    fn carry_out(&mut self, before: Knowledge) -> Result<(), String> {
        if let Err(error) = self.store() {
            self.service.restore(before);
            return Err(error.to_string());
        }
        self.note_changes(&before);
        self.tell();
        Ok(())
    }

    /// Stores any changes. Returns true if none remain unsaved.
    fn save(&mut self) -> bool {
        if !self.is_unsaved() {
            return true;
        }
        let result = self.store();
        if let (Err(error), false) = (&result, self.failing) {
            coracle_wal::log_warn!("changes to the member table are not stored yet: {error}");
        }
        self.failing = result.is_err();
        result.is_ok()
    }

    fn store(&mut self) -> Result<(), DataDirError> {
        let now = self.service.knowledge();
        let starts = now.member_table().starts();
        if starts != self.stored.member_table().starts() {
            let written = start_record::write(&self.dir, now.identity, starts);
            // The file only adds a check, so it must not hold up the others.
            if let Err(error) = written {
                coracle_wal::log_warn!("the start of another node is not stored: {error}");
            }
        }
        file::write((&self.dir, &self.owner), Some(&self.stored), now)?;
        self.stored = now.clone();
        Ok(())
    }

    /// Builds an update for the cores, using the identity and version floor that are on disk.
    fn current(&mut self) -> MemberUpdate {
        let mut table: MemberTable = self.service.knowledge().member_table().clone();
        table.set_floor(self.stored.member_table().floor());
        MemberUpdate::new(self.stored.identity, Arc::new(table), self.views())
    }

    /// Sends the cores an update if anything has changed.
    fn tell(&mut self) {
        let now = self.current();
        if self.update.identity == now.identity
            && self.update.member_table() == now.member_table()
            && self.update.members == now.members
        {
            return;
        }
        self.update = Arc::new(now);
        self.untold.clone_from(&self.mailboxes);
        self.tell_untold();
    }

    fn tell_untold(&mut self) {
        self.untold.retain(|mailbox| !mailbox.update_members(self.update.clone()));
        if self.update.identity.is_some() && self.untold.is_empty() {
            self.found = None;
        }
    }

    /// Returns the members with their peer hosts resolved to IP addresses. Always includes this
    /// node.
    fn views(&mut self) -> Vec<MemberView> {
        let own = self.service.own();
        let others =
            self.service.knowledge().member_table().members().filter(|record| record.id != own.id);
        let shown: Vec<&MemberRecord> = others.chain([own]).collect();
        self.names.keep(&shown);
        shown.into_iter().map(|record| view_of(record, |host| self.names.resolve(host))).collect()
    }
}

/// Resolves only the peer host, which this node connects to. Clients receive the client host as
/// configured.
pub(crate) fn view_of(record: &MemberRecord, address: impl FnOnce(&str) -> String) -> MemberView {
    MemberView {
        id: record.id,
        client_host: record.client_host.clone(),
        client_port: record.client_address().map_or(0, |(_, port)| port),
        peer_host: address(&record.peer_host),
        peer_port: record.peer_port,
        cores: None,
        protocol: None,
        up: false,
    }
}
