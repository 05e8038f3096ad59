//! [`Descriptions`]: what the older programs that may still run a shard can read.
//!
//! A leader whose program has the version in effect writes its description into the log, and so does
//! a switch. A newer program fits all that it stores to that description. A shard without one, such as
//! one that was created during a rollout, borrows it from another shard of its kind. A node without
//! such a shard asks the other nodes, and the shard's first command waits for their answers.

use std::any::TypeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::{Bytes, BytesMut};
use coracle_codec::format;
use coracle_codec::format::Shape;
use coracle_io::executor;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::{EventCheck, Rules, TypedSchema};
use serde::{Deserialize, Serialize};

use super::changes::Action;
use super::declaration::Fit;
use super::layout::{ChangeId, TableId, encode_record};
use super::program::Program;
use super::steps::Step;
use super::targets::{self, KindId, Target};
use crate::limits::{DESCRIBED_ROWS_BYTES_MAX, SHARED_DESCRIPTIONS_MAX};
use crate::typed::hosted::Hosting;
use crate::typed::machine::Machine;

/// The types of the program that has `version`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Description {
    pub version: u32,
    fields: Shape,
    command: Shape,
    query: Shape,
    event: Shape,
    /// `None` if the program does not declare them.
    pub tables: Option<BTreeMap<TableId, Shape>>,
    /// The changes to tables after the version `oldest`, with the names of their methods.
    pub changes: BTreeSet<(ChangeId, String)>,
    pub oldest: u32,
    /// The commands of the [other kinds](super::targets), to which it may send messages. Coracle 0.4 cannot read this.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    messages: BTreeMap<KindId, Shape>,
}

impl Description {
    pub fn of<M: Machine>() -> Self {
        if !is_traced(M::TABLES.tables.is_some()) {
            return Self { version: M::VERSION.max(1), ..Self::default() };
        }
        let mut bytes = 0;
        let mut within_limit = |shape: &Shape| {
            bytes += encode_record(shape).len();
            bytes <= DESCRIBED_ROWS_BYTES_MAX
        };
        let tables = M::TABLES.tables.map(|tables| {
            let shapes = tables.iter().map(|it| (it.id(), Some((it.shape)())));
            shapes.map(|(id, it)| (id, it.filter(&mut within_limit).unwrap_or_default())).collect()
        });
        Self {
            version: M::VERSION.max(1),
            fields: Shape::of::<M>(),
            command: Shape::of::<M::Command>(),
            query: Shape::of::<M::Query>(),
            event: M::TABLES.events.map(|it| (it.shape)()).unwrap_or_default(),
            tables,
            ..Self::default()
        }
    }

    /// Returns the description that all programs of hosted machines have, so that none refuses another by it.
    pub fn hosted() -> Self {
        Self { version: 1, oldest: 1, tables: Some(BTreeMap::new()), ..Self::default() }
    }

    /// Returns true if the stored types differ, as far as both declare them.
    fn contradicts(&self, other: &Self) -> bool {
        self.difference_to(other).is_some()
    }

    /// Names the first type that differs, as far as both declare and trace them.
    fn difference_to(&self, other: &Self) -> Option<String> {
        // Any one of the types may be impossible to trace, such as an untagged enum.
        let is_traced = |it: &Self| {
            it.tables.is_some() || [&it.fields, &it.command, &it.query] != [&Shape::default(); 3]
        };
        if !(is_traced(self) && is_traced(other)) {
            return None;
        } else if self.fields != other.fields {
            return Some("the types of its fields".to_owned());
        } else if self.command != other.command {
            return Some("its `Command`".to_owned());
        }
        let (own, others) = self.tables.as_ref().zip(other.tables.as_ref())?;
        if let Some(id) = own.keys().chain(others.keys()).find(|id| own.get(id) != others.get(id)) {
            let is_in_both = own.contains_key(id) && others.contains_key(id);
            let what =
                if is_in_both { "the type of the rows in" } else { "its `TABLES`, or the keys of" };
            return Some(format!("{what} the table {:?}", id.name));
        }
        if self.event == other.event { None } else { Some("its `Event`".to_owned()) }
    }
}

/// Tracing gives made-up values to a `Deserialize`, which may panic. A program that would abort then is
/// traced only if it has asked for the checks.
fn is_traced(is_declared: bool) -> bool {
    cfg!(panic = "unwind") || is_declared
}

/// The descriptions of one shard. A clone of a new value serves another shard of the same kind.
#[derive(Clone)]
pub(crate) struct Descriptions {
    kind: Arc<KindState>,
    /// That of the version in effect, and that of the next one once the way back is closed.
    recorded: [Option<Arc<Description>>; 2],
}

struct KindState {
    program: Arc<Program>,
    machine: TypeId,
    /// The kinds with other machines.
    targets: ArcSwap<Vec<Target>>,
    /// The last descriptions that its shards have recorded, so that they can share them.
    seen: ArcSwap<Vec<Arc<Description>>>,
    /// That of the program that this one has replaced, while the kind has no shard.
    previous: ArcSwapOption<Description>,
    /// Whether a shard has recorded other types for this program's version.
    lacks_new_version: AtomicBool,
    /// The description for which a shard that logs outcomes has refused this program.
    refusing: ArcSwapOption<Description>,
    /// The version whose description a new shard or a message waits for, or 0.
    awaited: AtomicU32,
    /// The version of which no node has just had one, or 0.
    absent: AtomicU32,
}

impl KindState {
    fn new(program: Arc<Program>, machine: TypeId) -> Arc<Self> {
        let (targets, seen, previous, lacks_new_version, refusing, awaited, absent) =
            Default::default();
        Arc::new(Self {
            program,
            machine,
            targets,
            seen,
            previous,
            lacks_new_version,
            refusing,
            awaited,
            absent,
        })
    }
}

/// A stored value other than a row.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    Fields,
    Timer,
    Message,
    Event,
}

/// Fits the encoded fields of a snapshot, on any thread.
pub(crate) type FitFields = Arc<dyn Fn(&mut Vec<u8>) -> Result<(), String> + Send + Sync>;

type Sample<'a> = &'a dyn Fn() -> Option<Vec<u8>>;

impl Descriptions {
    pub(crate) fn of<M: Machine>() -> Self {
        thread_local! {
            /// A kind with parameters is made again for each shard, on its core.
            static OF_CORE: RefCell<BTreeMap<TypeId, Arc<KindState>>> = RefCell::default();
        }
        let mut kind = KindState::new(Program::of::<M>(), TypeId::of::<M>());
        if executor::is_core() {
            kind =
                OF_CORE.with_borrow_mut(|all| all.entry(TypeId::of::<M>()).or_insert(kind).clone());
        }
        Self { kind, recorded: Default::default() }
    }

    #[cfg(feature = "store")]
    pub(crate) fn hosted(program: &super::HostedProgram) -> Self {
        let kind = KindState::new(program.0.clone(), TypeId::of::<crate::typed::hosted::Hosted>());
        Self { kind, recorded: Default::default() }
    }

    /// Returns the host of a machine that is written in another language.
    pub(crate) fn hosting(&self) -> Option<&Hosting> {
        self.program().hosting.as_ref()
    }

    #[inline]
    pub(super) fn program(&self) -> &Arc<Program> {
        &self.kind.program
    }

    /// Tells a sender the typed `kinds` of its application.
    pub(crate) fn introduce(&self, kinds: &[(KindId, Self)]) {
        let others = kinds.iter().filter(|(_, other)| other.kind.machine != self.kind.machine);
        let others = others.map(|(kind, other)| Target {
            kind: kind.clone(),
            machine: other.kind.machine,
            command: other.program().description.command.clone(),
        });
        self.kind.targets.store(Arc::new(others.collect()));
    }

    /// Returns `description` as a shard under these `rules` records it: with its messages, if those are known.
    pub(super) fn with_messages(
        &self,
        description: Arc<Description>,
        rules: Rules,
    ) -> Arc<Description> {
        if rules < Rules::V05 || description.version != self.program().version() {
            return self.with_seen_messages(description);
        }
        let messages = targets::describe(&self.kind.targets.load());
        Arc::new(Description { messages, ..Description::clone(&description) })
    }

    /// Completes a `description` that Coracle 0.4 has recorded, if another shard of the kind has one of 0.5.
    fn with_seen_messages(&self, description: Arc<Description>) -> Arc<Description> {
        if !description.messages.is_empty() {
            return description;
        }
        let seen = self.kind.seen.load();
        let mut complete = seen.iter().filter(|other| !other.messages.is_empty());
        complete.find(|other| other.version == description.version).cloned().unwrap_or(description)
    }

    /// Returns the reason why the machine's declaration cannot work.
    pub(crate) fn mistake(&self) -> Option<String> {
        self.program().mistake.clone()
    }

    /// Returns the name of the machine's type.
    pub(crate) fn machine(&self) -> &'static str {
        self.program().machine
    }

    /// Returns true if both programs declare their tables, and have one version but other stored types.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        let [one, two] = [self, other].map(|it| &it.program().description);
        one.version == two.version
            && one.tables.is_some()
            && two.tables.is_some()
            && one.contradicts(two)
    }

    /// Returns true if a shard has met a program like that since the last call.
    pub(crate) fn take_contradiction(&self) -> bool {
        self.kind.lacks_new_version.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.recorded.iter().all(Option::is_none)
    }

    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let all = Vec::from_iter(self.recorded.iter().flatten().map(|it| Description::clone(it)));
        (!all.is_empty()).then(|| encode_record(&all))
    }

    pub(crate) fn load(&mut self, bytes: &[u8]) -> Result<(), String> {
        let all: Vec<Description> = format::decode_request(bytes)
            .map_err(|reason| format!("the description of its types is invalid: {reason}"))?;
        all.into_iter().for_each(|it| self.record(it));
        Ok(())
    }

    /// Replaces the descriptions with the result of [`encode`](Self::encode), or with none if `bytes` is empty.
    pub(crate) fn replace(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.clear();
        if bytes.is_empty() { Ok(()) } else { self.load(bytes) }
    }

    /// Returns true if these are the descriptions of the machine with this type.
    pub(crate) fn is_of(&self, machine: TypeId) -> bool {
        self.kind.machine == machine
    }

    /// Fails if the shard has recorded other types for the version that this program has. A new shard follows the
    /// others of its kind: if it recorded this program's types, it would refuse the previous program.
    pub(crate) fn check_types(&self) -> Result<(), String> {
        let Program { description: own, machine, .. } = &**self.program();
        let recorded = self.recorded.iter().flatten().find(|it| it.version == own.version).cloned();
        let Some(recorded) = recorded.or_else(|| self.kind.refusing.load_full()) else {
            return Ok(());
        };
        let Some(changed) = own.difference_to(&recorded) else { return Ok(()) };
        self.kind.refusing.store(Some(recorded));
        Err(format!(
            "`{machine}` has changed {changed} without a new `VERSION`: raise it to {}, or undo that change",
            own.version.saturating_add(1)
        ))
    }

    pub(super) fn clear(&mut self) {
        self.recorded = Default::default();
    }

    pub(super) fn record(&mut self, description: Description) {
        let (seen, own) = (self.kind.seen.load(), &self.program().description);
        let known = seen.iter().find(|it| ***it == description).cloned();
        let is_contradicted = description.version == own.version && description.contradicts(own);
        if is_contradicted && description.tables.is_some() && own.tables.is_some() {
            self.kind.lacks_new_version.store(true, Ordering::Relaxed);
        }
        let shared = known.unwrap_or_else(|| {
            if is_contradicted {
                coracle_wal::log_warn!(
                    "the types of `{}` have changed without a new `VERSION`, so raise that, or undo \
                     the change; until then, its replicas are suspended, or may differ if its kind is replayed",
                    self.program().machine
                );
            }
            let new = if **own == description { own.clone() } else { Arc::new(description) };
            self.kind.seen.rcu(|seen| {
                Vec::from_iter(
                    [&new].into_iter().chain(&**seen).take(SHARED_DESCRIPTIONS_MAX).cloned(),
                )
            });
            new
        });
        self.assume(shared);
    }

    /// Like [`record`](Self::record), without a trace for other shards.
    pub(super) fn assume(&mut self, description: Arc<Description>) {
        if let Some(ahead) = description.version.checked_sub(versions::in_effect()) {
            self.recorded[ahead.min(1) as usize] = Some(description);
        }
    }

    /// Fails if the program would change the tables in another way than the shard's switches have. A
    /// replay would then give other rows than a snapshot has.
    pub(super) fn check_changes(&self) -> Result<(), String> {
        let (own, Some(made)) = (&self.program().description, &self.recorded[0]) else {
            return Ok(());
        };
        let is_known = |version| own.oldest.max(made.oldest) < version && version <= made.version;
        let mut differences = own.changes.symmetric_difference(&made.changes);
        let Some((id, method)) = differences.find(|it| is_known(it.0.version)) else {
            return Ok(());
        };
        let ChangeId { version, table: TableId { name, .. } } = id;
        Err(format!(
            "version {version} has taken effect, but its `{method}` of the table {name:?} was added or \
             removed since: use a new version, or replace old changes with `oldest_version`"
        ))
    }

    /// Follows a switch to `version`.
    pub(super) fn advance(&mut self, version: u32) {
        self.recorded[0] = self.recorded[1].take_if(|next| next.version == version);
    }

    /// Returns the shard's own description of the version in effect, while that program may return.
    pub(super) fn binding(&self) -> Option<&Description> {
        self.recorded[0].as_deref().filter(|_| self.recorded[1].is_none())
    }

    /// Returns the description of the oldest known program that supports `version`.
    fn oldest_for(&self, version: u32) -> Option<Arc<Description>> {
        self.recorded.iter().flatten().find(|it| it.version >= version).cloned().or_else(|| {
            let (seen, older) = (self.kind.seen.load(), version..self.program().version());
            seen.iter()
                .filter(|it| older.contains(&it.version))
                .min_by_key(|it| it.version)
                .cloned()
        })
    }

    pub(super) fn exactly(&self, version: u32) -> Option<Arc<Description>> {
        let own = Some(&self.program().description).filter(|it| it.version == version).cloned();
        own.or_else(|| self.oldest_for(version).filter(|it| it.version == version))
    }

    /// Returns true if the machine has had an earlier version.
    pub(crate) fn is_versioned(&self) -> bool {
        self.program().version() > 1
    }

    /// Returns true if a new shard that stays at `version` would find no description to borrow.
    pub(crate) fn lacks(&self, version: u32) -> bool {
        version < self.program().version()
            && self.kind.seen.load().iter().all(|it| it.version != version)
    }

    /// Returns true if a shard of the kind has recorded or borrowed a description.
    pub(crate) fn has_met_any(&self) -> bool {
        !self.kind.seen.load().is_empty()
    }

    /// Encodes the description of `version`, or else a later one, for another node to [load](Self::load).
    pub(crate) fn lend(&self, version: u32) -> Option<Vec<u8>> {
        let seen = self.kind.seen.load();
        let later = seen.iter().filter(|it| it.version > version).min_by_key(|it| it.version);
        let found = self.with_seen_messages(self.exactly(version).or(later.cloned())?);
        Some(encode_record(&vec![Description::clone(&found)]))
    }

    /// Encodes the descriptions of this program and the previous one, for a kind without data.
    pub(crate) fn offer(&self) -> Vec<u8> {
        let previous = self.kind.previous.load().as_deref().cloned();
        encode_record(&(Description::clone(&self.program().description), previous))
    }

    /// Chooses the program that the kind's first shard must suit, if this one can run its version.
    fn choose(&self, offers: &[Vec<u8>]) -> Option<Description> {
        let decode = |it: &Vec<u8>| format::decode_request(it).ok();
        let (running, previous): (Vec<Description>, Vec<Option<Description>>) =
            offers.iter().filter_map(decode).unzip();
        // Once the next rollout has begun, the program before the last one does not return.
        let is_uniform = running.iter().all(|it| it.version == self.program().version());
        let all = running.into_iter().chain(previous.into_iter().flatten().filter(|_| is_uniform));
        all.min_by_key(|it| it.version).filter(|it| it.version >= self.oldest_version())
    }

    /// Remembers an older program among the [offers](Self::offer).
    pub(crate) fn note_offers(&self, offers: &[Vec<u8>]) {
        let older = self.choose(offers).filter(|it| it.version < self.program().version());
        self.kind.previous.store(older.map(Arc::new));
    }

    /// Treats an offered version as one that the kind has reached. Unless the offers `are_complete`,
    /// that must be an older one, because a silent member may run it.
    pub(crate) fn adopt_offer(&mut self, offers: &[Vec<u8>], are_complete: bool) {
        let newest = self.program().version() - u32::from(!are_complete);
        self.choose(offers)
            .into_iter()
            .filter(|it| it.version <= newest)
            .for_each(|it| self.record(it));
    }

    /// Returns the lowest version at which the program can run a shard.
    pub(crate) fn oldest_version(&self) -> u32 {
        self.program().description.oldest.max(1)
    }

    /// Returns the version whose description a new shard has waited for since the last call.
    pub(crate) fn take_awaited(&self) -> Option<u32> {
        Some(self.kind.awaited.swap(0, Ordering::Relaxed)).filter(|version| *version > 0)
    }

    /// Lets new shards go without the description of `version`, until this is called again.
    pub(crate) fn set_absent(&self, version: Option<u32>) {
        self.kind.absent.store(version.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the description of the newest version after `version` that a shard of the kind has reached.
    fn passed(&self, version: u32) -> Option<Arc<Description>> {
        let (seen, own) = (self.kind.seen.load(), &self.program().description);
        let newest = seen.iter().max_by_key(|it| it.version)?;
        Some(if newest.version < own.version { newest } else { own }.clone())
            .filter(|it| it.version > version)
    }

    /// Fits a value that is about to be stored. Fails if it would keep the old program from returning.
    pub(crate) fn fit(
        &self,
        part: Part,
        bytes: &mut Vec<u8>,
        fit: Fit,
        sample: Sample<'_>,
    ) -> Result<(), String> {
        if !is_traced(self.program().description.tables.is_some()) {
            return Ok(());
        }
        let oldest = self.oldest_for(versions::in_effect());
        let (what, shape) = match (part, oldest.as_deref()) {
            (_, None) => ("a value", &Shape::default()),
            (Part::Fields, Some(it)) => ("the fields", &it.fields),
            (Part::Timer, Some(it)) => ("the command of a timer", &it.command),
            (Part::Message, Some(it)) => ("a message", &it.command),
            (Part::Event, Some(it)) => ("an event", &it.event),
        };
        fit(bytes, shape, sample).or_else(|reason| self.object_to(what, &reason))
    }

    /// Like [`fit`](Self::fit), for a message to another `machine`.
    pub(crate) fn fit_message_to(
        &self,
        machine: TypeId,
        bytes: &mut Vec<u8>,
        fit: Fit,
    ) -> Result<(), String> {
        let Some(oldest) = self.oldest_for(versions::in_effect()) else { return Ok(()) };
        // Kinds that share a machine may have had different ones in the old program.
        let mut failure = None;
        for target in self.kind.targets.load().iter().filter(|target| target.machine == machine) {
            let Some(shape) = oldest.messages.get(&target.kind) else { continue };
            match fit(bytes, shape, &|| None) {
                Ok(()) => return Ok(()),
                Err(reason) => failure = Some(reason),
            }
        }
        failure.map_or(Ok(()), |reason| self.object_to("a message", &reason))
    }

    /// Returns true if the stored fields may show more of their old shape than the descriptions do.
    pub(crate) fn needs_sample_of_fields(&self) -> bool {
        self.program().version() > versions::in_effect()
            && self.recorded[0].as_ref().is_none_or(|it| !it.fields.is_complete())
    }

    /// Like [`fit`](Self::fit), for a row that `table` gets in `version`, before the change at `next`.
    pub(super) fn fit_row(
        &self,
        (version, next): (u32, usize),
        table: &TableId,
        bytes: &mut Vec<u8>,
        (fit, sample): (Fit, Sample<'_>),
    ) -> Result<(), String> {
        let (program, oldest) = (self.program(), self.oldest_for(version));
        let version = oldest.as_ref().map_or(version, |it| it.version);
        if version >= program.version() || !is_traced(program.description.tables.is_some()) {
            return Ok(());
        }
        let mut described = table;
        for (_, change) in program.path(table, next..program.between(0, version).end) {
            match change.action {
                // That program describes another type.
                Action::Convert(_) | Action::Clear | Action::Drop => return Ok(()),
                Action::Rename => described = &change.id.table,
                Action::Fill(_) => {}
            }
        }
        let fitted = match oldest.as_ref().and_then(|it| Some(it.tables.as_ref()?.get(described))) {
            Some(Some(shape)) => fit(bytes, shape, sample),
            Some(None) => Err("it has no table with this name and these keys".to_owned()),
            None => fit(bytes, &Shape::default(), sample),
        };
        fitted.or_else(|it| self.object_to(&format!("a row of the table {:?}", table.name), &it))
    }

    /// The result depends only on the shard's own log, so a replay fails only where the first run did.
    fn object_to(&self, what: &str, reason: &str) -> Result<(), String> {
        match self.binding() {
            None => Ok(()),
            Some(Description { version, .. }) => Err(format!(
                "version {version} is in effect, and its program could not read {what}: {reason}; \
                 store new data only once `versions::in_effect()` has reached its version"
            )),
        }
    }

    /// Answers a client that wants to fit its requests.
    pub(crate) fn put_shapes(&self, reply: &mut BytesMut) {
        let (version, own) = (versions::in_effect(), &self.program().description);
        if let Some(Hosting { command, query, .. }) = self.hosting() {
            return format::put_shapes(version, command, query, reply);
        }
        // The client's program may be newer still.
        let known = self.exactly(version).or_else(|| self.passed(version));
        let known = known.as_ref().unwrap_or(own);
        format::put_shapes(version, &known.command, &known.query, reply);
    }
}

/// The descriptions as the core sees them, which checks requests without the machine.
pub(crate) struct Requests {
    pub descriptions: Descriptions,
    pub in_effect: u32,
    pub is_replayed: bool,
    /// [`format::check_growth`] for the commands.
    pub check_growth: fn(&[u8], &Shape) -> Result<(), String>,
    /// [`format::digest_stored_as`] for the commands.
    pub digest: fn(&[u8]) -> Digest,
    /// Decodes a command, and returns its [`format::fingerprint`].
    pub fingerprint_of: fn(&[u8]) -> Option<u64>,
}

impl Requests {
    /// Returns true if the program of the version in effect cannot read `command`. If that program is unknown, a
    /// client's command passes, whereas a message, which is checked like a timer, waits for the switch. A
    /// shard that is left behind may never switch, so the oldest program that is left decides about its messages.
    pub fn is_too_new(&self, command: &[u8]) -> bool {
        let (all, version) = (&self.descriptions, versions::in_effect());
        let is_message = versions::scope::is_timer();
        let left = || all.passed(version).filter(|_| versions::scope::is_left_behind());
        let oldest = all.exactly(version).or_else(left);
        if oldest.is_none() && is_message {
            // Another node may know more.
            all.kind.awaited.store(version, Ordering::Relaxed);
        }
        oldest.map_or(is_message, |it| format::fits(command, &it.command).is_err())
    }
}

impl TypedSchema for Requests {
    fn digest(&self, command: &[u8]) -> Digest {
        match self.descriptions.is_versioned() {
            true => (self.digest)(command),
            false => format::digest_stored(command),
        }
    }

    fn fingerprint_of(&self, command: &[u8]) -> Option<u64> {
        let Some(hosting) = self.descriptions.hosting() else {
            return (self.fingerprint_of)(command);
        };
        let normal = hosting.host.normalize(&format::decode_request(command).ok()?)?;
        Some(format::fingerprint(&normal))
    }

    fn first_step(&self, rules: Rules, applied: Rules) -> Option<Bytes> {
        let Self { descriptions: all, in_effect, is_replayed, .. } = self;
        // The first command suspends this replica, and the description must stay as it is for that.
        let is_checked = applied >= Rules::V05 || all.kind.refusing.load().is_some();
        if !is_replayed && is_checked && all.check_types().is_err() {
            return None;
        }
        let (exact, passed) = (all.exactly(*in_effect), all.passed(*in_effect));
        let exact = exact.map(|exact| all.with_messages(exact, rules));
        let new = match passed.filter(|_| all.recorded[0].is_some() || exact.is_none()) {
            // The old program cannot take over any more, so this one must serve every command.
            Some(passed) => all.recorded[1].is_none().then_some(passed)?,
            None => exact.filter(|it| all.recorded[0].as_ref() != Some(it))?,
        };
        Some(Step { description: Some(Description::clone(&new)), ..Step::default() }.encode())
    }

    fn first_version(&self, lowest: u32, highest: u32) -> Option<u32> {
        let (all, KindState { awaited, absent, .. }) =
            (&self.descriptions, &*self.descriptions.kind);
        let first = all.passed(lowest).map_or(lowest, |it| it.version.min(highest).max(lowest));
        if all.lacks(first) && absent.load(Ordering::Relaxed) != first {
            awaited.store(first, Ordering::Relaxed);
            return None;
        }
        Some(first)
    }

    fn oldest_version(&self) -> u32 {
        self.descriptions.oldest_version()
    }

    fn follows_older_program(&self) -> bool {
        let KindState { seen, previous, program, .. } = &*self.descriptions.kind;
        let newest = seen.load().iter().map(|it| it.version).max();
        newest.map_or_else(|| previous.load().is_some(), |it| it < program.version())
    }

    fn fingerprint(&self) -> u32 {
        self.descriptions.program().fingerprint
    }

    fn check_timer(&self, command: &[u8]) -> Result<(), String> {
        // Without declared tables, the old program may not have traced its types.
        let old = self.descriptions.binding().filter(|it| it.tables.is_some());
        old.map_or(Ok(()), |old| (self.check_growth)(command, &old.command))
    }

    fn machine(&self) -> &str {
        self.descriptions.program().machine
    }

    fn event_check(&self) -> Option<EventCheck> {
        let program = self.descriptions.program();
        let (events, own) = (program.events?, &program.description.event);
        match self.descriptions.recorded[0].as_ref().filter(|it| it.tables.is_some()) {
            Some(old) if old.event == *own && own.is_complete() => None,
            Some(old) if old.event != *own => Some(events.check_exactly),
            // An earlier release may have removed a field that the oldest events have.
            _ => Some(events.check_as_reader),
        }
    }
}
