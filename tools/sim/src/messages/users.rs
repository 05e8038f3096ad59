//! [`Senders`]: the clients that order letters, delete a shard and move replicas, and the final check.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle::error::ClientError;
use coracle::{Consistency, Error, Log, Shard};
use coracle_base::{NodeId, ShardId};
use coracle_shard::services::mail::{Entry, Question, Receipt, Summary, Wire};
use fastrand::Rng;

use super::office::{Command, Counts, KINDS, Office, Order};
use super::witness::{self, LOG, MORTAL, NOBODY};
use crate::app::{AppWorkload, Stop, User};
use crate::cluster::Cluster;
use crate::settings::{log_uniform, one_of};
use crate::tenants::Tenants;

/// The shards that are never deleted: the fixed ones, and a created one of each kind.
const KEPT: [&str; 4] = ["first/0-of-1", "second/0-of-1", KINDS[0], KINDS[1]];

/// The number of letters after which the orders of a run are small.
const LETTERS_MAX: u32 = 1500;

pub(super) struct Senders {
    tenants: Rc<Tenants>,
    cluster: Rc<RefCell<Cluster>>,
    requests: RefCell<Vec<Request>>,
    /// If this is false, not even a deleted sender may lose a letter.
    forces_deletions: bool,
}

#[derive(Clone)]
struct Request {
    from: &'static str,
    order: Order,
    /// If set, the request is not repeated.
    short_lifetime: Option<Duration>,
    /// The first reply or refusal that a client has seen.
    result: Option<Result<u64, String>>,
}

impl Senders {
    pub(super) fn new(tenants: &Rc<Tenants>, cluster: &Rc<RefCell<Cluster>>) -> Self {
        let forces_deletions = tenants.world.rng_for("forced deletions").bool();
        let (tenants, cluster) = (tenants.clone(), cluster.clone());
        Self { tenants, cluster, requests: RefCell::default(), forces_deletions }
    }

    /// Returns [`MORTAL`] if it exists, or a shard of [`KEPT`] after creating it if necessary.
    async fn open(&self, user: &User, name: &str) -> Result<Shard<Office>, Stop> {
        Ok(match KEPT[..2].iter().position(|it| *it == name) {
            Some(at) => user.client.shard(ShardId(at as u32)).await?,
            None if name == MORTAL => user.client.shard(name).await?,
            None => user.client.create(name, name).await?,
        })
    }

    fn draw(&self, rng: &mut Rng) -> Request {
        let requests = self.requests.borrow();
        let letters: u32 = requests.iter().map(|it| it.order.letters << it.order.rounds).sum();
        let (letters, rounds) = match rng.u8(..24) {
            _ if letters > LETTERS_MAX => (1, 0),
            0 => (rng.u32(1..4), rng.u8(3..8)),
            1 => (log_uniform(rng, 10, 1200) as u32, 0),
            _ => (rng.u32(1..5), rng.u8(..2)),
        };
        let to = match rng.u8(..12) {
            0 => one_of(rng, &[NOBODY, LOG]),
            1..5 => MORTAL,
            _ => one_of(rng, &KEPT),
        };
        let order = Order {
            request: requests.len() as u64,
            to: to.into(),
            letters,
            rounds,
            refuses_one_in: one_of(rng, &[1, 2, 7, 100, 100, 100]),
            delay_ms: (rng.u8(..6) == 0).then(|| rng.u64(..2000)),
            is_refused: rng.u8(..8) == 0,
        };
        let short_lifetime = (rng.u8(..4) == 0).then(|| Duration::from_millis(rng.u64(1..500)));
        // The ids of a shard are deleted with it, so its requests cannot be repeated.
        let from = if short_lifetime.is_some() && rng.bool() { MORTAL } else { one_of(rng, &KEPT) };
        Request { from, order, short_lifetime, result: None }
    }

    /// Sends a request for the first time, or again.
    async fn send(&self, user: &mut User, number: usize) -> Result<(), Stop> {
        let Request { from, mut order, short_lifetime, result } =
            self.requests.borrow()[number].clone();
        match &*order.to {
            LOG => drop(user.client.create::<Log>(LOG, LOG).await?),
            to if KEPT.contains(&to) => drop(self.open(user, to).await?),
            _ => {}
        }
        let shard = self.open(user, from).await?;
        let shard = short_lifetime.map_or(shard.clone(), |it| shard.with_id_lifetime(it));
        let is_other = result.is_some() && user.rng.u8(..4) == 0;
        order.letters += u32::from(is_other);
        let new = match shard.write_with_id(number.to_string(), &Command::Order(order)).await {
            Err(Error::NotApplied(ClientError::IdInUse)) => {
                user.world.count("messages.id_in_use");
                return Stop::unless(is_other, || format!("the id of request {number} is in use"));
            }
            Err(Error::NotApplied(ClientError::CannotSend)) => {
                user.world.count("messages.id_postponed");
                return Stop::unless(from == MORTAL, || format!("{from} cannot send"));
            }
            Ok((index, _)) => Ok(index),
            Err(Error::Refused(reason)) if reason.contains("being deleted") => {
                return Err(Stop::Violation(format!(
                    "a closed outbox has used up request {number}"
                )));
            }
            Err(Error::Refused(reason)) => Err(reason),
            Err(error) => return Err(error.into()),
        };
        user.world.count(if result.is_some() {
            "messages.id_repeated"
        } else {
            "messages.id_answered"
        });
        let first = self.requests.borrow_mut()[number].result.get_or_insert(new.clone()).clone();
        let applied = witness::with(|it| it.index_of(number as u64));
        Stop::unless(!is_other && first == new && applied == new.clone().ok(), || {
            format!(
                "request {number} has the results {first:?} and {new:?}, and was applied at {applied:?}"
            )
        })
    }

    async fn act(&self, user: &mut User) -> Result<(), Stop> {
        let (User { client, rng, world }, count) = (&mut *user, self.requests.borrow().len());
        match rng.u8(..24) {
            0..3 => drop(client.create::<Office>(MORTAL, one_of(rng, &KINDS)).await?),
            3 if self.forces_deletions => drop(client.force_delete_shard(MORTAL).await?),
            3 | 4 => drop(client.delete_shard(MORTAL).await?),
            5 if !self.tenants.is_calm.get() => {
                let shard = client.find_shard(one_of(rng, &[MORTAL, KINDS[0], KINDS[1]])).await?;
                let mut voters =
                    Vec::from_iter((1..=self.tenants.settings.nodes.into()).map(NodeId));
                rng.shuffle(&mut voters);
                voters.truncate(if voters.len() == 3 { rng.usize(2..=3) } else { 3 });
                if let Some(shard) = shard
                    && self.tenants.move_to(&self.cluster, (shard.id, &voters), |_| true).await
                {
                    world.count("messages.moved");
                }
            }
            12 => self.cut(user).await?,
            // This is a deletion whose client crashes after its first step.
            13 if !self.tenants.is_calm.get() => {
                let shard = client.shard::<Office>(MORTAL).await?;
                client.propose(shard.id(), Entry::Close.to_payload()).await?;
            }
            6..12 if count > 0 => {
                let number = rng.usize(count.saturating_sub(8)..count);
                if self.requests.borrow()[number].short_lifetime.is_none() {
                    self.send(user, number).await?;
                }
            }
            _ => {
                let request = self.draw(rng);
                self.requests.borrow_mut().push(request);
                self.send(user, count).await?;
            }
        }
        Ok(())
    }

    /// Reads the kept shards as a backup does, though without a pause of the couriers. If no shard has had
    /// traffic meanwhile, the states must neither lose nor repeat a letter.
    async fn cut(&self, user: &mut User) -> Result<(), Stop> {
        let (mut names, mut shards, mut cut) = (KEPT, Vec::new(), BTreeMap::new());
        user.rng.shuffle(&mut names);
        for name in names {
            let shard = self.open(user, name).await?;
            let before = summary(user, shard.id()).await?;
            let (_, counts) = shard.read(&()).await?;
            shards.push((name, shard.id(), before.traffic, counts));
        }
        for (name, shard, traffic, counts) in shards {
            let after = summary(user, shard).await?;
            if after.traffic != traffic {
                user.world.count("messages.cut_voided");
                return Ok(());
            }
            cut.insert(name, (counts, after.messages));
        }
        if witness::with(|it| it.check_cut(&cut)).map_err(Stop::Violation)? > 0 {
            user.world.count("messages.cut_with_letters");
        }
        Ok(())
    }

    /// Returns the counts of the kept shards, or ends unfinished if a shard has work left.
    async fn settled(&self, user: &User) -> Result<Vec<Counts>, Stop> {
        let mut shards = Vec::new();
        for name in KEPT {
            shards.push(self.open(user, name).await?);
        }
        if let Some(mortal) = user.client.find_shard(MORTAL).await? {
            shards.push(user.client.shard(mortal.id).await?);
        }
        let mut all = Vec::new();
        for shard in &shards {
            let (_, counts) = shard.read(&()).await?;
            let summary = summary(user, shard.id()).await?;
            let senders: Vec<ShardId> =
                ask(user, shard.id(), Question::Senders(ShardId(0))).await?;
            let exists = |id: &ShardId| shards.iter().any(|it| it.id() == *id);
            if counts.timers + summary.messages + summary.closed > 0 || !senders.iter().all(exists)
            {
                let shard = shard.id();
                return Err(Stop::Unfinished(format!(
                    "shard {shard} has {counts:?}, {summary:?}, {senders:?}"
                )));
            }
            for sender in senders {
                let receipt: Receipt = ask(user, shard.id(), Question::Receipt(sender, 0)).await?;
                if !receipt.refusals.is_empty() {
                    let shard = shard.id();
                    return Err(Stop::Unfinished(format!(
                        "shard {shard} keeps refusals for {sender}"
                    )));
                }
            }
            all.push(counts);
        }
        Ok(all)
    }

    async fn check_all(&self, user: &User) -> Result<(), Stop> {
        // A message could pass between two shards while they are asked.
        let counts = self.settled(user).await?;
        if counts != self.settled(user).await? {
            return Err(Stop::Unfinished("letters are still on their way".into()));
        }
        witness::with(|witness| {
            witness.lost(self.forces_deletions).map_or(Ok(()), |it| Err(Stop::Violation(it)))?;
            witness.fates().for_each(|fate| user.world.count(fate));
            KEPT.into_iter().zip(counts).try_for_each(|(name, found)| {
                let expected = witness.counts(name);
                Stop::unless(found == expected, || {
                    format!("{name} has {found:?}, not {expected:?}")
                })
            })
        })
    }

    /// Adds the witness's findings, unless damage has cost a shard its quorum.
    fn judge(&self, result: Result<(), Stop>) -> Result<(), Stop> {
        match witness::with(|it| it.wrong.clone()).map_or(result, |it| Err(Stop::Violation(it))) {
            Err(Stop::Violation(_)) if self.tenants.replicas.borrow().has_excused() => Ok(()),
            result => result,
        }
    }
}

async fn ask<T: Wire + Default>(user: &User, shard: ShardId, it: Question) -> Result<T, Stop> {
    let reply = user.client.query(shard, it.to_payload(), Consistency::Linearizable).await?;
    Ok(T::decode(&reply).unwrap_or_default())
}

async fn summary(user: &User, shard: ShardId) -> Result<Summary, Stop> {
    ask(user, shard, Question::Summary).await
}

impl AppWorkload for Senders {
    async fn step(&self, user: &mut User) -> Result<(), Stop> {
        self.judge(self.act(user).await)
    }

    async fn check(&self, user: &mut User) -> Result<(), Stop> {
        self.judge(self.check_all(user).await)
    }
}
