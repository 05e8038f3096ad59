//! [`Office`]: a machine that sends, receives and counts letters.

use std::time::Duration;

use coracle::{
    Address, App, Context, Kind, Log, Machine, Returned, Table, TableList, Tables, tables,
};
use serde::{Deserialize, Serialize};

use super::witness::{self, Fact};

/// The kinds of created shards that run an [`Office`].
pub(super) const KINDS: [&str; 2] = ["memory", "disk"];

const COUNTS: Table<u8, Counts> = Table::new("counts");
/// The place of the last letter from each shard.
const LAST: Table<u32, u64> = Table::new("last");

pub(super) fn application() -> App {
    let app = App::new().fixed("first", Kind::of::<Office>(), 1);
    let app = app.fixed("second", Kind::on_disk::<Office>(), 1).kind("log", Log::new());
    app.kind(KINDS[0], Kind::of::<Office>()).kind(KINDS[1], Kind::on_disk::<Office>())
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Office {}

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
pub(super) struct Letter {
    id: LetterId,
    from: String,
    /// The number of letters that its sender had sent before.
    place: u64,
    rounds: u8,
    refuses_one_in: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Order(Order),
    Letter(Letter),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Counts {
    pub(super) sent: u64,
    pub(super) received: u64,
    pub(super) returned: u64,
    pub(super) timers: u64,
}

fn count(cx: &mut Context<Office>, change: impl FnOnce(&mut Counts)) -> Result<Counts, String> {
    let mut counts = cx.get(COUNTS, &0).unwrap_or_default();
    change(&mut counts);
    Ok(cx.insert(COUNTS, &0, &counts).map(|()| counts)?)
}

fn is_refused(place: u64, one_in: u64) -> bool {
    place % one_in == one_in - 1
}

fn send(
    cx: &mut Context<Office>,
    to: &str,
    id: LetterId,
    terms: (u8, u64),
) -> Result<Fact, String> {
    let (place, (rounds, refuses_one_in)) = (count(cx, |it| it.sent += 1)?.sent, terms);
    let letter = Letter { id, from: cx.name(), place, rounds, refuses_one_in };
    cx.send(Address::<Office>::new(to), &Command::Letter(letter))?;
    Ok(Fact::Sent { id, to: to.into(), is_refused: is_refused(place, refuses_one_in) })
}

fn order(cx: &mut Context<Office>, order: Order) -> Result<Vec<Fact>, String> {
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

fn receive(cx: &mut Context<Office>, letter: &Letter) -> Result<Vec<Fact>, String> {
    let &Letter { id: (request, nth, path), place, rounds, refuses_one_in, .. } = letter;
    let sender = cx.sender().ok_or("a letter has no sender")?.0;
    let is_in_order = cx.get(LAST, &sender).is_none_or(|last| last < place);
    cx.insert(LAST, &sender, &place)?;
    count(cx, |it| it.received += 1)?;
    let mut facts = vec![Fact::Received { id: letter.id, is_in_order }];
    for path in [2 * path, 2 * path + 1].into_iter().filter(|_| rounds > 0) {
        facts.push(send(cx, &letter.from, (request, nth, path), (rounds - 1, refuses_one_in))?);
    }
    if is_refused(place, refuses_one_in) { Err(place.to_string()) } else { Ok(facts) }
}

impl Machine for Office {
    const TABLES: TableList = tables![COUNTS, LAST];
    const SENDS: bool = true;
    const USES_NAME: bool = true;
    const USES_TIME: bool = true;
    type Command = Command;
    type Query = ();
    /// The index of a command, or the counts.
    type Reply = (u64, Counts);
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Self::Reply, String> {
        let facts = match command {
            Command::Order(it) => order(cx, it)?,
            Command::Letter(it) => receive(cx, &it)?,
        };
        witness::with(|it| it.record(cx.name(), cx.index(), facts));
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
        witness::with(|it| it.record(cx.name(), cx.index(), vec![fact]));
        Ok(())
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Self::Reply, String> {
        Ok((0, tables.get(COUNTS, &0).unwrap_or_default()))
    }
}
