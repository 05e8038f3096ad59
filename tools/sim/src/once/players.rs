//! [`Players`]: the clients of the [lotteries](super::lottery), and the final check of all that they have seen.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle::error::ClientError;
use coracle::{Consistency, Error, Event, Shard};
use coracle_base::ShardId;
use fastrand::Rng;
use futures_util::future::join_all;

use super::lottery::{Cause, Lottery, NAMES, PANIC_PREFIX, Play, Step, View};
use super::model::{Model, check_link};
use super::outside;
use crate::app::{AppWorkload, Stop, User};
use crate::settings::{log_uniform, one_of};
use crate::tenants::Tenants;

/// Long enough that some timers outlast their leader.
const DELAY_MS_MAX: u64 = 2000;

/// The most plays that a client has in flight.
const PLAYS_AT_ONCE_MAX: u8 = 8;

pub(super) struct Players {
    tenants: Rc<Tenants>,
    shards: [History; NAMES.len()],
    last_id: Cell<u64>,
    /// The size of the largest entry.
    entry_bytes: u16,
    /// One play in this many has an outcome that exceeds an entry. Each makes the leader add spare entries.
    large_one_in: u32,
}

type Reply = Result<View, View>;

/// The clients' record of one shard.
#[derive(Default)]
struct History {
    model: RefCell<Model>,
    /// The most steps that any client has seen.
    steps_seen: Cell<u64>,
    /// The states that clients were shown, and by what.
    views: RefCell<Vec<(&'static str, View)>>,
    /// The number of steps and the chain in the text of each panic.
    panics: RefCell<Vec<(u64, u64)>>,
    /// The plays whose fates are known.
    fates: RefCell<BTreeMap<u64, Fate>>,
    /// The plays with request ids, and the first result of each.
    requests: RefCell<Vec<(Play, Option<Reply>)>>,
    /// The plays of each producer, in its order.
    produced: RefCell<Vec<Vec<u64>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// With the number of its step, if that is known.
    Applied(Option<u64>),
    NotApplied,
}

impl Players {
    pub(super) fn new(tenants: &Rc<Tenants>) -> Self {
        let Tenants { world, settings, .. } = &**tenants;
        Self {
            tenants: tenants.clone(),
            shards: Default::default(),
            last_id: Cell::new(0),
            entry_bytes: settings.limits(world.seed()).payload_bytes_max.min(16 << 10) as u16,
            large_one_in: one_of(&mut world.rng_for("ballast"), &[12, 60, u32::MAX]),
        }
    }

    fn draw(&self, shard: u8, rng: &mut Rng) -> Play {
        self.last_id.update(|id| id + 1);
        let is_large = rng.u32(..self.large_one_in) == 0;
        let is_delayed = rng.u8(..6) == 0;
        Play {
            shard,
            cause: Cause::Client(self.last_id.get()),
            adds: one_of(rng, &[0, 1, 3, 16]),
            takes: one_of(rng, &[0, 1, 1, 12]),
            ballast_bytes: if is_large {
                rng.u16(self.entry_bytes..3 * self.entry_bytes)
            } else {
                0
            },
            delay_ms: if is_delayed { Some(log_uniform(rng, 1, DELAY_MS_MAX)) } else { None },
            target: one_of(rng, &[None, None, None, None, Some(0), Some(1)]),
        }
    }

    async fn act(&self, user: &mut User) -> Result<(), Stop> {
        let rng = &mut user.rng.fork();
        let at = rng.u8(..NAMES.len() as u8);
        let (history, shard) = (&self.shards[usize::from(at)], &open(user, at).await?);
        let draw_plays = |rng: &mut Rng| -> Vec<Play> {
            (0..rng.u8(1..=PLAYS_AT_ONCE_MAX)).map(|_| self.draw(at, rng)).collect()
        };
        let consistency = one_of(rng, &[Consistency::Linearizable, Consistency::Stale]);
        match rng.u8(..12) {
            0 => history.read(shard, consistency).await.map(drop),
            1 | 2 => history.follow(&shard.with_consistency(consistency), user).await,
            3 | 4 => history.request(shard, self.draw(at, rng), user).await,
            5 => history.produce(shard, draw_plays(rng), user).await,
            _ => {
                let plays = draw_plays(rng);
                let writes = join_all(plays.iter().map(|play| history.write(shard, play, user)));
                // This read meets the outcomes of the writes while they are in flight.
                let read = async {
                    user.world.sleep(Duration::from_micros(log_uniform(rng, 1, 20_000))).await;
                    history.read(shard, consistency).await.map(drop)
                };
                let (mut results, read) = futures_util::join!(writes, read);
                results.push(read);
                results.sort_by_key(|result| !matches!(result, Err(Stop::Violation(_))));
                results.into_iter().collect()
            }
        }
    }

    async fn check_all(&self, user: &User) -> Result<(), Stop> {
        // A message or a returned one may show a state of the other shard, so both feeds must be at rest.
        let lengths = self.shards.each_ref().map(|history| history.model.borrow().len());
        for (at, history) in (0..).zip(&self.shards) {
            history.read_all(&open(user, at).await?).await?;
        }
        let models = self.shards.each_ref().map(|history| history.model.borrow());
        if lengths != models.each_ref().map(|model| model.len()) {
            return Err(Stop::Unfinished("the feeds are still growing".to_owned()));
        }
        for (from, history) in (0..).zip(&self.shards) {
            history.check()?;
            for (to, target) in (0..).zip(&models) {
                check_link((from, &models[usize::from(from)]), (to, target))?;
            }
        }
        for step in models.iter().flat_map(|model| &model.steps) {
            count(step, user);
        }
        Ok(())
    }

    /// Adds the check of who has called `apply`. Damage that has cost a shard its quorum excuses the rest.
    fn judge(&self, result: Result<(), Stop>) -> Result<(), Stop> {
        match (outside::take_wrong(), result) {
            (Some(wrong), _) => Err(Stop::Violation(wrong)),
            (_, Err(Stop::Violation(_))) if self.tenants.replicas.borrow().has_excused() => Ok(()),
            (_, result) => result,
        }
    }
}

impl AppWorkload for Players {
    async fn step(&self, user: &mut User) -> Result<(), Stop> {
        self.judge(self.act(user).await)
    }

    async fn check(&self, user: &mut User) -> Result<(), Stop> {
        self.judge(self.check_all(user).await)
    }
}

async fn open(user: &User, at: u8) -> Result<Shard<Lottery>, Stop> {
    Ok(user.client.shard(ShardId(at.into())).await?)
}

fn id_of(play: &Play) -> u64 {
    let Cause::Client(id) = play.cause else { unreachable!("a client has drawn {play:?}") };
    id
}

fn count(step: &Step, user: &User) {
    user.world.count(match step.cause {
        Cause::Client(_) => "once.played",
        Cause::Timer(_) => "once.fired",
        Cause::Message { .. } => "once.received",
        Cause::Returned { refusal: Some(_), .. } => "once.returned_refused",
        Cause::Returned { refusal: None, .. } => "once.returned_panicked",
    });
    user.world.count(if step.rules == 1 { "once.first_rules" } else { "once.second_rules" });
    if step.ballast_bytes > 0 {
        user.world.count("once.large");
    }
}

impl History {
    /// Records a state that `witness` has shown. It must have at least `steps_min` steps.
    fn note(&self, witness: &'static str, view: View, steps_min: u64) -> Result<(), Stop> {
        self.views.borrow_mut().push((witness, view));
        self.steps_seen.update(|steps| steps.max(view.steps));
        Stop::unless(view.steps >= steps_min, || {
            format!("{witness} has seen {view:?}, but needs {steps_min} steps")
        })
    }

    /// Records the result of a play that began after `steps_min` steps. Returns `None` after a panic.
    fn note_result(
        &self,
        play: &Play,
        steps_min: u64,
        result: Result<View, Error<View>>,
        user: &User,
    ) -> Result<Option<Result<View, View>>, Stop> {
        match result {
            Ok(view) => {
                self.fates.borrow_mut().insert(id_of(play), Fate::Applied(Some(view.steps)));
                self.note("a reply", view, steps_min + 1)?;
                Ok(Some(Ok(view)))
            }
            Err(Error::Refused(view)) => {
                user.world.count("once.refused");
                self.fates.borrow_mut().insert(id_of(play), Fate::NotApplied);
                self.note("a refusal", view, steps_min)?;
                Ok(Some(Err(view)))
            }
            Err(Error::NotApplied(ClientError::Rejected(reason))) => {
                user.world.count("once.panicked");
                let seen = state_in(&reason).filter(|(steps, _)| *steps >= steps_min);
                let wrong = || format!("{play:?} is rejected after step {steps_min}: {reason}");
                self.panics.borrow_mut().push(seen.ok_or_else(|| Stop::Violation(wrong()))?);
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn write(&self, shard: &Shard<Lottery>, play: &Play, user: &User) -> Result<(), Stop> {
        let steps_min = self.steps_seen.get();
        let result = shard.write(play).await;
        if let Err(Error::NotApplied(_)) = result {
            self.fates.borrow_mut().insert(id_of(play), Fate::NotApplied);
        }
        self.note_result(play, steps_min, result, user).map(drop)
    }

    /// Sends a recent request again, or `new` with a new id.
    async fn request(
        &self,
        shard: &Shard<Lottery>,
        new: Play,
        user: &mut User,
    ) -> Result<(), Stop> {
        let count = self.requests.borrow().len();
        let number = if count > 0 && user.rng.bool() {
            user.rng.usize(count.saturating_sub(3)..count)
        } else {
            self.requests.borrow_mut().push((new, None));
            count
        };
        let play = self.requests.borrow()[number].0.clone();
        // A repetition shows the state of the first attempt.
        let steps_min = if number == count { self.steps_seen.get() } else { 0 };
        let result = shard.write_with_id(number.to_string(), &play).await;
        let Some(result) = self.note_result(&play, steps_min, result, user)? else { return Ok(()) };
        let earlier = self.requests.borrow_mut()[number].1.replace(result);
        let Some(earlier) = earlier else { return Ok(()) };
        user.world.count("once.repeated");
        Stop::unless(earlier == result, || format!("{play:?} gets {earlier:?}, then {result:?}"))
    }

    async fn produce(
        &self,
        shard: &Shard<Lottery>,
        plays: Vec<Play>,
        user: &User,
    ) -> Result<(), Stop> {
        self.produced.borrow_mut().push(plays.iter().map(id_of).collect());
        let mut producer = shard.producer();
        let sending = async {
            for play in &plays {
                producer.write(play).await?;
            }
            producer.flush().await
        };
        // That includes the refusal of any play.
        sending.await.map_err(|error| Stop::Unfinished(error.to_string()))?;
        user.world.count("once.produced");
        self.fates.borrow_mut().extend(plays.iter().map(|it| (id_of(it), Fate::Applied(None))));
        Ok(())
    }

    async fn read(&self, shard: &Shard<Lottery>, how: Consistency) -> Result<View, Stop> {
        let steps_min = if how == Consistency::Linearizable { self.steps_seen.get() } else { 0 };
        let view = shard.with_consistency(how).read(&()).await?;
        self.note("a read", view, steps_min)?;
        Ok(view)
    }

    /// Follows the feed for a while, from shortly before the last event that any client has read.
    async fn follow(&self, shard: &Shard<Lottery>, user: &mut User) -> Result<(), Stop> {
        let first = self.model.borrow().len().saturating_sub(user.rng.u64(..8)) + 1;
        let limit = Duration::from_millis(log_uniform(&mut user.rng, 20, 500));
        let follow = async {
            let mut events = shard.follow(first).await?;
            while let Some(event) = events.next().await {
                self.note_event(event?)?;
                user.world.count("once.followed");
            }
            Err(Stop::Violation("the feed ended without an error".to_owned()))
        };
        user.within(limit, follow).await.unwrap_or(Ok(()))
    }

    fn note_event(&self, Event { number, value: step, .. }: Event<Step>) -> Result<(), Stop> {
        Stop::unless(number == step.before.steps + 1, || format!("event {number} is {step:?}"))?;
        self.steps_seen.update(|steps| steps.max(number));
        let mut model = self.model.borrow_mut();
        match model.steps.get(number as usize - 1) {
            Some(known) => Stop::unless(*known == step, || format!("{step:?} was {known:?}")),
            None => model.apply(step),
        }
    }

    /// Reads the state, and the feed up to it.
    async fn read_all(&self, shard: &Shard<Lottery>) -> Result<(), Stop> {
        let view = self.read(shard, Consistency::Linearizable).await?;
        let read = || self.model.borrow().len();
        while read() < view.steps {
            let events = shard.read_feed(read() + 1).await?;
            Stop::unless(!events.is_empty(), || format!("{view:?} has {} events", read()))?;
            for event in events {
                self.note_event(event)?;
            }
        }
        Ok(())
    }

    /// Compares all that the clients have seen with the history. Ends unfinished while a timer is pending.
    fn check(&self) -> Result<(), Stop> {
        let model = self.model.borrow();
        for (witness, view) in self.views.borrow().iter() {
            model.check(witness, *view)?;
        }
        for &(steps, chain) in self.panics.borrow().iter() {
            let own = model.view(steps);
            Stop::unless(own.is_some_and(|own| own.chain == chain), || {
                format!("a panic has seen the chain {chain}, but the history has {own:?}")
            })?;
        }
        for (id, fate) in self.fates.borrow().iter() {
            let step = model.plays.get(id).copied();
            let fits = match *fate {
                Fate::Applied(None) => step.is_some(),
                Fate::Applied(told) => step == told,
                Fate::NotApplied => step.is_none(),
            };
            Stop::unless(fits, || format!("play {id} was told {fate:?}, but is step {step:?}"))?;
        }
        for ids in self.produced.borrow().iter() {
            let steps = Vec::from_iter(ids.iter().filter_map(|id| model.plays.get(id)));
            Stop::unless(steps.is_sorted(), || format!("a producer has the steps {steps:?}"))?;
        }
        match model.timers.first() {
            Some(number) => Err(Stop::Unfinished(format!("step {number} has a pending timer"))),
            None => Ok(()),
        }
    }
}

/// Returns the number of steps and the chain that the text of a panic names.
fn state_in(reason: &str) -> Option<(u64, u64)> {
    let (_, state) = reason.split_once(PANIC_PREFIX)?;
    let (steps, chain) = state.split_once(' ')?;
    Some((steps.parse().ok()?, chain.parse().ok()?))
}
