//! The operations on one shard of [`Alarms`], and their checks.
//!
//! Clients trim only events that one of them has read, so the [`History`] gets every event.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle::{Consistency, Error, Event, Shard, Start};
use futures_util::future::join_all;

use super::machines::{Alarms, Change, Command, State};
use super::writes::Writes;
use crate::app::{Stop, User};
use crate::clock::UNIX_START_MS;
use crate::settings::log_uniform;

/// Long enough that some timers outlast several faults.
const DELAY_MS_MAX: u64 = 4000;

#[derive(Default)]
pub(super) struct History {
    writes: Writes,
    /// The feed, from its first event on.
    events: RefCell<Vec<Change>>,
    /// The replies of all writes and reads.
    states: RefCell<Vec<State>>,
    /// The highest trim that was requested, and the highest that was acknowledged.
    trim_requested: Cell<u64>,
    trim_done: Cell<u64>,
    /// The acknowledged positions. Each is stored under its own number.
    positions: RefCell<BTreeSet<u64>>,
    /// The time by which the last alarm is due, unless a clock was ahead when it was set.
    last_due_ms: Cell<u64>,
}

impl History {
    pub(super) async fn step(&self, shard: &Shard<Alarms>, user: &mut User) -> Result<(), Stop> {
        let known = user.rng.u64(1..=self.next());
        match user.rng.u8(..12) {
            0 => drop(self.read(shard).await?),
            1..4 => self.follow(shard, user).await?,
            4 => {
                self.trim_requested.update(|it| it.max(known));
                shard.trim(known).await?;
                self.trim_done.update(|it| it.max(known));
                user.world.count("services.trimmed");
            }
            5 => {
                shard.store_position(&known.to_string(), known).await?;
                self.positions.borrow_mut().insert(known);
            }
            _ => {
                let count = user.rng.u8(1..4);
                let draw = |_| {
                    (
                        log_uniform(&mut user.rng, 1, DELAY_MS_MAX),
                        user.rng.u8(..3) == 0,
                        user.rng.u8(..4) == 0,
                    )
                };
                let alarms = Vec::from_iter((0..count).map(draw));
                let results =
                    join_all(alarms.into_iter().map(|it| self.set(shard, user, it))).await;
                results.into_iter().collect::<Result<(), _>>()?;
            }
        }
        Ok(())
    }

    /// Returns the number of the first event that no client has read.
    fn next(&self) -> u64 {
        self.events.borrow().len() as u64 + 1
    }

    async fn set(
        &self,
        shard: &Shard<Alarms>,
        user: &User,
        (delay_ms, replaces, is_refused): (u64, bool, bool),
    ) -> Result<(), Stop> {
        let write = |id| shard.write(&Command::Set { id, delay_ms, replaces, is_refused });
        let result = self.writes.make(write).await;
        let due_ms = UNIX_START_MS + user.world.now().as_millis() as u64 + delay_ms;
        self.last_due_ms.update(|it| it.max(due_ms));
        match result {
            Err(Error::Refused(_)) if is_refused => user.world.count("services.refused"),
            state => self.states.borrow_mut().push(state?),
        }
        Ok(())
    }

    async fn read(&self, shard: &Shard<Alarms>) -> Result<State, Stop> {
        let least = self.states.borrow().iter().map(|it| it.events).fold(self.next() - 1, u64::max);
        let state = shard.read(&()).await?;
        Stop::unless(state.events >= least, || format!("{state:?} was read after event {least}"))?;
        self.states.borrow_mut().push(state.clone());
        Ok(state)
    }

    /// Follows the feed for a while, on the leader or on any replica.
    async fn follow(&self, shard: &Shard<Alarms>, user: &mut User) -> Result<(), Stop> {
        let stored = self.positions.borrow().last().copied().filter(|_| user.rng.bool());
        let mut next = stored.unwrap_or(self.next().saturating_sub(user.rng.u64(..8)).max(1));
        let start = stored.map_or(next.into(), |it| Start::Stored(it.to_string()));
        // A stale replica may not have the position yet.
        let is_stale = stored.is_none() && user.rng.bool();
        let consistency = if is_stale { Consistency::Stale } else { Consistency::Linearizable };
        let limit = Duration::from_millis(log_uniform(&mut user.rng, 20, 1000));
        let follow = async {
            let mut events = match shard.with_consistency(consistency).follow(start).await {
                Ok(events) => events,
                Err(error) => return self.check_error(error, next, user),
            };
            while let Some(event) = events.next().await {
                match event {
                    Ok(event) => self.note(&event, next)?,
                    Err(error) => return self.check_error(error, next, user),
                }
                user.world.count(stored.map_or("services.followed", |_| "services.resumed"));
                next += 1;
            }
            Err(Stop::Violation("the feed ended without an error".to_owned()))
        };
        user.within(limit, follow).await.unwrap_or(Ok(()))
    }

    /// Checks the error of a reader that needs the event `next`.
    fn check_error(&self, error: Error<String>, next: u64, user: &User) -> Result<(), Stop> {
        let Error::Gone { first, .. } = error else { return Err(error.into()) };
        user.world.count("services.gone");
        let is_trimmed = next < first && first <= self.trim_requested.get();
        Stop::unless(is_trimmed, || format!("event {next} is gone, and the first is {first}"))
    }

    fn note(&self, event: &Event<Change>, next: u64) -> Result<(), Stop> {
        Stop::unless(event.number == next, || format!("{event:?} came in place of event {next}"))?;
        if next == self.next() {
            self.events.borrow_mut().push(event.value);
        }
        let known = self.events.borrow()[next as usize - 1];
        Stop::unless(event.value == known, || format!("{event:?} was {known:?} before"))
    }

    pub(super) async fn check(&self, shard: &Shard<Alarms>, user: &User) -> Result<(), Stop> {
        let state = self.read(shard).await?;
        for event in shard.read_feed(self.next()).await? {
            self.note(&event, self.next())?;
        }
        self.replay()?;
        if state.pending.values().any(|due_ms| *due_ms <= self.last_due_ms.get()) {
            return Err(Stop::Unfinished(format!("an alarm has not rung: {state:?}")));
        }
        let info = shard.feed_info().await?;
        let trims = self.trim_done.get()..=self.trim_requested.get().max(1);
        Stop::unless(trims.contains(&info.first.0), || format!("{info:?} after trims {trims:?}"))?;
        for position in self.positions.borrow().iter() {
            let is_kept =
                info.positions.get(&position.to_string()).is_some_and(|it| it.0 == *position);
            Stop::unless(is_kept, || format!("{info:?} lacks the position {position}"))?;
        }
        self.events.borrow().iter().for_each(|event| {
            user.world.count(match event {
                Change::Set { cancelled: None, .. } => "services.set",
                Change::Set { .. } => "services.cancelled",
                Change::Rang { .. } => "services.rang",
            });
        });
        Ok(())
    }

    /// Computes the state after each event, and compares it with the replies.
    fn replay(&self) -> Result<(), Stop> {
        let (mut pending, mut ids, mut after) =
            (BTreeMap::new(), Vec::new(), vec![BTreeMap::new()]);
        for event in self.events.borrow().iter() {
            let is_valid = match *event {
                Change::Set { id, due_ms, cancelled } => {
                    ids.push(id);
                    pending.insert(id, due_ms);
                    cancelled.is_none_or(|id| pending.remove(&id).is_some())
                }
                Change::Rang { id, at_ms } => pending.remove(&id).is_some_and(|due| due <= at_ms),
            };
            Stop::unless(is_valid, || format!("{event:?} with the deadlines {:?}", after.last()))?;
            after.push(pending.clone());
        }
        self.writes.check(ids)?;
        self.states.borrow().iter().try_for_each(|state| {
            let of_feed = after.get(state.events as usize);
            Stop::unless(of_feed == Some(&state.pending), || {
                format!("a reply was {state:?}, but the feed gives {of_feed:?}")
            })
        })
    }
}
