//! [`Lottery`]: a machine whose commands never do the same twice.
//!
//! Each command that succeeds is a [`Step`], and emits that as its event. All that leaves the machine carries a
//! [`View`] of its whole state, so anything that comes from a run that was not committed fits no history.

use std::collections::HashMap;
use std::panic::resume_unwind;
use std::time::Duration;

use coracle::digests::Digest;
use coracle::{
    Address, App, Context, Emits, Kind, Machine, ReturnCause, Returned, Table, TableList, Tables,
    tables,
};
use coracle_base::ShardId;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::outside::{self, HashKeys};
use crate::checks::hash_bytes;

/// The names of the fixed shards, in the order of their ids.
pub(super) const NAMES: [&str; 2] = ["memory/0-of-1", "disk/0-of-1"];

/// Precedes the number and the chain of the state in the text of a panic.
pub(super) const PANIC_PREFIX: &str = "bad luck after ";

/// The tickets in the queue have the chain of the step that has added them.
const QUEUE: Table<u16, u64> = Table::new("queue");

/// Has one row while the last step has asked for one.
const BALLAST: Table<u8, String> = Table::new("ballast");

/// There are few keys, so that new tickets land among removed ones.
const TICKETS_MAX: u16 = 64;

const PRIZES: u8 = 6;

/// Returns the application of a release. All have the same version and the same types.
pub(super) fn application(release: u8) -> App {
    fn of<M: Machine + Send>() -> App {
        let app = App::new().fixed("memory", Kind::of::<M>(), 1);
        // Simulated nodes know the names of shards only if they have a catalog, which needs a kind.
        app.fixed("disk", Kind::on_disk::<M>(), 1).kind("unused", Kind::of::<M>())
    }
    if release.is_multiple_of(2) { of::<Lottery<1>>() } else { of::<Lottery<2>>() }
}

/// `RULES` is the amount of a prize, and also changes the odds and the chain.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Lottery<const RULES: u8 = 1> {
    steps: u64,
    chain: u64,
    prizes: HashMap<u8, u64, HashKeys>,
}

/// A summary of the whole state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct View {
    pub(super) steps: u64,
    pub(super) chain: u64,
    /// A checksum of the prizes, the queue and the ballast.
    pub(super) contents: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Play {
    /// The shard that gets this command.
    pub(super) shard: u8,
    pub(super) cause: Cause,
    pub(super) adds: u8,
    pub(super) takes: u8,
    pub(super) ballast_bytes: u16,
    /// The delay of a timer that repeats the play.
    pub(super) delay_ms: Option<u64>,
    /// The shard that gets a message with the play.
    pub(super) target: Option<u8>,
}

/// The source of a command. Each view is the result of the step that has caused it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Cause {
    Client(u64),
    Timer(View),
    Message {
        from: u8,
        view: View,
    },
    /// `refusal` is the state of the target, unless that has panicked.
    Returned {
        target: u8,
        view: View,
        refusal: Option<View>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) cause: Cause,
    pub(super) before: View,
    pub(super) rules: u8,
    pub(super) draw: u64,
    pub(super) prize: u8,
    pub(super) takes: u8,
    pub(super) takes_last: bool,
    pub(super) added: Vec<u16>,
    pub(super) ballast_bytes: u16,
    pub(super) sets_timer: bool,
    pub(super) target: Option<u8>,
}

impl Step {
    /// Returns the chain after this step.
    pub(super) fn chain(&self) -> u64 {
        Digest::from(self.before.chain).and(self.draw.to_le_bytes()).and([self.rules]).into()
    }

    pub(super) fn ballast(&self) -> String {
        format!("{:016x}", self.chain()).repeat(usize::from(self.ballast_bytes) / 16)
    }
}

/// Returns [`View::contents`]. The order of the prizes does not matter.
pub(super) fn checksum(
    prizes: impl Iterator<Item = (u8, u64)>,
    queue: impl Iterator<Item = (u16, u64)>,
    ballast: &str,
) -> u64 {
    let mut digest = Digest::from(hash_bytes(ballast.as_bytes()));
    for (key, chain) in queue {
        digest = digest.and(key.to_le_bytes()).and(chain.to_le_bytes());
    }
    let prizes = prizes.map(|(prize, amount)| u64::from(Digest::from(amount).and([prize])));
    prizes.fold(digest.into(), u64::wrapping_add)
}

impl<const RULES: u8> Lottery<RULES> {
    fn view(&self, tables: &Tables) -> View {
        let prizes = self.prizes.iter().map(|(prize, amount)| (*prize, *amount));
        let ballast = tables.get(BALLAST, &0).unwrap_or_default();
        let contents = checksum(prizes, tables.range(QUEUE, ..), &ballast);
        View { steps: self.steps, chain: self.chain, contents }
    }

    /// Decides what `play` does this time.
    fn draw(&self, tables: &Tables, play: &Play) -> Step {
        let draw = outside::random() ^ outside::clock_ns();
        let rng = &mut Rng::with_seed(draw);
        let first_prize = self.prizes.keys().next().copied().filter(|_| rng.bool());
        Step {
            cause: play.cause,
            before: self.view(tables),
            rules: RULES,
            draw,
            prize: first_prize.unwrap_or_else(|| rng.u8(..PRIZES)),
            takes: play.takes,
            takes_last: rng.u8(..4) == 0,
            added: (0..play.adds).map(|_| rng.u16(..TICKETS_MAX)).collect(),
            ballast_bytes: play.ballast_bytes,
            sets_timer: play.delay_ms.is_some(),
            target: play.target,
        }
    }

    /// Makes all changes of `step`, and returns the new state.
    fn perform(&mut self, cx: &mut Context<Self>, play: Play, step: &Step) -> Result<View, String> {
        (self.steps, self.chain) = (self.steps + 1, step.chain());
        *self.prizes.entry(step.prize).or_default() += u64::from(RULES);
        for _ in 0..step.takes {
            let next = match step.takes_last {
                true => cx.range_rev(QUEUE, ..).next(),
                false => cx.range(QUEUE, ..).next(),
            };
            if let Some((key, _)) = next {
                cx.remove(QUEUE, &key)?;
            }
        }
        for key in &step.added {
            cx.insert(QUEUE, key, &self.chain)?;
        }
        match step.ballast_bytes {
            0 => drop(cx.remove(BALLAST, &0)?),
            _ => cx.insert(BALLAST, &0, &step.ballast())?,
        }
        cx.emit(step)?;
        let view = self.view(cx);
        if let Some(delay_ms) = play.delay_ms {
            let again = Play { cause: Cause::Timer(view), delay_ms: None, ..play };
            cx.after(Duration::from_millis(delay_ms), &again)?;
        }
        if let Some(shard) = play.target {
            let cause = Cause::Message { from: play.shard, view };
            let letter = Play { shard, cause, delay_ms: None, target: None, ..play };
            cx.send(Address::<Self>::new(NAMES[usize::from(shard)]), &letter)?;
        }
        Ok(view)
    }
}

impl<const RULES: u8> Emits for Lottery<RULES> {
    type Event = Step;
}

impl<const RULES: u8> Machine for Lottery<RULES> {
    const IDENTITY: Option<&'static str> = Some("lottery");
    const TABLES: TableList = tables![QUEUE, BALLAST];
    type Command = Play;
    type Query = ();
    type Reply = View;
    /// The state before the command.
    type Error = View;

    fn apply(&mut self, cx: &mut Context<Self>, play: Play) -> Result<View, View> {
        outside::check_caller(ShardId(play.shard.into()), cx.index());
        let step = self.draw(cx, &play);
        let view = self.perform(cx, play, &step).expect("all effects are within their limits");
        let View { steps, chain, .. } = step.before;
        match outside::random() % (10 * u64::from(RULES)) {
            // Unlike `panic!`, this prints nothing.
            0 => resume_unwind(Box::new(format!("{PANIC_PREFIX}{steps} {chain}"))),
            // A refused timer would be gone without an event.
            1 if !cx.is_timer() => Err(step.before),
            _ => Ok(view),
        }
    }

    fn returned(&mut self, cx: &mut Context<Self>, message: Returned) -> Result<(), String> {
        let letter = message.command::<Self>()?;
        let Cause::Message { from, view } = letter.cause else {
            return Err(format!("{letter:?} was never sent"));
        };
        outside::check_caller(ShardId(from.into()), cx.index());
        if message.cause() != ReturnCause::Refused {
            outside::report(format!("{letter:?} has returned as {:?}", message.cause()));
        }
        let cause =
            Cause::Returned { target: letter.shard, view, refusal: message.error::<Self>() };
        let play = Play { shard: from, cause, ..letter };
        let step = self.draw(cx, &play);
        self.perform(cx, play, &step).map(drop)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<View, View> {
        Ok(self.view(tables))
    }
}
