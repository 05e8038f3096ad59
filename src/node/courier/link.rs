//! [`Courier`]: finds the target of one link, and then settles and delivers in turn.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_engine::limits::{MAIL_BATCH_MESSAGES, MAIL_PAGE};
use coracle_engine::mail::{
    ActiveLink, Cause, Entry, Envelope, Link, Message, Position, Progress, Question, Receipt,
    Report, Stage,
};
use coracle_engine::{Payloads, ShardId, join_all, unless};

use super::links::{Found, Links};
use super::outages::Destination;
use super::stuck::Hindrance;
use super::switchboard::Moving;
use super::{Couriers, decode};
use crate::app::FitCommand;
use crate::client::{ClientEnv, ClientError};
use crate::limits::{COURIER_RETRIES, COURIER_STEPS};
use crate::shards::{Calls, KindReport, Signature};
use crate::typed::format::{self, Shape};

pub(super) struct Courier<'a, E: ClientEnv> {
    couriers: &'a Couriers<E>,
    links: &'a Links<E>,
    name: String,
    /// The turn of the link that this courier serves.
    turn: u64,
    /// The link as of the last answer of its shard.
    link: Link,
    /// The target's last report, if that is newer than `link`.
    receipt: Option<(ShardId, Receipt)>,
    /// How many messages to deliver at a time. A batch is rejected as a whole.
    batch: usize,
    /// The commands of the version in effect on the target, once that has rejected a batch.
    shape: Option<Shape>,
}

/// Why a courier has left its link.
#[derive(Clone, Copy)]
pub(super) enum Departure {
    /// The turn is over.
    Finished,
    /// The link cannot move now.
    Waiting,
    /// The link has more messages, but other links need the slot.
    Busy,
}

/// Why a step has failed.
enum Setback {
    /// Another attempt may succeed, and costs little.
    Passing(String),
    /// The target has kept the courier waiting in vain, and would do the same to other links.
    Silence(String),
    /// The target cannot read the next message.
    Unreadable(String),
}

impl From<String> for Setback {
    fn from(reason: String) -> Self {
        Self::Passing(reason)
    }
}

/// The result of looking for a link's target.
enum Lookup {
    Target(ShardId, Receipt),
    Undeliverable(Cause),
}

/// The next messages of a link, and what their entries need.
struct Batch {
    target: ShardId,
    dropped_senders: u64,
    messages: Vec<Message>,
    /// For each machine of the link, whether the target is known to run another one.
    is_wrong_kind: Vec<bool>,
    fit: Option<FitCommand>,
}

impl<'a, E: ClientEnv> Courier<'a, E> {
    pub(super) fn new(links: &'a Links<E>, ActiveLink { name, link }: ActiveLink) -> Self {
        Self {
            couriers: &links.couriers,
            links,
            name,
            turn: link.turn,
            link,
            receipt: None,
            batch: MAIL_BATCH_MESSAGES,
            shape: None,
        }
    }

    /// Takes steps for as long as the link deserves its slot. `trial` is the outage that the first one tests.
    pub(super) async fn carry(mut self, found: Found, mut trial: Option<Destination>) -> Departure {
        let Couriers { env, outages, slots, busy_slots, .. } = self.couriers;
        if trial.is_some() {
            // A target that is slow to apply a batch must not get it again and again.
            self.batch = 1;
        }
        // A link that has waited before gets one attempt in each sweep.
        let mut failures = if found == Found::InSweep { COURIER_RETRIES } else { 0 };
        let mut moved_at = env.now();
        let mut busy_slot = None;
        let mut steps = 0_u64;
        loop {
            let settled = self.link.stage.settled;
            let result = self.step().await;
            steps += 1;
            if let Some(destination) = trial.take() {
                outages.end_trial(&destination);
            }
            if self.link.turn != self.turn {
                return Departure::Finished;
            }
            if self.link.stage.settled != settled {
                failures = 0;
                moved_at = env.now();
                self.links.stuck.borrow_mut().clear(self.turn);
            }
            if let Some(why) = self.link.why_stopped() {
                self.report(Hindrance::Stopped(&why));
                return Departure::Waiting;
            }
            match result {
                Ok(()) if steps < COURIER_STEPS || busy_slot.is_some() => {}
                Ok(()) => {
                    busy_slot = busy_slots.try_take();
                    if busy_slot.is_none() && slots.is_contended() {
                        return Departure::Busy;
                    }
                }
                Err(Setback::Passing(why)) => {
                    self.report(Hindrance::Passing(&why, moved_at));
                    if failures >= COURIER_RETRIES || slots.is_contended() {
                        return Departure::Waiting;
                    }
                    failures += 1;
                    self.couriers.back_off(failures).await;
                }
                Err(Setback::Silence(why)) => {
                    outages.begin(Destination::of(&self.name, &self.link), &why, env.now());
                    self.report(Hindrance::Passing(&why, moved_at));
                    return Departure::Waiting;
                }
                Err(Setback::Unreadable(why)) => {
                    self.report(Hindrance::Unreadable(&why));
                    return Departure::Waiting;
                }
            }
        }
    }

    fn report(&self, hindrance: Hindrance<'_>) {
        let now = self.couriers.env.now();
        self.links.stuck.borrow_mut().note(self.turn, &self.name, hindrance, now);
    }

    /// Settles what the target has reported, and delivers the next batch.
    async fn step(&mut self) -> Result<(), Setback> {
        let Link { stage: Stage { settled, .. }, abandoned, discards, bound, last, .. } = self.link;
        if settled < abandoned {
            // One report discards many messages, but returns only one.
            let reports = if discards { 1 } else { abandoned - settled };
            return self.give_up(Cause::Stopped, reports).await;
        }
        let lookup = match self.receipt.take() {
            Some((target, receipt)) => Lookup::Target(target, receipt),
            None => self.ask_target().await?,
        };
        let (target, receipt) = match lookup {
            Lookup::Target(target, receipt) => (target, receipt),
            // The messages that are not bound may go to a successor.
            Lookup::Undeliverable(Cause::Deleted) => {
                return self.give_up(Cause::Deleted, bound - settled).await;
            }
            Lookup::Undeliverable(cause) => return self.give_up(cause, last - settled).await,
        };
        let _permit = self.couriers.batches.take().await;
        let dropped_senders = receipt.dropped_senders;
        let progress = self.settle(self.reports(target, receipt)).await?;
        if !progress.messages.is_empty() {
            return self.deliver(target, dropped_senders, progress).await;
        }
        // An empty link keeps its turn only while the target stores refusals.
        let is_empty = self.link.stage.settled == self.link.last && self.link.stop.is_none();
        if progress.is_accepted && is_empty && self.link.turn == self.turn {
            return self.acknowledge(target).await;
        }
        Ok(())
    }

    /// Looks for the target. Stops early if that takes long while other links wait for a slot.
    async fn ask_target(&self) -> Result<Lookup, Setback> {
        let Couriers { env, slots, election_timeout, .. } = self.couriers;
        let slot_is_needed = async {
            env.sleep(*election_timeout).await;
            while !slots.is_contended() {
                env.sleep(*election_timeout / 4).await;
            }
        };
        let began = env.now();
        match unless(pin!(self.look_up()), pin!(slot_is_needed)).await {
            Some(lookup) => lookup.map_err(|error| self.setback(&error, began)),
            None => Err(Setback::Silence("the target has not answered".to_owned())),
        }
    }

    async fn look_up(&self) -> Result<Lookup, ClientError> {
        let (carrier, sender, stage) = (&self.couriers.carrier, self.links.shard, self.link.stage);
        let target = match stage.target {
            Some(target) => target,
            None => match carrier.find(&self.name).await? {
                Some((target, kind)) if kind.machine.calls == Calls::Typed => target,
                Some(_) => return Ok(Lookup::Undeliverable(Cause::WrongKind)),
                None => return Ok(Lookup::Undeliverable(Cause::NoSuchShard)),
            },
        };
        let question = Question::Receipt(sender, stage.settled);
        match carrier.query(target, question.to_payload()).await {
            Err(ClientError::Deleted(_)) if stage.target.is_some() => {
                Ok(Lookup::Undeliverable(Cause::Deleted))
            }
            reply => Ok(Lookup::Target(target, self.read_receipt(&reply?).await?)),
        }
    }

    /// Decodes a receipt. Fails if the target may have dropped the position of this very shard, because its
    /// messages would then be applied again.
    async fn read_receipt(&self, reply: &[u8]) -> Result<Receipt, ClientError> {
        let receipt: Receipt = decode(reply).map_err(ClientError::UnreadableReply)?;
        if receipt.position.is_none() && receipt.dropped_senders > 0 {
            let sender = self.links.shard;
            if !self.couriers.carrier.deleted_among(&[sender]).await?.is_empty() {
                return Err(ClientError::Deleted(sender));
            }
        }
        Ok(receipt)
    }

    /// Classifies the failure of a request to the target that `began` at this time.
    fn setback(&self, error: &ClientError, began: Duration) -> Setback {
        let Couriers { env, election_timeout, .. } = self.couriers;
        if env.now() >= began + *election_timeout {
            Setback::Silence(error.to_string())
        } else {
            Setback::Passing(error.to_string())
        }
    }

    /// Returns the first reports about `receipt`: one for each refusal, and one for the rest. Each comes with
    /// the stage that it expects.
    fn reports(&self, target: ShardId, receipt: Receipt) -> Vec<(Stage, Report)> {
        let Receipt { mut position, is_inherited, original, refusals, until, .. } = receipt;
        let mut stage = self.link.stage;
        // A copy from before the first message has lost all that its predecessor has had.
        let is_copy = original.is_some_and(|original| original != target);
        let knows_link = position.is_some_and(|position| position.epoch >= stage.epoch);
        if stage.target.is_none() && self.link.confirmed > 0 && is_copy && !knows_link {
            position = Some(Position { epoch: stage.epoch, ..Position::default() });
        }
        if let Some(Position { epoch, .. }) = position
            && is_inherited
            && self.link.bound == 0
            && epoch >= stage.epoch
        {
            return vec![(stage, Report::Inherited(epoch))];
        }
        let mut reports = Vec::new();
        if position.is_some_and(|position| position.epoch == stage.epoch) {
            for refusal in refusals {
                let settled = refusal.number;
                reports.push((stage, Report::Reached(target, position, settled, Some(refusal))));
                stage = Stage { target: Some(target), settled, ..stage };
            }
        }
        reports.push((stage, Report::Reached(target, position, until, None)));
        reports.truncate(MAIL_PAGE);
        reports
    }

    /// Takes up to `count` messages out of the link. Even a link without any takes note of the `cause`.
    async fn give_up(&mut self, cause: Cause, count: u64) -> Result<(), Setback> {
        let _permit = self.couriers.batches.take().await;
        let first = self.link.stage;
        let reports = (0..count.clamp(1, MAIL_PAGE as u64)).map(|taken| {
            (Stage { settled: first.settled + taken, ..first }, Report::Undeliverable(cause))
        });
        self.settle(reports.collect()).await?;
        Ok(())
    }

    /// Passes `reports` to the link's shard, and returns its last answer.
    async fn settle(&mut self, reports: Vec<(Stage, Report)>) -> Result<Progress, Setback> {
        let _moving = self.begin_move().await;
        let mut replies = Vec::new();
        for (stage, report) in reports {
            let entry = Entry::Settle(self.name.clone(), stage, report);
            replies.push(self.couriers.propose::<Progress>(self.links.shard, &entry));
        }
        // A busy core may refuse some of them.
        let newest = join_all(replies).await.into_iter().reduce(|older, newer| newer.or(older));
        let Some(progress) = newest.transpose()? else { return Ok(Progress::default()) };
        let before = std::mem::replace(&mut self.link, progress.link.unwrap_or_default());
        if !progress.is_accepted && self.link == before {
            return Err(Setback::Passing("its report was not accepted".to_owned()));
        }
        Ok(progress)
    }

    async fn deliver(
        &mut self,
        target: ShardId,
        dropped_senders: u64,
        Progress { messages, machines, .. }: Progress,
    ) -> Result<(), Setback> {
        let Couriers { env, carrier, app, .. } = self.couriers;
        let began = env.now();
        let kind = carrier.kind_of(target).await.map_err(|error| self.setback(&error, began))?;
        let kind = kind.as_deref();
        let batch = Batch {
            target,
            dropped_senders,
            messages,
            is_wrong_kind: machines.iter().map(|machine| is_wrong_kind(machine, kind)).collect(),
            fit: kind.and_then(|kind| app.fit_command(&kind.name)),
        };
        let _moving = self.begin_move().await;
        let began = env.now();
        match self.propose_batch(&batch).await {
            Ok(receipt) => {
                self.receipt = Some((target, receipt));
                self.batch = (2 * self.batch).min(MAIL_BATCH_MESSAGES);
                Ok(())
            }
            Err(ClientError::Rejected(reason)) => Err(Setback::Unreadable(reason)),
            Err(error) => Err(self.setback(&error, began)),
        }
    }

    /// Proposes the first messages of `batch`. Fails with `Rejected` only if the very first is rejected.
    async fn propose_batch(&mut self, batch: &Batch) -> Result<Receipt, ClientError> {
        let carrier = &self.couriers.carrier;
        loop {
            let count = batch.messages.len().min(self.batch);
            match carrier.propose(batch.target, self.entries(batch, count)).await {
                // During a rollout, this program may write fields that are still empty, and that the
                // target lacks.
                Err(ClientError::Rejected(_)) if self.shape.is_none() => {
                    let reply = carrier.query(batch.target, format::SHAPES_QUERY.into()).await?;
                    let (_, commands, _) = format::decode_shapes(&reply).unwrap_or_default();
                    self.shape = Some(commands);
                }
                // The first message alone may be readable, or find room.
                Err(
                    ClientError::Rejected(_)
                    | ClientError::OutOfMemory
                    | ClientError::NoSpace
                    | ClientError::LogFull,
                ) if count > 1 => self.batch = 1,
                reply => return self.read_receipt(&reply?).await,
            }
        }
    }

    /// Returns the entries for the first `count` messages of `batch`.
    fn entries(&self, batch: &Batch, count: usize) -> Payloads {
        let Link { stage: Stage { epoch, settled, .. }, confirmed, withdrawn, .. } = self.link;
        let Couriers { core, env, .. } = self.couriers;
        let (sender, dropped_senders) = (self.links.shard, batch.dropped_senders);
        let is_urgent = core.errand(sender).is_some_and(|errand| errand.is_urgent(env.unix_ms()));
        let entries = (settled + 1..).zip(&batch.messages[..count]).map(|(number, message)| {
            let envelope = Envelope { sender, epoch, number, settled, confirmed, dropped_senders };
            let entry = if batch.is_wrong_kind.get(message.machine as usize) == Some(&true) {
                Entry::Skip(envelope, Cause::WrongKind)
            } else if number == withdrawn {
                Entry::Skip(envelope, Cause::Withdrawn)
            } else if is_urgent {
                Entry::Urgent(envelope, self.fitted(&message.command, batch.fit))
            } else {
                Entry::Deliver(envelope, self.fitted(&message.command, batch.fit))
            };
            entry.to_payload()
        });
        entries.collect()
    }

    /// Returns `command` as the target's version would write it, if that has been necessary.
    fn fitted(&self, command: &Bytes, fit: Option<FitCommand>) -> Bytes {
        let (Some(fit), Some(shape)) = (fit, &self.shape) else { return command.clone() };
        let mut command = command.to_vec();
        fit(&mut command, shape);
        command.into()
    }

    /// Lets the target drop the refusals that the link has settled. No later message may tell it so.
    async fn acknowledge(&mut self, target: ShardId) -> Result<(), Setback> {
        let Couriers { env, carrier, .. } = self.couriers;
        let Stage { epoch, settled, .. } = self.link.stage;
        let entry = Entry::Acknowledge(self.links.shard, epoch, settled);
        let _moving = self.begin_move().await;
        let began = env.now();
        let receipt = match carrier.propose_one(target, entry.to_payload()).await {
            Ok(reply) => self.read_receipt(&reply).await,
            Err(error) => Err(error),
        };
        self.receipt = Some((target, receipt.map_err(|error| self.setback(&error, began))?));
        Ok(())
    }

    /// Waits while a backup has paused the messages.
    async fn begin_move(&self) -> Moving<'a> {
        let Couriers { env, switchboard, election_timeout, .. } = self.couriers;
        loop {
            if let Some(moving) = switchboard.begin_move(env.unix_ms()) {
                return moving;
            }
            env.sleep(*election_timeout / 20).await;
        }
    }
}

/// Returns true if a shard of this `kind` is known not to run the `machine` that a sender has described.
fn is_wrong_kind(machine: &[u8], kind: Option<&KindReport>) -> bool {
    let (Ok(wanted), Some(kind)) = (format::decode_event::<Signature>(machine), kind) else {
        return false;
    };
    kind.admits(&wanted) == Some(false)
}
