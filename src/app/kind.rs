//! [`Kind`]: how a node makes the state machine of a shard.

use std::any::Any;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use coracle_base::ShardId;
use coracle_base::panics::contain_panic;
use coracle_codec::format::digest;
use coracle_engine::core::{Blueprint, MemoryOptions, SessionPlan};
use coracle_engine::durable::DurableShards;
use coracle_shard::StateMachine;
use coracle_shard::feed::Retention;
use coracle_shard::machine::durable::{DurableMachine, MachineError};

use super::App;
use crate::durable::Durable;
use crate::logs::Log;
use crate::shards::{Calls, Signature};
use crate::typed::machine::Machine;
use crate::typed::{Choices, Descriptions, Hints, InMemory, KindId, ReplayHints};

type Made<T> = Result<T, Box<dyn Error + Send + Sync>>;
type Make = dyn Fn(ShardId, &[u8]) -> Made<Box<dyn StateMachine>> + Send + Sync;
type Choose = dyn Fn(&[u8]) -> Made<Kind> + Send + Sync;

pub(crate) type FitCommand = fn(&mut Vec<u8>, &coracle_codec::format::Shape);

/// A kind of shard: its state machine, and where that keeps its state.
///
/// | state | kind | handle |
/// |---|---|---|
/// | typed, in memory | [`Kind::of`] | `Shard<M>` |
/// | typed, on disk | `Kind::on_disk` | `Shard<M>` |
/// | bytes, in memory | [`Kind::bytes`] | `Shard<Bytes>` |
/// | bytes, in its own files | [`Kind::files`] | `Shard<Bytes>` |
/// | ordered keys and values | a `Store` | `Shard<Store>` |
/// | a sequence of records | a [`Log`] | `Shard<Log>` |
///
/// Every kind applies a write exactly once, and every machine can have timers and a feed of events.
/// A shard cannot change between memory and disk: a node refuses to start with such a program.
#[derive(Clone)]
pub struct Kind {
    state: Recipe,
    signature: Signature,
    retention: Option<Retention>,
    sessions: Option<SessionPlan>,
    /// The descriptions that the shards of a typed machine share.
    pub(super) descriptions: Option<Descriptions>,
    /// The version of its machine, if that is known without a shard.
    pub(super) version: Option<u32>,
    choices: Choices,
    /// Returns the recipe of a typed machine for other choices.
    typed_recipe: Option<fn(Descriptions, Choices) -> Recipe>,
    /// Rewrites an encoded command of a typed machine as an earlier version would have sent it.
    pub(super) fit_command: Option<FitCommand>,
    /// Returns true if a typed machine has another `Default` state each time.
    has_varying_default: fn() -> bool,
    /// The typed kinds of its application, once that has [introduced](App::introduce_kinds) them.
    targets: Arc<ArcSwap<Vec<(KindId, Descriptions)>>>,
}

#[derive(Clone)]
enum Recipe {
    InMemory(Arc<Make>),
    OnDisk(Durable),
    ByParameters { choose: Arc<Choose>, may_use_memory: bool },
}

fn in_memory<M: Machine>(shared: Descriptions, choices: Choices) -> Recipe {
    Recipe::InMemory(Arc::new(move |_, _| {
        Ok(Box::new(InMemory::<M>::new(shared.clone(), choices)))
    }))
}

#[cfg(feature = "store")]
fn on_disk<M: Machine + Send>(shared: Descriptions, choices: Choices) -> Recipe {
    Recipe::OnDisk(crate::store::typed::<M>(shared, choices))
}

/// Describes a machine in another language, whose tables are in memory unless it `is_on_disk`.
#[cfg(feature = "store")]
#[must_use]
#[inline] // so that only a host compiles the machine
pub fn hosted_kind(program: &crate::typed::HostedProgram, is_on_disk: bool) -> Kind {
    use crate::typed::hosted::Hosted;
    let recipe = if is_on_disk { on_disk::<Hosted> } else { in_memory::<Hosted> };
    Kind::typed::<Hosted>(Descriptions::hosted(program), recipe)
}

/// A `Default` that panics is reported by the replica that needs it.
fn has_varying_default<M: Machine>() -> bool {
    let varies = || {
        let first = M::default();
        let known = digest(&first);
        // A type that is encoded differently each time shows nothing.
        known == digest(&first) && known != digest(&M::default())
    };
    contain_panic(varies).unwrap_or(false)
}

impl Kind {
    fn new(state: Recipe) -> Self {
        Self {
            state,
            signature: Signature::default(),
            retention: None,
            sessions: None,
            descriptions: None,
            version: None,
            choices: Choices::default(),
            typed_recipe: None,
            fit_command: None,
            has_varying_default: || false,
            targets: Arc::default(),
        }
    }

    fn typed<M: Machine>(
        descriptions: Descriptions,
        recipe: fn(Descriptions, Choices) -> Recipe,
    ) -> Self {
        Self {
            signature: Signature::typed::<M>(M::IDENTITY),
            descriptions: Some(descriptions.clone()),
            version: Some(M::VERSION.max(1)),
            typed_recipe: Some(recipe),
            fit_command: Some(coracle_codec::format::fit_request::<M::Command>),
            has_varying_default: has_varying_default::<M>,
            ..Self::new(recipe(descriptions, Choices::default()))
        }
    }

    fn with_choices(mut self, choices: Choices) -> Self {
        self.choices = choices;
        if let Some((recipe, descriptions)) = self.typed_recipe.zip(self.descriptions.clone()) {
            self.state = recipe(descriptions, choices);
        }
        self
    }

    /// Describes a typed machine that runs on its core, and has its fields, tables and feed in
    /// memory. The log and snapshots make them durable. This is the fastest typed kind.
    pub fn of<M: Machine>() -> Self {
        Self::typed::<M>(Descriptions::of::<M>(), in_memory::<M>)
    }

    /// Describes a typed machine whose tables, timers and feed are on disk. It runs on threads beside its
    /// core. All such shards of a node share [one memory budget](crate::App::store_memory_mib).
    ///
    /// Its own fields are also in memory.
    #[cfg(feature = "store")]
    pub fn on_disk<M: Machine + Send>() -> Self {
        Self::typed::<M>(Descriptions::of::<M>(), on_disk::<M>)
    }

    /// Makes every replica run the commands of this typed machine, and run them again after a restart. By
    /// default, only the leader runs a command, and the log holds its outcome.
    ///
    /// This suits large fields, such as an order book, because they are then not encoded after each command.
    /// The machine must keep the [rules of a replayed kind](crate::guide::replayed). A later release can add or
    /// remove this call. Machines on bytes are always replayed.
    pub fn replayed(self) -> Self {
        let choices = Choices { is_replayed: true, ..self.choices };
        self.with_choices(choices)
    }

    /// Like [`replayed`](Self::replayed), with the hints of the kind's machine `M`.
    pub fn replayed_with_hints<M: ReplayHints>(self) -> Self {
        let choices = Choices { is_replayed: true, hints: Some(Hints::of::<M>()), ..self.choices };
        self.with_choices(choices)
    }

    /// Makes [`Context::send`](crate::Context::send) fail in this typed machine. A certificate that is limited to
    /// a prefix can then write to its shards without the right to send anywhere.
    pub fn without_messages(self) -> Self {
        let choices = Choices { forbids_messages: true, ..self.choices };
        self.with_choices(choices)
    }

    /// Describes a state machine on bytes, in memory. `make` returns an empty one whenever a replica
    /// starts. It runs on a core, so it must not block. `M` may be a `Box<dyn StateMachine>`.
    pub fn bytes<M: StateMachine>(make: impl Fn(ShardId) -> M + Send + Sync + 'static) -> Self {
        Self::try_bytes(move |shard, _| Ok(make(shard)))
    }

    /// Like [`Kind::bytes`], but `make` also gets the shard's [parameters](Self::with_parameters), and
    /// can fail.
    pub fn try_bytes<M: StateMachine>(
        make: impl Fn(ShardId, &[u8]) -> Made<M> + Send + Sync + 'static,
    ) -> Self {
        Self::new(Recipe::InMemory(Arc::new(move |shard, given| make(shard, given).map(boxed))))
    }

    /// Describes a state machine that keeps its own files. `open` works as for [`Durable::new`],
    /// which has further options and also converts into a kind.
    pub fn files<M: DurableMachine>(
        open: impl Fn(ShardId, &Path) -> Result<M, MachineError> + Send + Sync + 'static,
    ) -> Self {
        Durable::new(open).into()
    }

    /// Describes a kind that depends on a shard's [parameters](crate::ShardSpec::parameters), which
    /// are empty for a fixed shard. The same parameters must always give the same kind.
    ///
    /// `choose` runs on a core, so it must not block. If it fails or panics for a new shard,
    /// [`create`](crate::Client::create) returns its message. If it fails later, that replica does
    /// not run until the node restarts.
    pub fn with_parameters<K: Into<Self>>(
        choose: impl Fn(&[u8]) -> Made<K> + Send + Sync + 'static,
    ) -> Self {
        Self::chosen(move |parameters| choose(parameters).map(Into::into), true)
    }

    pub(crate) fn chosen(
        choose: impl Fn(&[u8]) -> Made<Self> + Send + Sync + 'static,
        may_use_memory: bool,
    ) -> Self {
        Self::new(Recipe::ByParameters { choose: Arc::new(choose), may_use_memory })
    }

    /// Sets how much of its feed a shard keeps, unless it has a
    /// [retention of its own](crate::Shard::set_retention). By default, a shard on disk keeps
    /// everything, one in memory up to 16 MiB, and `Store::new()` up to 64 MiB.
    pub fn retention(self, retention: Retention) -> Self {
        Self { retention: Some(retention), ..self }
    }

    /// Adds no [sessions](crate::sessions), so that the machine gets the payloads of
    /// [`propose_batch`](crate::NodeHandle::propose_batch) as they are. Unless the machine has
    /// sessions of its own, a [`Shard`](crate::Shard) cannot write to it. Its feed can be followed
    /// only once it has an event.
    pub fn without_sessions(self) -> Self {
        Self { sessions: Some(SessionPlan::Never), ..self }
    }

    /// Adds sessions to shards that have run [without](Self::without_sessions). They start when the
    /// machine's [`version`](crate::versions) takes effect, which this release must introduce. Keep
    /// this call in all later releases: a node refuses to start with another number.
    ///
    /// Earlier entries keep their meaning. From this release on, a payload that is proposed without a
    /// session must not begin with a byte from `0xE0` to `0xEF`. Upgrade all nodes before a client
    /// writes through a [`Shard`](crate::Shard).
    pub fn sessions_since(self, version: u32) -> Self {
        Self { sessions: Some(SessionPlan::Since(version)), ..self }
    }

    /// Fails if the replicas of its typed machine would differ from the start, because each makes its own state.
    pub(super) fn check_default(&self) -> Result<(), String> {
        // The fields of a replayed kind may be too large for this check.
        match self.descriptions.as_ref().filter(|_| !self.choices.is_replayed) {
            Some(descriptions) if (self.has_varying_default)() => Err(format!(
                "`{}` has another `Default` state each time, so its replicas would differ: set random values \
                 and times in a command",
                descriptions.machine()
            )),
            _ => Ok(()),
        }
    }

    /// Returns the reason why the declaration of its tables cannot work.
    pub(super) fn mistake(&self) -> Option<String> {
        let descriptions = self.descriptions.as_ref()?;
        if self.choices.hints.is_some_and(|hints| !descriptions.is_of(hints.machine)) {
            return Some("`replayed_with_hints` must name the machine of its kind".to_owned());
        }
        descriptions.mistake()
    }

    /// Returns true if its machine is able to send messages. That of a kind with parameters is not known.
    pub(super) fn sends(&self) -> bool {
        self.descriptions.is_some() && !self.choices.forbids_messages
    }

    /// Returns the kind that a shard with these `parameters` has, if it can have any.
    pub(super) fn resolve(&self, parameters: &[u8]) -> Option<Self> {
        match &self.state {
            Recipe::ByParameters { choose, .. } => {
                let chosen = contain_panic(|| choose(parameters)).ok()?.ok()?;
                self.pass_choices_to(chosen).resolve(parameters)
            }
            _ => Some(self.clone()),
        }
    }

    /// Gives the kind that this one has `chosen` for a shard the choices that were made for all of them.
    fn pass_choices_to(&self, chosen: Self) -> Self {
        let choices = chosen.choices.within(self.choices);
        chosen.with_choices(choices)
    }

    pub(super) fn may_use_disk(&self) -> bool {
        !matches!(self.state, Recipe::InMemory(_))
    }

    pub(super) fn may_use_memory(&self) -> bool {
        matches!(
            self.state,
            Recipe::InMemory(_) | Recipe::ByParameters { may_use_memory: true, .. }
        )
    }

    /// Describes where the state is, unless that depends on parameters.
    pub(super) fn place(&self) -> Option<&'static str> {
        match &self.state {
            Recipe::InMemory(_) => Some("in memory"),
            Recipe::OnDisk(durable) if durable.is_in_store() => Some("in the store"),
            Recipe::OnDisk(_) => Some("in files of its own"),
            Recipe::ByParameters { .. } => None,
        }
    }

    /// Returns the signature of a shard with these `parameters`, or that of all shards of the kind.
    pub(super) fn signature(&self, parameters: Option<&[u8]>) -> Signature {
        let chosen = parameters.and_then(|given| self.resolve(given));
        chosen.as_ref().unwrap_or(self).signature.clone()
    }

    pub(super) fn first_version_with_sessions(&self) -> Option<u32> {
        if let Some(SessionPlan::Since(version)) = self.sessions {
            Some(version.max(1))
        } else {
            None
        }
    }

    pub(super) fn store_memory_mib(&self) -> Option<u64> {
        if let Recipe::OnDisk(durable) = &self.state { durable.store_memory_mib() } else { None }
    }

    /// Makes the state machine of a replica. `place` gives one on disk its files and threads.
    pub(super) fn make(
        &self,
        shard: ShardId,
        parameters: &[u8],
        place: &dyn Fn(&Durable) -> Made<DurableShards>,
    ) -> Made<Blueprint> {
        self.mistake().map_or(Ok(()), Err)?;
        if let Some(descriptions) = &self.descriptions {
            descriptions.introduce(&self.targets.load());
        }
        let sessions = self.sessions.unwrap_or(SessionPlan::Always);
        let offers_feed = sessions != SessionPlan::Never || self.retention.is_some();
        match &self.state {
            Recipe::InMemory(make) => {
                let options = MemoryOptions { sessions, offers_feed, retention: self.retention };
                Ok(Blueprint::InMemory(make(shard, parameters)?, options))
            }
            Recipe::OnDisk(durable) => {
                let durable = match sessions {
                    _ if durable.has_sessions() => durable.clone(),
                    SessionPlan::Always => durable.clone().with_sessions_from_start(),
                    SessionPlan::Since(version) => durable.clone().with_sessions_since(version),
                    SessionPlan::Never => durable.clone(),
                };
                let offers_feed = offers_feed || durable.has_retention();
                let mut shards = place(&durable.with_retention(self.retention))?;
                shards.offers_feed = offers_feed;
                Ok(Blueprint::Durable(shards))
            }
            Recipe::ByParameters { choose, .. } => {
                let chosen = self.pass_choices_to(choose(parameters)?);
                let (retention, sessions) =
                    (chosen.retention.or(self.retention), chosen.sessions.or(self.sessions));
                let targets = self.targets.clone();
                Self { retention, sessions, targets, ..chosen }.make(shard, parameters, place)
            }
        }
    }
}

impl App {
    /// Tells each kind the typed ones, to which its shards may send messages. This must precede their start.
    pub(crate) fn introduce_kinds(&self) {
        let fixed = self.fixed.iter().filter(|(shards, ..)| !shards.is_empty());
        let fixed = fixed.map(|(shards, _, kind)| (KindId::Fixed(shards.start), kind));
        let created = self.kinds.iter().map(|(name, kind)| (KindId::Created(name.clone()), kind));
        let typed =
            fixed.chain(created).filter_map(|(id, kind)| Some((id, kind.descriptions.clone()?)));
        let targets = Arc::new(Vec::from_iter(typed));
        for kind in self.all_kinds() {
            kind.targets.store(targets.clone());
        }
    }
}

/// Boxes `machine` unless it is a box already, because a second one would slow down every call.
fn boxed<M: StateMachine>(machine: M) -> Box<dyn StateMachine> {
    let any: Box<dyn Any> = Box::new(machine);
    match any.downcast::<Box<dyn StateMachine>>() {
        Ok(inner) => *inner,
        Err(any) => any.downcast::<M>().expect("the box holds an `M`") as Box<dyn StateMachine>,
    }
}

impl From<Durable> for Kind {
    fn from(durable: Durable) -> Self {
        Self::new(Recipe::OnDisk(durable))
    }
}

impl From<Log> for Kind {
    fn from(log: Log) -> Self {
        let calls = if log.is_pure { Calls::Log } else { Calls::Unknown };
        Self { signature: calls.into(), ..Durable::from(log).into() }
    }
}

#[cfg(feature = "store")]
impl From<crate::store::Store> for Kind {
    fn from(store: crate::store::Store) -> Self {
        let calls = if store.is_built_in { Calls::Store } else { Calls::Unknown };
        Self { signature: calls.into(), ..Durable::from(store).into() }
    }
}

coracle_base::opaque_debug!(Kind);
