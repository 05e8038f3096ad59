//! [`Courier`]: carries out the [protocol](super) for one link.
//!
//! A *step* gets a receipt, settles it, and delivers the next batch. The courier takes steps until
//! it has a reason to leave:
//!
//! | after a step | the courier |
//! |---|---|
//! | the turn is over | leaves, [`Finished`](Departure::Finished) |
//! | the link is stopped, or the target cannot read the next message | leaves, [`Waiting`](Departure::Waiting) |
//! | the target has been silent | records an [outage](super::outages), and leaves, `Waiting` |
//! | any other failure | tries again a few times unless other links need the slot, then leaves, `Waiting` |
//! | success | goes on, but after many steps may have to leave, [`Busy`](Departure::Busy) |

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{Payloads, ShardId, join_all, unless};
use coracle_codec::format;
use coracle_codec::format::Shape;
use coracle_engine::intake::courier::errand_of;
use coracle_shard::limits::{MAIL_BATCH_MESSAGES, MAIL_PAGE};
use coracle_shard::services::mail::{
    ActiveLink, Cause, Entry, Envelope, Link, Message, Position, Progress, Question, Receipt,
    Report, Stage,
};

use super::links::{Found, Links};
use super::outages::Destination;
use super::stuck::Hindrance;
use super::switchboard::Moving;
use super::{Couriers, decode};
use crate::app::FitCommand;
use crate::client::{ClientEnv, ClientError};
use crate::limits::{COURIER_RETRIES, COURIER_STEPS};
use crate::shards::{Calls, KindReport, Signature};

/// The state of the task that serves one turn of a link.
pub(super) struct Courier<'a, E: ClientEnv> {
    couriers: &'a Couriers<E>,
    links: &'a Links<E>,
    /// The target's name.
    name: String,
    /// The turn of the link that this courier serves.
    turn: u64,
    /// The link as of the last answer of its shard.
    link: Link,
    /// The target's last answer, until it is settled. It spares the next step a lookup.
    unsettled: Option<Answer>,
    /// Maximum messages to deliver at a time. A batch is rejected as a whole.
    batch_messages_max: usize,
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

/// A receipt, and the shard that has sent it.
struct Answer {
    target: ShardId,
    receipt: Receipt,
}

/// The result of looking for a link's target.
enum Lookup {
    Answered(Answer),
    Undeliverable(Cause),
}

/// A report to the sender, which ignores it unless the link is at `stage`.
struct Settlement {
    stage: Stage,
    report: Report,
}

/// The next messages of a link, and what their entries need.
struct Batch {
    target: ShardId,
    /// The number of senders that the target had dropped at its last receipt.
    dropped_senders: u64,
    messages: Vec<Message>,
    /// For each machine of the link, whether the target is known to run another one.
    is_wrong_kind: Vec<bool>,
    /// Rewrites a command for an earlier version of the target's machine.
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
            unsettled: None,
            batch_messages_max: MAIL_BATCH_MESSAGES,
            shape: None,
        }
    }

    /// Takes steps until the turn is over, the link cannot move, or other links need the slot.
    /// `trial` is the outage that the first step tests, if there is one.
    pub(super) async fn carry(mut self, found: Found, mut trial: Option<Destination>) -> Departure {
        let Couriers { env, outages, slots, busy_slots, .. } = self.couriers;
        if trial.is_some() {
            // A target that is slow to apply a batch must not get it again and again.
            self.batch_messages_max = 1;
        }
        let mut failures = match found {
            Found::WithNewTurn => 0,
            // A link that has waited before gets one attempt in each sweep.
            Found::InSweep => COURIER_RETRIES,
        };
        let mut moved_at = env.now();
        let mut busy_slot = None;
        let mut steps = 0_u64;
        loop {
            let settled_before = self.link.stage.settled;
            let result = self.step().await;
            steps += 1;

            // Any result ends the trial. If the target was silent, the outage begins again below.
            if let Some(destination) = trial.take() {
                outages.end_trial(&destination);
            }
            // The link is idle or gone, or has a new turn, which gets a courier of its own.
            if self.link.turn != self.turn {
                return Departure::Finished;
            }
            // A step can settle messages and then fail to deliver. The link has still moved.
            if self.link.stage.settled != settled_before {
                failures = 0;
                moved_at = env.now();
                self.links.stuck.borrow_mut().clear(self.turn);
            }
            if let Some(why) = self.link.why_stopped() {
                self.note_hindrance(Hindrance::Stopped(&why));
                return Departure::Waiting;
            }

            match result {
                Ok(()) => {
                    // A busy link may never run empty. Only some may keep a slot that others need.
                    let is_busy = steps >= COURIER_STEPS;
                    if is_busy && busy_slot.is_none() {
                        busy_slot = busy_slots.try_take();
                        if busy_slot.is_none() && slots.is_contended() {
                            return Departure::Busy;
                        }
                    }
                }
                Err(Setback::Passing(why)) => {
                    self.note_hindrance(Hindrance::Passing { why: &why, since: moved_at });
                    // A courier keeps its slot while it backs off, so it leaves if others wait.
                    if failures >= COURIER_RETRIES || slots.is_contended() {
                        return Departure::Waiting;
                    }
                    failures += 1;
                    self.couriers.back_off(failures).await;
                }
                Err(Setback::Silence(why)) => {
                    let destination = Destination::of(&self.name, &self.link);
                    outages.begin(destination, &why, env.now());
                    self.note_hindrance(Hindrance::Passing { why: &why, since: moved_at });
                    return Departure::Waiting;
                }
                Err(Setback::Unreadable(why)) => {
                    // Only an upgrade or an operator can help, so a quick retry is of no use.
                    self.note_hindrance(Hindrance::Unreadable(&why));
                    return Departure::Waiting;
                }
            }
        }
    }

    /// Records why the link does not move, for the node's health.
    fn note_hindrance(&self, hindrance: Hindrance<'_>) {
        let now = self.couriers.env.now();
        self.links.stuck.borrow_mut().note(self.turn, &self.name, hindrance, now);
    }

    /// Settles the target's receipt, and delivers the next batch.
    async fn step(&mut self) -> Result<(), Setback> {
        let Link { abandoned, discards, bound, last, .. } = self.link;
        let settled = self.link.stage.settled;

        // The sender accepts no receipt while it has messages that an operator has given up.
        if settled < abandoned {
            // One report discards many messages, but returns only one.
            let reports = if discards { 1 } else { abandoned - settled };
            return self.give_up(Cause::Stopped, reports).await;
        }

        let lookup = match self.unsettled.take() {
            Some(answer) => Lookup::Answered(answer),
            None => self.ask_target().await?,
        };
        let Answer { target, receipt } = match lookup {
            Lookup::Answered(answer) => answer,
            // Only the bound messages return. The others may go to a successor.
            Lookup::Undeliverable(Cause::Deleted) => {
                return self.give_up(Cause::Deleted, bound - settled).await;
            }
            Lookup::Undeliverable(cause) => return self.give_up(cause, last - settled).await,
        };

        // The sender's reply has the next batch, so the permit must be taken before settling.
        let _permit = self.couriers.batches.take().await;
        let dropped_senders = receipt.dropped_senders;
        let settlements = self.settlements(target, receipt);
        let progress = self.settle(settlements).await?;
        if !progress.messages.is_empty() {
            return self.deliver(target, dropped_senders, progress).await;
        }

        // An empty link keeps its turn only while the target stores refusals.
        let is_empty = self.link.stage.settled == self.link.last;
        let is_running = self.link.turn == self.turn && self.link.stop.is_none();
        if progress.is_accepted && is_empty && is_running {
            return self.acknowledge(target).await;
        }
        Ok(())
    }

    /// Looks up the target. Stops early if that takes long while other links wait for a slot.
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
            Some(Ok(lookup)) => Ok(lookup),
            Some(Err(error)) => Err(self.setback(&error, began)),
            None => Err(Setback::Silence("the target has not answered".to_owned())),
        }
    }

    /// Finds the target, and asks it for a receipt.
    async fn look_up(&self) -> Result<Lookup, ClientError> {
        let carrier = &self.couriers.carrier;
        let stage = self.link.stage;
        let target = match stage.target {
            // Bound messages may have been applied, so they must not follow the name elsewhere.
            Some(target) => target,
            None => match carrier.find(&self.name).await? {
                Some((target, kind)) if kind.machine.calls == Calls::Typed => target,
                Some(_) => return Ok(Lookup::Undeliverable(Cause::WrongKind)),
                None => return Ok(Lookup::Undeliverable(Cause::NoSuchShard)),
            },
        };
        let question = Question::Receipt(self.links.shard, stage.settled);
        let reply = match carrier.query(target, question.to_payload()).await {
            Ok(reply) => reply,
            // Without a bound target, a deletion is a plain failure. A retry looks up the name.
            Err(ClientError::Deleted(_)) if stage.target.is_some() => {
                return Ok(Lookup::Undeliverable(Cause::Deleted));
            }
            Err(error) => return Err(error),
        };
        let receipt = self.read_receipt(&reply).await?;
        Ok(Lookup::Answered(Answer { target, receipt }))
    }

    /// Decodes a receipt. Fails if the target may have dropped the position of this sender, because
    /// the sender's messages would then be applied again.
    async fn read_receipt(&self, reply: &[u8]) -> Result<Receipt, ClientError> {
        let receipt: Receipt = decode(reply).map_err(ClientError::UnreadableReply)?;
        let may_be_dropped = receipt.position.is_none() && receipt.dropped_senders > 0;
        if may_be_dropped {
            // A target drops only the positions of deleted senders.
            let sender = self.links.shard;
            let deleted = self.couriers.carrier.deleted_among(&[sender]).await?;
            if !deleted.is_empty() {
                return Err(ClientError::Deleted(sender));
            }
        }
        Ok(receipt)
    }

    /// Classifies the failure of a request to the target that `began` at this time. A slow failure
    /// counts as silence, whatever the error, because it has tied up a slot.
    fn setback(&self, error: &ClientError, began: Duration) -> Setback {
        let Couriers { env, election_timeout, .. } = self.couriers;
        if env.now() >= began + *election_timeout {
            Setback::Silence(error.to_string())
        } else {
            Setback::Passing(error.to_string())
        }
    }

    /// Returns the reports that settle `receipt`: one for each refusal, and one for the rest. If
    /// they exceed a page, the next step gets a new receipt and goes on from there.
    fn settlements(&self, target: ShardId, receipt: Receipt) -> Vec<Settlement> {
        let Receipt { mut position, is_inherited, original, refusals, until, .. } = receipt;
        let mut stage = self.link.stage;

        // A copy from before the first message has lost all that its predecessor has had. With an
        // empty position, the sender sees that gap. With none, it would start afresh.
        let had_predecessor = stage.target.is_none() && self.link.confirmed > 0;
        let is_copy = original.is_some_and(|original| original != target);
        let knows_link = position.is_some_and(|position| position.epoch >= stage.epoch);
        if had_predecessor && is_copy && !knows_link {
            position = Some(Position { epoch: stage.epoch, ..Position::default() });
        }

        // This link has delivered nothing, so a position from the target's backup is about other
        // messages. The link moves on to a later epoch, in which the target starts afresh.
        if let Some(Position { epoch, .. }) = position
            && is_inherited
            && self.link.bound == 0
            && epoch >= stage.epoch
        {
            return vec![Settlement { stage, report: Report::Inherited(epoch) }];
        }

        let mut settlements = Vec::new();
        // The refusals of another epoch are not about the messages of this one.
        let is_same_epoch = position.is_some_and(|position| position.epoch == stage.epoch);
        if is_same_epoch {
            for refusal in refusals {
                let settled = refusal.number;
                let report = Report::Reached(target, position, settled, Some(refusal));
                settlements.push(Settlement { stage, report });
                // The next report counts only if this one was applied, so no refusal is skipped.
                stage = Stage { target: Some(target), settled, ..stage };
            }
        }
        let report = Report::Reached(target, position, until, None);
        settlements.push(Settlement { stage, report });
        settlements.truncate(MAIL_PAGE);
        settlements
    }

    /// Reports the next `count` messages as undeliverable, but at most a page of them.
    async fn give_up(&mut self, cause: Cause, count: u64) -> Result<(), Setback> {
        let _permit = self.couriers.batches.take().await;
        // Even a link without such messages needs a report, to drop its target or end its turn.
        let count = count.clamp(1, MAIL_PAGE as u64);
        let first = self.link.stage;
        let mut settlements = Vec::with_capacity(count as usize);
        for taken in 0..count {
            let stage = Stage { settled: first.settled + taken, ..first };
            settlements.push(Settlement { stage, report: Report::Undeliverable(cause) });
        }
        self.settle(settlements).await?;
        Ok(())
    }

    /// Proposes `settlements` to the sender, and updates the link from its last answer. Returns
    /// that answer.
    async fn settle(&mut self, settlements: Vec<Settlement>) -> Result<Progress, Setback> {
        let _moving = self.begin_move().await;
        let mut proposals = Vec::new();
        for Settlement { stage, report } in settlements {
            let entry = Entry::Settle(self.name.clone(), stage, report);
            proposals.push(self.couriers.propose::<Progress>(self.links.shard, &entry));
        }
        let mut replies = join_all(proposals).await.into_iter();

        // A busy core may refuse some proposals. The last success has the newest state of the
        // link. If all have failed, the first error is the reason.
        let Some(mut outcome) = replies.next() else { return Ok(Progress::default()) };
        for reply in replies {
            if reply.is_ok() {
                outcome = reply;
            }
        }
        let progress = outcome?;

        // A link that is gone gets turn 0, which makes the courier leave.
        let link = progress.link.unwrap_or_default();
        let has_changed = link != self.link;
        self.link = link;
        if !progress.is_accepted && !has_changed {
            // The next step would send the same report, so it must not follow at once.
            return Err(Setback::Passing("its report was not accepted".to_owned()));
        }
        Ok(progress)
    }

    /// Delivers the first messages of `progress`, and keeps the receipt for the next step.
    async fn deliver(
        &mut self,
        target: ShardId,
        dropped_senders: u64,
        progress: Progress,
    ) -> Result<(), Setback> {
        let Couriers { env, carrier, app, .. } = self.couriers;
        let Progress { messages, machines, .. } = progress;

        let began = env.now();
        let kind = match carrier.kind_of(target).await {
            Ok(kind) => kind,
            Err(error) => return Err(self.setback(&error, began)),
        };
        let kind = kind.as_deref();
        let batch = Batch {
            target,
            dropped_senders,
            messages,
            is_wrong_kind: machines.iter().map(|machine| is_wrong_kind(machine, kind)).collect(),
            fit: kind.and_then(|kind| app.fit_command(&kind.name)),
        };

        let _moving = self.begin_move().await;
        // The time of a backup's pause must not count as silence of the target.
        let began = env.now();
        match self.propose_batch(&batch).await {
            Ok(receipt) => {
                self.unsettled = Some(Answer { target, receipt });
                // After a trial or a rejection, the batches grow back gradually.
                self.batch_messages_max = (2 * self.batch_messages_max).min(MAIL_BATCH_MESSAGES);
                Ok(())
            }
            Err(ClientError::Rejected(reason)) => Err(Setback::Unreadable(reason)),
            Err(error) => Err(self.setback(&error, began)),
        }
    }

    /// Proposes the first messages of `batch`. Fails with `Rejected` only if the very first message
    /// is rejected.
    async fn propose_batch(&mut self, batch: &Batch) -> Result<Receipt, ClientError> {
        let carrier = &self.couriers.carrier;
        loop {
            let count = batch.messages.len().min(self.batch_messages_max);
            let entries = self.entries(batch, count);
            match carrier.propose(batch.target, entries).await {
                Ok(reply) => return self.read_receipt(&reply).await,
                // During a rollout, this program may write fields that are still empty, and that
                // the target lacks. The next attempt fits the commands to the target's version.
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
                ) if count > 1 => self.batch_messages_max = 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the entries for the first `count` messages of `batch`.
    fn entries(&self, batch: &Batch, count: usize) -> Payloads {
        let Couriers { core, env, .. } = self.couriers;
        let Link { confirmed, withdrawn, .. } = self.link;
        let Stage { epoch, settled, .. } = self.link.stage;
        let sender = self.links.shard;
        let dropped_senders = batch.dropped_senders;
        let is_urgent =
            errand_of(core, sender).is_some_and(|errand| errand.is_urgent(env.unix_ms()));

        let to_payload = |(number, message): (u64, &Message)| {
            let envelope = Envelope { sender, epoch, number, settled, confirmed, dropped_senders };
            // A message that must return is still sent, as a `Skip`. Only the target knows whether
            // an earlier attempt has delivered it.
            let entry = if batch.is_for_wrong_kind(message) {
                Entry::Skip(envelope, Cause::WrongKind)
            } else if number == withdrawn {
                Entry::Skip(envelope, Cause::Withdrawn)
            } else if is_urgent {
                Entry::Urgent(envelope, self.fitted(&message.command, batch.fit))
            } else {
                Entry::Deliver(envelope, self.fitted(&message.command, batch.fit))
            };
            entry.to_payload()
        };
        let numbered = (settled + 1..).zip(&batch.messages[..count]);
        numbered.map(to_payload).collect()
    }

    /// Returns `command` as the target's version would write it, once the target has rejected a
    /// batch. Until then, returns it unchanged.
    fn fitted(&self, command: &Bytes, fit: Option<FitCommand>) -> Bytes {
        if let Some(fit) = fit
            && let Some(shape) = &self.shape
        {
            let mut fitted = command.to_vec();
            fit(&mut fitted, shape);
            return fitted.into();
        }
        command.clone()
    }

    /// Lets the target drop the refusals that the link has settled. The next message would do the
    /// same, but there may never be one.
    async fn acknowledge(&mut self, target: ShardId) -> Result<(), Setback> {
        let Couriers { env, carrier, .. } = self.couriers;
        let Stage { epoch, settled, .. } = self.link.stage;
        let entry = Entry::Acknowledge(self.links.shard, epoch, settled);
        let _moving = self.begin_move().await;
        let began = env.now();
        let reply = carrier.propose_one(target, entry.to_payload()).await;
        let reply = reply.map_err(|error| self.setback(&error, began))?;
        let receipt = self.read_receipt(&reply).await;
        let receipt = receipt.map_err(|error| self.setback(&error, began))?;
        // The next step settles this receipt, which ends the turn.
        self.unsettled = Some(Answer { target, receipt });
        Ok(())
    }

    /// Waits while a backup has paused the messages. A new pause waits for the returned guard.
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

impl Batch {
    /// Returns true if the target is known not to run the machine that `message` is for.
    fn is_for_wrong_kind(&self, message: &Message) -> bool {
        self.is_wrong_kind.get(message.machine as usize) == Some(&true)
    }
}

/// Returns true if a shard of this `kind` is known not to run the `machine` that a sender has
/// described. In case of doubt the message is delivered, and the target decides.
fn is_wrong_kind(machine: &[u8], kind: Option<&KindReport>) -> bool {
    let Ok(wanted) = format::decode_event::<Signature>(machine) else { return false };
    let Some(kind) = kind else { return false };
    kind.admits(&wanted) == Some(false)
}
