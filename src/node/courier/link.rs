//! The courier of one link: finds the target, and then settles and delivers in turn until no message is left.

use std::rc::Rc;

use bytes::Bytes;
use coracle_engine::limits::{MAIL_BATCH_MESSAGES, MAIL_PAGE};
use coracle_engine::mail::{
    ActiveLink, Cause, Entry, Envelope, Link, Position, Progress, Question, Receipt, Report, Stage,
};
use coracle_engine::{ShardId, join_all};

use super::switchboard::Moving;
use super::{Couriers, Trouble, decode};
use crate::client::{ClientEnv, ClientError};
use crate::limits::STUCK_MESSAGES_TIMEOUTS;
use crate::shards::{Calls, Signature};
use crate::typed::format::{self, Shape};

struct Courier<'a, E: ClientEnv> {
    couriers: &'a Couriers<E>,
    shard: ShardId,
    name: String,
    /// The link as of the last answer of its shard.
    link: Link,
    /// The target's last report, if that is newer than `link`.
    receipt: Option<(ShardId, Receipt)>,
    /// How many messages to deliver at a time. A batch is rejected as a whole.
    batch: usize,
    /// The commands of the version in effect on the target, once that has rejected a batch.
    shape: Option<Shape>,
}

/// Why a step has failed.
enum Setback {
    /// It is worth a report only if it lasts.
    Passing(String),
    /// The target cannot read the next message.
    Unreadable(String),
}

impl From<String> for Setback {
    fn from(text: String) -> Self {
        Self::Passing(text)
    }
}

impl From<ClientError> for Setback {
    fn from(error: ClientError) -> Self {
        Self::Passing(error.to_string())
    }
}

/// Runs for one turn of a link.
pub(super) async fn carry(
    couriers: Rc<Couriers<impl ClientEnv>>,
    shard: ShardId,
    active: ActiveLink,
) {
    let ActiveLink { name, link } = active;
    let (couriers, batch) = (&*couriers, MAIL_BATCH_MESSAGES);
    let trouble = Trouble { core: &couriers.core, shard, turn: link.turn };
    let mut courier = Courier { couriers, shard, name, link, receipt: None, batch, shape: None };
    let (mut failures, mut moved_at) = (0, couriers.env.now());
    while courier.link.turn == trouble.turn {
        let Courier { name, link: before, .. } = &courier;
        if let Some(why) = before.why_stopped() {
            trouble.set(Some(format!("the link to {name:?} is stopped: {why}")));
            // An operator's decision begins another turn, which ends this task.
            return std::future::pending().await;
        }
        let settled = before.stage.settled;
        let result = courier.step().await;
        if courier.link.stage.settled != settled {
            (failures, moved_at) = (0, couriers.env.now());
            trouble.set(None);
        }
        let Err(setback) = result else { continue };
        let grace = STUCK_MESSAGES_TIMEOUTS * couriers.election_timeout;
        let cause = match setback {
            Setback::Unreadable(reason) => Some(format!("it cannot read the first one: {reason}")),
            Setback::Passing(reason) => (couriers.env.now() >= moved_at + grace).then_some(reason),
        };
        if let Some(cause) = cause {
            trouble.set(Some(format!("the messages to {:?} are waiting: {cause}", courier.name)));
        }
        failures += 1;
        couriers.back_off(failures).await;
    }
}

impl<'a, E: ClientEnv> Courier<'a, E> {
    async fn step(&mut self) -> Result<(), Setback> {
        let Link { stage: Stage { settled, .. }, abandoned, discards, .. } = self.link;
        if settled < abandoned {
            return self
                .give_up(Cause::Stopped, if discards { 1 } else { abandoned - settled })
                .await;
        }
        let (target, receipt) = match self.receipt.take() {
            Some(known) => known,
            None => match self.ask_target().await? {
                Ok(found) => found,
                Err(Cause::Deleted) => {
                    return self.give_up(Cause::Deleted, self.link.bound - settled).await;
                }
                Err(cause) => return self.give_up(cause, self.link.last - settled).await,
            },
        };
        if receipt.position.is_none() && receipt.dropped_senders > 0 {
            // The target may have dropped this very shard's position.
            let is_deleted = !self.couriers.carrier.deleted_among(&[self.shard]).await?.is_empty();
            (!is_deleted).then_some(()).ok_or(ClientError::Deleted(self.shard))?;
        }
        let _permit = self.couriers.batches.take().await;
        let dropped_senders = receipt.dropped_senders;
        let next = self.settle(self.reports(target, receipt)).await?;
        if next.messages.is_empty() {
            Ok(())
        } else {
            self.deliver(target, dropped_senders, next).await
        }
    }

    /// Returns the target and its report, or why there is no target.
    async fn ask_target(&self) -> Result<Result<(ShardId, Receipt), Cause>, Setback> {
        let (Couriers { carrier, questions, .. }, stage) = (self.couriers, self.link.stage);
        let _permit = questions.take().await;
        let target = match stage.target {
            Some(target) => target,
            None => {
                let Some((target, kind)) = carrier.find(&self.name).await? else {
                    return Ok(Err(Cause::NoSuchShard));
                };
                if kind.machine.calls != Calls::Typed {
                    return Ok(Err(Cause::WrongKind));
                }
                target
            }
        };
        match carrier.query(target, Question::Receipt(self.shard, stage.settled).to_payload()).await
        {
            Err(ClientError::Deleted(_)) if stage.target.is_some() => Ok(Err(Cause::Deleted)),
            reply => Ok(Ok((target, decode(&reply?)?))),
        }
    }

    /// Returns the first reports about `receipt`: one for each refusal, and one for the rest. Each comes with
    /// the stage that it expects.
    fn reports(&self, target: ShardId, receipt: Receipt) -> Vec<(Stage, Report)> {
        let (Receipt { mut position, is_inherited, original, refusals, until, .. }, mut stage) =
            (receipt, self.link.stage);
        // A copy from before the first message has lost all that its predecessor has had.
        if stage.target.is_none()
            && self.link.confirmed > 0
            && original.is_some_and(|it| it != target)
        {
            let start = Position { epoch: stage.epoch, ..Position::default() };
            position = position.filter(|it| it.epoch >= stage.epoch).or(Some(start));
        }
        if let Some(it) =
            position.filter(|it| is_inherited && self.link.bound == 0 && it.epoch >= stage.epoch)
        {
            return vec![(stage, Report::Inherited(it.epoch))];
        }
        let is_current = position.is_some_and(|it| it.epoch == stage.epoch);
        let mut reports = Vec::new();
        for refusal in refusals.into_iter().filter(|_| is_current) {
            let settled = refusal.number;
            reports.push((stage, Report::Reached(target, position, settled, Some(refusal))));
            stage = Stage { target: Some(target), settled, ..stage };
        }
        reports.push((stage, Report::Reached(target, position, until, None)));
        reports.truncate(MAIL_PAGE);
        reports
    }

    /// Takes up to `count` messages out of the link. Even a link without any takes note of the `cause`.
    async fn give_up(&mut self, cause: Cause, count: u64) -> Result<(), Setback> {
        let _permit = self.couriers.batches.take().await;
        let first = self.link.stage;
        let stages = (first.settled..).map(|settled| Stage { settled, ..first });
        let reports = stages.map(|stage| (stage, Report::Undeliverable(cause)));
        self.settle(reports.take((count as usize).clamp(1, MAIL_PAGE)).collect()).await.map(drop)
    }

    /// Passes `reports` to the link's shard, and returns its last answer.
    async fn settle(&mut self, reports: Vec<(Stage, Report)>) -> Result<Progress, Setback> {
        let _moving = self.begin_move().await;
        let entries =
            reports.into_iter().map(|(stage, it)| Entry::Settle(self.name.clone(), stage, it));
        let replies =
            Vec::from_iter(entries.map(|it| self.couriers.propose::<Progress>(self.shard, &it)));
        // A busy core may refuse some of them.
        let newest = join_all(replies).await.into_iter().reduce(|older, newer| newer.or(older));
        let Some(progress) = newest.transpose()? else { return Ok(Progress::default()) };
        let before = std::mem::replace(&mut self.link, progress.link.unwrap_or_default());
        if !progress.is_accepted && self.link == before {
            return Err("its report was not accepted".to_owned().into());
        }
        Ok(progress)
    }

    async fn deliver(
        &mut self,
        target: ShardId,
        dropped_senders: u64,
        Progress { messages, machines, .. }: Progress,
    ) -> Result<(), Setback> {
        let kind = self.couriers.carrier.kind_of(target).await?;
        let is_other = |machine: &Bytes| {
            let wanted = format::decode_event::<Signature>(machine).ok();
            wanted.zip(kind.as_ref()).is_some_and(|(it, kind)| kind.admits(&it) == Some(false))
        };
        let are_others = Vec::from_iter(machines.iter().map(is_other));
        let fit = kind.and_then(|it| self.couriers.app.fit_command(&it.name));
        let fitted = |command: Bytes| match fit.zip(self.shape.as_ref()) {
            Some((fit, shape)) => {
                let mut command = Vec::from(command);
                fit(&mut command, shape);
                command.into()
            }
            None => command,
        };
        let Link { stage: Stage { epoch, settled, .. }, confirmed, withdrawn, .. } = self.link;
        let (sender, count) = (self.shard, messages.len().min(self.batch));
        let Couriers { core, env, .. } = self.couriers;
        let is_urgent = core.errand(sender).is_some_and(|it| it.is_urgent(env.unix_ms()));
        let entries = (settled + 1..).zip(messages).take(count).map(|(number, message)| {
            let envelope = Envelope { sender, epoch, number, settled, confirmed, dropped_senders };
            let entry = match are_others.get(message.machine as usize) {
                Some(true) => Entry::Skip(envelope, Cause::WrongKind),
                _ if number == withdrawn => Entry::Skip(envelope, Cause::Withdrawn),
                _ if is_urgent => Entry::Urgent(envelope, fitted(message.command)),
                _ => Entry::Deliver(envelope, fitted(message.command)),
            };
            entry.to_payload()
        });
        let entries = entries.collect();
        let _moving = self.begin_move().await;
        match self.couriers.carrier.propose(target, entries).await {
            // During a rollout, this program may write fields that are still empty, and that the target lacks.
            Err(ClientError::Rejected(_)) if self.shape.is_none() => {
                let reply =
                    self.couriers.carrier.query(target, format::SHAPES_QUERY.into()).await?;
                self.shape = Some(format::decode_shapes(&reply).unwrap_or_default().1);
            }
            Err(ClientError::Rejected(reason)) if count == 1 => {
                self.shape = None;
                return Err(Setback::Unreadable(reason));
            }
            Err(ClientError::Rejected(_)) => self.batch = count / 2,
            // A target that is slow to apply a batch must not get it again and again.
            Err(error) => {
                self.batch = count.div_ceil(2);
                return Err(error.into());
            }
            Ok(reply) => {
                self.receipt = Some((target, decode(&reply)?));
                self.batch = (2 * self.batch).min(MAIL_BATCH_MESSAGES);
            }
        }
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
