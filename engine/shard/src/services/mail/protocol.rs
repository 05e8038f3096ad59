//! The entries, questions and rows of messages. `docs/log-records.md` specifies them.
//!
//! Entries and questions have the reserved prefix, so they reach neither the sessions nor the machine.

use bytes::Bytes;
use coracle_base::ShardId;

use crate::machine::reserved::reserved;
use crate::machine::wire::{Wire, take_slice, wire};

const PREFIX: [u8; 13] = reserved(0x41);

// The tags of `Entry::Deliver` and `Entry::Urgent`.
const DELIVER: u8 = 0;
const URGENT: u8 = 12;

/// Returns true for an [`Entry`] or a [`Question`].
#[inline]
#[must_use]
pub fn is_mail(payload: &[u8]) -> bool {
    payload.starts_with(&PREFIX)
}

wire! {
    /// A proposal that concerns messages.
    #[non_exhaustive]
    pub enum Entry {
        /// Gives the receiver a command. The reply is a [`Receipt`].
        0 => Deliver(envelope: Envelope, command: Bytes),
        /// Updates the link with this name, if it is at this stage. The reply is [`Progress`].
        1 => Settle(name: String, stage: Stage, report: Report),
        /// Offers the machine the first held message from this number on. The reply is an
        /// `Option<Retried>`.
        2 => Retry(from: u64),
        /// Carries out an operator's decision on the link with this name. The reply is a `bool`.
        3 => Decide(name: String, decision: Decision),
        /// Drops some of the held messages. The reply is the number of those that are left.
        4 => DiscardHeld,
        /// Lets a copy from a backup send messages.
        5 => Adopt,
        /// Gives the idle links from this name on a turn. The reply is the next name, if there is one.
        6 => Review(from: String),
        /// Drops the position of a deleted sender.
        7 => Forget(sender: ShardId),
        /// Drops the link with this name if it is idle, and still has this deleted target.
        8 => Unlink(name: String, target: ShardId),
        /// Precedes a deletion: if the outbox is empty, it stays so until it is reopened. The reply is the
        /// number of its messages.
        9 => Close,
        /// Like `Deliver`, for a message that must return without being applied.
        10 => Skip(envelope: Envelope, cause: Cause),
        /// Undoes the `Close` of this turn. The catalog must have called off the deletion.
        11 => Reopen(turn: u64),
        /// Like `Deliver`, but it may use the last reserve of the receiver's memory.
        12 => Urgent(envelope: Envelope, command: Bytes),
        /// Drops the refusals that a sender in this epoch has settled. The reply is a [`Receipt`]. Only a
        /// link under the rules of 0.5 waits for this, so all nodes know it.
        13 => Acknowledge(sender: ShardId, epoch: u64, settled: u64),
        /// Sets the number of messages that the link with this name, or else the whole outbox, can hold.
        /// Only a leader under the rules of 0.5 proposes this.
        14 => Resize(name: Option<String>, capacity: u64),
        /// Lowers the budget of each link to this many units, so that a simulation can fill one.
        15 => LinkBudget(units: u64),
    }
}

impl Entry {
    /// Returns the proposal.
    #[must_use]
    pub fn to_payload(&self) -> Bytes {
        self.encode_after(&PREFIX)
    }

    /// Reverses [`Entry::to_payload`].
    #[must_use]
    pub fn from_payload(payload: &[u8]) -> Option<Self> {
        Self::decode(payload.strip_prefix(&PREFIX)?)
    }

    /// Returns true if `payload` is a [delivery](Entry::Deliver), the only entry that adds data.
    pub fn is_delivery(payload: &[u8]) -> bool {
        matches!(payload.strip_prefix(&PREFIX), Some([DELIVER | URGENT, ..]))
    }

    /// Returns true if `payload` is an [urgent](Entry::Urgent) delivery.
    pub fn is_urgent(payload: &[u8]) -> bool {
        matches!(payload.strip_prefix(&PREFIX), Some([URGENT, ..]))
    }

    /// Returns the machine's command in a delivery, without copying it.
    pub fn command_in(payload: &[u8]) -> Option<&[u8]> {
        take_slice(&mut Self::split_delivery(payload)?.1)
    }

    /// Returns the envelope of a delivery.
    pub(crate) fn envelope_in(payload: &[u8]) -> Option<Envelope> {
        let (start, _) = Self::split_delivery(payload)?;
        Envelope::take(&mut &start[PREFIX.len() + 1..])
    }

    /// Returns a delivery with an empty command, and any other entry as it is.
    pub(crate) fn without_command(payload: &[u8]) -> Vec<u8> {
        match Self::split_delivery(payload) {
            Some((start, _)) => [start, &[0]].concat(),
            None => payload.to_vec(),
        }
    }

    /// Splits a delivery after its envelope, which the command follows.
    fn split_delivery(payload: &[u8]) -> Option<(&[u8], &[u8])> {
        if !Self::is_delivery(payload) {
            return None;
        }
        let mut rest = &payload[PREFIX.len() + 1..];
        Envelope::take(&mut rest)?;
        Some(payload.split_at(payload.len() - rest.len()))
    }
}

wire! {
    /// A query that concerns the reserved rows.
    #[non_exhaustive]
    pub enum Question {
        /// Asks for the [`Outbox`], with the links whose turns are after this one.
        0 => Outbox(after: u64),
        /// Asks for the [`Receipt`] of a sender that has settled its messages up to a number.
        1 => Receipt(sender: ShardId, settled: u64),
        /// Asks for a list of the next senders, from this one on.
        2 => Senders(from: ShardId),
        /// Asks for the [`Summary`].
        3 => Summary,
        /// Asks for the refusals of a producer's session, as an `Option<Refused>`.
        4 => Refusals(session: u64),
        /// Asks for the next [`Target`]s, from this name on.
        5 => Targets(from: String),
        /// Asks for a list of the numbers of the next held messages, from this one on.
        6 => Held(from: u64),
    }
}

impl Question {
    /// Returns the query.
    #[must_use]
    pub fn to_payload(&self) -> Bytes {
        self.encode_after(&PREFIX)
    }

    /// Reverses [`Question::to_payload`].
    #[must_use]
    pub fn from_payload(payload: &[u8]) -> Option<Self> {
        Self::decode(payload.strip_prefix(&PREFIX)?)
    }
}

wire! {
    /// A courier's findings about a link.
    #[non_exhaustive]
    pub enum Report {
        /// This target is at this position. It has accepted the messages up to a number, except that it
        /// may have refused the last one. Unless it has, the link binds its other messages.
        0 => Reached(target: ShardId, position: Option<Position>, until: u64, refusal: Option<Refusal>),
        /// The next message cannot be delivered.
        1 => Undeliverable(cause: Cause),
        /// The target is a copy, and has a position of this epoch from its original. A link that has never
        /// bound a message starts a later one.
        2 => Inherited(epoch: u64),
    }
}

wire! {
    /// Why a message has returned.
    #[derive(Copy)]
    #[non_exhaustive]
    pub enum Cause {
        /// The target's machine has refused the command.
        0 => Refused,
        /// No shard has the name.
        1 => NoSuchShard,
        /// The target runs another machine.
        2 => WrongKind,
        /// The target was deleted, perhaps after it had applied the command.
        3 => Deleted,
        /// An operator has withdrawn the message before the target applied it.
        4 => Withdrawn,
        /// An operator has returned it from a stopped link. It may have been applied.
        5 => Stopped,
    }
}

wire! {
    /// An operator's choice for the messages of a stopped link that may have been applied.
    #[derive(Copy)]
    #[non_exhaustive]
    pub enum Decision {
        /// Sends them again.
        0 => Resend,
        /// Returns them to the machine. On a link that is not stopped, withdraws the first message.
        1 => Return,
        /// Drops them.
        2 => Discard,
    }
}

wire! {
    /// Why a link is stopped.
    #[derive(Copy)]
    #[non_exhaustive]
    pub enum Breach {
        /// The target lacks messages that it had confirmed.
        0 => Gap,
        /// The target has applied messages that the sender no longer knows.
        1 => Undone,
        /// The sender is a copy from a backup.
        2 => Copy,
    }
}

wire! {
    /// The header of a delivery.
    #[derive(Copy)]
    pub struct Envelope {
        /// The sender.
        pub sender: ShardId,
        /// The epoch of its link.
        pub epoch: u64,
        /// The number of the message.
        pub number: u64,
        /// The sender has settled the messages up to this one.
        pub settled: u64,
        /// The receiver must have had the messages up to this one.
        pub confirmed: u64,
        /// The value of [`Receipt::dropped_senders`] at a time when the sender still existed.
        pub dropped_senders: u64,
    }

    /// A receiver's record of one sender.
    #[derive(Copy, Default)]
    pub struct Position {
        /// The epoch of the link.
        pub epoch: u64,
        /// The number of the last message that was applied, refused or skipped.
        pub last: u64,
        /// The refusals up to this number are dropped.
        pub acknowledged: u64,
        /// The number of refusals after that.
        pub refusals: u64,
        /// The receiver's generation at the last message.
        pub generation: u64,
    }

    /// A message that its target has not accepted.
    pub struct Refusal {
        /// Its number.
        pub number: u64,
        /// Whether it was refused or withdrawn.
        pub cause: Cause,
        /// The machine's reply, or nothing if that was too large.
        pub reply: Bytes,
    }

    /// A receiver's report to one sender.
    #[derive(Default)]
    pub struct Receipt {
        /// `None` if it has had no message.
        pub position: Option<Position>,
        /// Whether that is from before the receiver was restored alone.
        pub is_inherited: bool,
        /// Another id than its own shows that it was restored alone. Only the answer to a question has this.
        pub original: Option<ShardId>,
        /// The refusals that the sender has not settled, in order.
        pub refusals: Vec<Refusal>,
        /// The list is complete up to this number.
        pub until: u64,
        /// The number of positions that it has ever dropped.
        pub dropped_senders: u64,
    }

    /// The part of a link that a [`Report`] is about.
    #[derive(Copy, Default)]
    pub struct Stage {
        /// The number of the link's first turn.
        pub link: u64,
        /// Rises with each decision of an operator.
        pub epoch: u64,
        /// The shard that messages are bound to.
        pub target: Option<ShardId>,
        /// The messages up to this one have left the link.
        pub settled: u64,
    }

    /// A sender's record of one target.
    #[derive(Copy, Default)]
    pub struct Link {
        /// Its identity and progress.
        pub stage: Stage,
        /// The target is known to have had the messages up to this one.
        pub confirmed: u64,
        /// The messages up to this one may have been delivered.
        pub bound: u64,
        /// The number of the newest message.
        pub last: u64,
        /// The size of its messages, in the units of their budget. Replicas may differ in it.
        pub units: u64,
        /// A number that is new each time that the link needs a courier. It is 0 while it is idle.
        pub turn: u64,
        /// The generation of the sender that may deliver these messages.
        pub generation: u64,
        /// A hash of the machine that the newest message is for, and its place among the link's machines.
        /// These depend on the program, so replicas may differ in them.
        pub machine_hash: u64,
        /// See `machine_hash`.
        pub machine: u64,
        /// The message that an operator has asked to withdraw, or 0.
        pub withdrawn: u64,
        /// The messages up to this one are not delivered, by an operator's decision.
        pub abandoned: u64,
        /// Whether those are dropped, instead of returned.
        pub discards: bool,
        /// Is present while the link waits for an operator.
        pub stop: Option<Stop>,
        /// The deleted target, until there is a new one.
        pub former: Option<ShardId>,
    }

    /// The state of a stopped link.
    #[derive(Copy)]
    pub struct Stop {
        /// The reason.
        pub breach: Breach,
        /// The target's position.
        pub position: Position,
    }

    /// A link that needs a courier or an operator.
    pub struct ActiveLink {
        /// The target's name.
        pub name: String,
        /// The link.
        pub link: Link,
    }

    /// The target of a link.
    pub struct Target {
        /// Its name.
        pub name: String,
        /// Its id, if the link is idle.
        pub idle: Option<ShardId>,
    }

    /// The counters of a shard.
    #[derive(Copy, Default)]
    pub struct Summary {
        /// The messages in its outbox, including the held ones.
        pub messages: u64,
        /// The returned messages that its machine has refused.
        pub held: u64,
        /// The number of the newest turn.
        pub turns: u64,
        /// Whether its idle links need a [review](Entry::Review).
        pub needs_review: bool,
        /// The number of its senders.
        pub senders: u64,
        /// Counts the entries that have delivered or settled messages.
        pub traffic: u64,
        /// Whether it is a copy from a backup that has not been [adopted](Entry::Adopt).
        pub is_copy: bool,
        /// The turn at which a deletion has [closed](Entry::Close) its outbox, or 0.
        pub closed: u64,
    }

    /// The reply to [`Question::Outbox`].
    #[derive(Default)]
    pub struct Outbox {
        /// The counters.
        pub summary: Summary,
        /// The next active links, in the order of their turns.
        pub links: Vec<ActiveLink>,
    }

    /// The reply to [`Entry::Settle`].
    #[derive(Default)]
    pub struct Progress {
        /// Whether the link was at the given stage.
        pub is_accepted: bool,
        /// The link afterwards, unless it is gone.
        pub link: Option<Link>,
        /// The next messages to deliver.
        pub messages: Vec<Message>,
        /// The machines that they are for, as the sender has described them.
        pub machines: Vec<Bytes>,
    }

    /// A message on its way.
    pub struct Message {
        /// A place in [`Progress::machines`].
        pub machine: u64,
        /// The command.
        pub command: Bytes,
    }

    /// The reply to [`Entry::Retry`].
    pub struct Retried {
        /// The number of the held message.
        pub number: u64,
        /// The machine's reason, if it has refused the message again.
        pub refusal: Option<String>,
    }

    /// A message that has returned, as its sender's machine gets it.
    pub struct Returned {
        /// The target's name.
        pub target: String,
        /// The command.
        pub command: Bytes,
        /// The cause.
        pub cause: Cause,
        /// The reply of the target's machine, if there is one.
        pub reply: Bytes,
    }
}

impl Link {
    /// Returns why the link waits for an operator, if it does.
    #[must_use]
    pub fn why_stopped(&self) -> Option<String> {
        let stop = self.stop?;
        let last = stop.position.last;
        let reason = match stop.breach {
            Breach::Gap => {
                format!("the target has lost messages {} to {}", last + 1, self.confirmed)
            }
            Breach::Undone => format!(
                "the target has applied its messages up to {last}, but this shard has gone back to {}",
                self.stage.settled
            ),
            Breach::Copy => "this shard is a copy from a backup".to_owned(),
        };
        Some(reason)
    }
}
