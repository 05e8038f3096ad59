//! [`Office`]: a machine that sends, receives and counts letters. Its second version stamps them.

use std::marker::PhantomData;
use std::time::Duration;

use coracle::versions::in_effect;
use coracle::{Address, App, Context, Log, Machine, Returned, Table, TableList, Tables, tables};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::witness::{self, Fact, Versions};
use crate::replays::{Choice, runs_ahead};

/// The kinds of created shards that run an [`Office`].
pub(super) const KINDS: [&str; 2] = ["memory", "disk"];

const COUNTS: Table<u8, Counts> = Table::new("counts");
/// The place of the last letter from each shard.
const LAST: Table<u32, u64> = Table::new("last");
/// The [tag](super::commits) of the last command that has an outcome.
const TAG: Table<u8, String> = Table::new("tag");

pub(super) fn application<S: Stamp>(choice: Choice) -> App {
    let [memory, disk] = choice.kinds::<Office<S>>();
    let app = App::new().fixed("first", memory.clone(), 1).fixed("second", disk.clone(), 1);
    app.kind("log", Log::new()).kind(KINDS[0], memory).kind(KINDS[1], disk)
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Office<S = Blank> {
    #[serde(skip)]
    stamp: PhantomData<S>,
}

/// The part of a letter that differs between the versions.
pub(super) trait Stamp: Default + Send + Serialize + DeserializeOwned + 'static {
    const VERSION: u32;

    /// Returns the stamp of the version that is in effect.
    fn current() -> Self;

    fn version(&self) -> u32;
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Blank {}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Franked {
    #[serde(default)]
    is_paid: bool,
}

impl Stamp for Blank {
    const VERSION: u32 = 1;

    fn current() -> Self {
        Self {}
    }

    fn version(&self) -> u32 {
        1
    }
}

impl Stamp for Franked {
    const VERSION: u32 = 2;

    fn current() -> Self {
        Self { is_paid: in_effect() >= 2 }
    }

    fn version(&self) -> u32 {
        1 + u32::from(self.is_paid)
    }
}

/// A client's request for letters to one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) request: u64,
    pub(super) to: String,
    pub(super) letters: u32,
    /// How often the letters go back and forth, and double.
    pub(super) rounds: u8,
    /// The target refuses one letter in this many.
    pub(super) refuses_one_in: u64,
    pub(super) delay_ms: Option<u64>,
    pub(super) is_refused: bool,
}

/// The request, the letter's number in it, and a bit for each round.
pub(super) type LetterId = (u64, u32, u32);

#[derive(Serialize, Deserialize)]
pub(super) struct Letter<S> {
    id: LetterId,
    from: String,
    /// The number of letters that its sender had sent before.
    place: u64,
    rounds: u8,
    refuses_one_in: u64,
    stamp: S,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Command<S> {
    Order(Order),
    Letter(Letter<S>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Counts {
    pub(super) sent: u64,
    pub(super) received: u64,
    pub(super) returned: u64,
    pub(super) timers: u64,
}

fn count<S: Stamp>(
    cx: &mut Context<Office<S>>,
    change: impl FnOnce(&mut Counts),
) -> Result<Counts, String> {
    let mut counts = cx.get(COUNTS, &0).unwrap_or_default();
    change(&mut counts);
    Ok(cx.insert(COUNTS, &0, &counts).map(|()| counts)?)
}

/// Tells the witness what a command has done. That must be its last step.
fn testify<S: Stamp>(cx: &mut Context<Office<S>>, facts: Vec<Fact>) -> Result<(), String> {
    let place = (cx.name(), cx.index());
    if runs_ahead() {
        let tag = witness::with(|it| it.record_once_committed(place, facts));
        cx.insert(TAG, &0, &tag)?;
    } else {
        witness::with(|it| it.record(&place, facts));
    }
    Ok(())
}

fn is_refused(place: u64, one_in: u64) -> bool {
    place % one_in == one_in - 1
}

fn send<S: Stamp>(
    cx: &mut Context<Office<S>>,
    to: &str,
    id: LetterId,
    terms: (u8, u64),
) -> Result<Fact, String> {
    let (place, (rounds, refuses_one_in)) = (count(cx, |it| it.sent += 1)?.sent, terms);
    let letter = Letter { id, from: cx.name(), place, rounds, refuses_one_in, stamp: S::current() };
    cx.send(Address::<Office<S>>::new(to), &Command::Letter(letter))?;
    Ok(Fact::Sent {
        id,
        to: to.into(),
        is_refused: is_refused(place, refuses_one_in),
        version: in_effect(),
    })
}

fn order<S: Stamp>(cx: &mut Context<Office<S>>, order: Order) -> Result<Vec<Fact>, String> {
    let Order { request, rounds, refuses_one_in, .. } = order;
    let mut facts = Vec::new();
    if cx.is_timer() {
        count(cx, |it| it.timers -= 1)?;
    } else {
        facts.push(Fact::Ordered(request));
    }
    if let Some(delay) = order.delay_ms.map(Duration::from_millis).filter(|_| !cx.is_timer()) {
        count(cx, |it| it.timers += 1)?;
        cx.after(delay, &Command::Order(order.clone()))?;
    } else {
        for nth in 0..order.letters {
            facts.push(send(cx, &order.to, (request, nth, 1), (rounds, refuses_one_in))?);
        }
    }
    if order.is_refused { Err(cx.index().to_string()) } else { Ok(facts) }
}

fn receive<S: Stamp>(cx: &mut Context<Office<S>>, letter: &Letter<S>) -> Result<Vec<Fact>, String> {
    let &Letter { id: (request, nth, path), place, rounds, refuses_one_in, .. } = letter;
    let sender = cx.sender().ok_or("a letter has no sender")?.0;
    let is_in_order = cx.get(LAST, &sender).is_none_or(|last| last < place);
    cx.insert(LAST, &sender, &place)?;
    count(cx, |it| it.received += 1)?;
    let versions = Versions { stamped: letter.stamp.version(), read: in_effect() };
    let mut facts = vec![Fact::Received { id: letter.id, is_in_order, versions }];
    for path in [2 * path, 2 * path + 1].into_iter().filter(|_| rounds > 0) {
        facts.push(send(cx, &letter.from, (request, nth, path), (rounds - 1, refuses_one_in))?);
    }
    if is_refused(place, refuses_one_in) { Err(place.to_string()) } else { Ok(facts) }
}

impl<S: Stamp> Machine for Office<S> {
    const VERSION: u32 = S::VERSION;
    const TABLES: TableList = tables![COUNTS, LAST, TAG];
    type Command = Command<S>;
    type Query = ();
    /// The index of a command, or the counts.
    type Reply = (u64, Counts);
    type Error = String;

    fn apply(
        &mut self,
        cx: &mut Context<Self>,
        command: Command<S>,
    ) -> Result<Self::Reply, String> {
        let facts = match command {
            Command::Order(it) => order(cx, it)?,
            Command::Letter(it) => receive(cx, &it)?,
        };
        testify(cx, facts)?;
        Ok((cx.index().0, Counts::default()))
    }

    fn returned(&mut self, cx: &mut Context<Self>, message: Returned) -> Result<(), String> {
        let Command::Letter(Letter { id, place, .. }) = message.command::<Self>()? else {
            return Err("an order has returned".into());
        };
        count(cx, |it| it.returned += 1)?;
        let is_own = |it: String| it == place.to_string() || it.contains("being deleted");
        let has_error = message.error::<Self>().is_some_and(is_own);
        let fact = Fact::Returned { id, cause: message.cause(), has_error };
        testify(cx, vec![fact])
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Self::Reply, String> {
        Ok((0, tables.get(COUNTS, &0).unwrap_or_default()))
    }
}
