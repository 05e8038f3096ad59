//! Messages that were delivered, wait, have returned or are held.

use std::collections::BTreeSet;
use std::marker::PhantomData;

use coracle::error::ClientError;
use coracle::{
    Address, Client, Context, Group, Machine, Returned, Shard, Table, TableList, Tables, tables,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::values::{Untagged, Value, page, value};
use super::{LOCAL, Lines, NEW, Outcome, Part, Stage, all, eventually, lines, same};

/// The senders: fixed shards in memory, and a group on disk.
const OFFICES: [&str; 4] = ["offices/0-of-2", "offices/1-of-2", "depots/0-of-2", "depots/1-of-2"];
/// The targets: a group in memory, and fixed shards on disk.
pub const BOXES: Group<NewInbox> = Group::new("boxes", 3);
pub const SAFES: Group<NewInbox> = Group::new("safes", 2);
/// Each office starts a relay of so many messages right before a backup or the abort.
const HOPS: u64 = 120;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Body {
    from: String,
    number: u64,
    content: Value,
}

impl Body {
    fn new(from: String, number: u64) -> Self {
        let content = match number % 1000 {
            150 => Value::Untagged(vec![Untagged::Text(page("letter", 200_000))]),
            _ => value(number),
        };
        Self { from, number, content }
    }
}

#[derive(Serialize, Deserialize)]
pub enum OldLetter {
    Plain(Body),
    Unwanted(Body),
}

/// Until the second start of the check, no inbox can read a parcel.
#[derive(Serialize, Deserialize)]
pub enum Letter {
    Plain(Body),
    Unwanted(Body),
    Parcel(Body),
}

impl From<OldLetter> for Letter {
    fn from(letter: OldLetter) -> Self {
        match letter {
            OldLetter::Plain(body) => Self::Plain(body),
            OldLetter::Unwanted(body) => Self::Unwanted(body),
        }
    }
}

/// The numbers of the letters from each sender, in the order of their arrival.
const ARRIVED: Table<(String, u32), Vec<u64>> = Table::new("arrived");

#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Inbox<const V: u32, L> {
    /// Changed by messages that are then refused.
    refused: u64,
    #[serde(skip)]
    letters: PhantomData<L>,
}

pub type OldInbox = Inbox<1, OldLetter>;
pub type NewInbox = Inbox<2, Letter>;

impl<const V: u32, L> Default for Inbox<V, L> {
    fn default() -> Self {
        Self { refused: 0, letters: PhantomData }
    }
}

impl<const V: u32, L: Into<Letter> + Serialize + DeserializeOwned + 'static> Machine
    for Inbox<V, L>
{
    const VERSION: u32 = V;
    const TABLES: TableList = tables![ARRIVED];
    const IDENTITY: Option<&'static str> = Some("inbox");
    type Command = L;
    type Query = ();
    type Reply = Vec<String>;
    type Error = Value;

    fn apply(&mut self, cx: &mut Context<Self>, letter: L) -> Result<Vec<String>, Value> {
        let body = match letter.into() {
            Letter::Plain(body) | Letter::Parcel(body) => body,
            Letter::Unwanted(body) => {
                self.refused += u64::from(body.number < 1000 * NEW);
                return Err(body.content);
            }
        };
        let is_intact = lines([&body]) == lines([Body::new(body.from.clone(), body.number)]);
        let key = (body.from, cx.sender().map_or(u32::MAX, |it| it.0));
        let mut numbers = cx.get(ARRIVED, &key).unwrap_or_default();
        numbers.push(if is_intact { body.number } else { u64::MAX });
        cx.insert(ARRIVED, &key, &numbers).map_err(|_| Value::Nothing)?;
        Ok(Vec::new())
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Vec<String>, Value> {
        Ok([lines([self.refused]), lines(tables.range(ARRIVED, ..))].concat())
    }
}

/// The target, the cause, the letter and the error, for each time that a number has returned.
type Returns = Vec<(String, String, Body, Option<Value>)>;

const RETURNED: Table<u64, Returns> = Table::new("returned");

#[derive(Default, Serialize, Deserialize)]
pub struct Office {
    /// Until it is set, a returned letter with an odd number is held.
    takes_all: bool,
    hops: u64,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Form {
    Plain,
    Unwanted,
    Parcel,
}

#[derive(Serialize, Deserialize)]
pub enum Post {
    Send(Vec<(String, Form, u64)>),
    /// Goes on to the next office so many times.
    Relay(u64),
    TakeAll,
    Pad(String),
}

impl Machine for Office {
    const TABLES: TableList = tables![RETURNED];
    const IDENTITY: Option<&'static str> = Some("office");
    type Command = Post;
    type Query = ();
    type Reply = Vec<String>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, post: Post) -> Lines {
        match post {
            Post::Send(letters) => {
                for (target, form, number) in letters {
                    let wrap = [Letter::Plain, Letter::Unwanted, Letter::Parcel][form as usize];
                    cx.send(Address::<NewInbox>::new(target), &wrap(Body::new(cx.name(), number)))?;
                }
            }
            Post::Relay(left) => {
                let at = OFFICES.iter().position(|it| *it == cx.name()).ok_or("unknown name")?;
                if left > 0 {
                    cx.send(Address::<Self>::new(OFFICES[(at + 1) % 4]), &Post::Relay(left - 1))?;
                }
                self.hops += u64::from(cx.sender().is_some());
            }
            Post::TakeAll => self.takes_all = true,
            Post::Pad(_) => {}
        }
        Ok(vec![cx.name()])
    }

    fn query(&self, tables: &Tables, (): ()) -> Lines {
        let returned = lines(tables.range(RETURNED, ..).flat_map(|it| it.1));
        Ok([lines([self.hops]), returned].concat())
    }

    fn returned(&mut self, cx: &mut Context<Self>, message: Returned) -> Result<(), String> {
        let (Letter::Plain(body) | Letter::Unwanted(body) | Letter::Parcel(body)) =
            message.command::<NewInbox>()?;
        let (cause, error) = (format!("{:?}", message.cause()), message.error::<NewInbox>());
        let mut times = cx.get(RETURNED, &body.number).unwrap_or_default();
        times.push((message.target().into(), cause, body.clone(), error));
        cx.insert(RETURNED, &body.number, &times)?;
        if body.number.is_multiple_of(2) || self.takes_all { Ok(()) } else { Err("not yet".into()) }
    }
}

pub struct Mail;

impl Mail {
    const STUCK: [&str; 2] = ["inbox memory", "inbox disk"];

    /// The letters that each office sends in a round, in the order of their numbers.
    fn letters(round: u64) -> Vec<(String, Form, u64)> {
        let mut all = Vec::new();
        let mut add =
            |target: &str, form, at: u64| all.push((target.to_owned(), form, 1000 * round + at));
        for i in 0..40 {
            add([BOXES, SAFES][i as usize % 2].by_key(format!("key {i}")).name(), Form::Plain, i);
        }
        for i in 100..160 {
            add(
                Self::STUCK[i as usize % 2],
                if i / 2 == 55 { Form::Parcel } else { Form::Plain },
                i,
            );
        }
        let returning = [("boxes/0-of-3", Form::Unwanted), ("safes/1-of-2", Form::Unwanted)];
        let returning =
            returning.into_iter().chain([("nobody", Form::Plain), ("shelf memory", Form::Plain)]);
        for (i, (target, form)) in (204..).step_by(2).zip(returning) {
            add(target, form, i);
            add(target, form, i + 1);
        }
        if round == 0 {
            for (form, i) in [(Form::Plain, 300), (Form::Parcel, 301), (Form::Plain, 302)] {
                add("deleted", form, i);
            }
        }
        all
    }

    fn cause(target: &str, form: Form, number: u64) -> Option<&'static str> {
        match target {
            _ if form == Form::Unwanted => Some("Refused"),
            "nobody" => Some("NoSuchShard"),
            "shelf memory" => Some("WrongKind"),
            "deleted" if number > 300 => Some("Deleted"),
            _ => None,
        }
    }

    fn offices(client: &Client) -> Outcome<Vec<Shard<Office>>> {
        let groups = all(["offices", "depots"].map(|name| client.group::<Office>(name)))?;
        Ok(groups.iter().flat_map(|group| group.shards().to_vec()).collect())
    }

    /// Gives all offices a command, and compares their names.
    pub fn post(client: &Client, post: &Post) -> Outcome {
        let names = all(Self::offices(client)?.iter().map(|office| office.write(post)))?;
        same("names", names.concat(), OFFICES.map(String::from).into())
    }

    /// Waits until the letters of `rounds` have got as far as they can, and `hops` have arrived.
    fn compare(client: &Client, rounds: &[u64], is_released: bool, hops: u64) -> Outcome {
        let letters = Vec::from_iter(rounds.iter().flat_map(|round| Self::letters(*round)));
        let (offices, mut senders) = (Self::offices(client)?, BTreeSet::new());
        for (name, office) in OFFICES.into_iter().zip(&offices) {
            senders.insert((name, office.id().0));
            let wanted = lines(letters.iter().filter_map(|(target, form, number)| {
                let cause = Self::cause(target, *form, *number)
                    .filter(|_| number.is_multiple_of(2) || is_released)?;
                let body = Body::new(name.into(), *number);
                Some((
                    target,
                    cause,
                    body.clone(),
                    (*form == Form::Unwanted).then_some(body.content),
                ))
            }));
            eventually(|| {
                let found = office.with_consistency(LOCAL).read(&()).wait()?;
                same(&format!("letters that returned to {name}"), &found[1..], &wanted[..])?;
                same(&format!("relays of {name}"), found[0].parse()?, hops)
            });
        }
        let mut inboxes = Vec::from_iter(
            Self::STUCK.map(|it| (it.to_owned(), client.shard::<NewInbox>(it).wait())),
        );
        for Group { name, size, .. } in [BOXES, SAFES] {
            let group = client.group::<NewInbox>(name).wait()?;
            let named = |(at, shard): (u32, &Shard<_>)| {
                (format!("{name}/{at}-of-{size}"), Ok(shard.clone()))
            };
            inboxes.extend((0..).zip(group.shards()).map(named));
        }
        for (name, inbox) in inboxes {
            let its = letters
                .iter()
                .filter(|it| it.0 == name)
                .take_while(|it| is_released || it.1 != Form::Parcel);
            let (refused, accepted): (Vec<_>, Vec<_>) = its.partition(|it| it.1 == Form::Unwanted);
            let numbers = Vec::from_iter(accepted.iter().map(|it| it.2));
            let refused = 4 * refused.iter().filter(|it| it.2 < 1000 * NEW).count();
            let wanted =
                [lines([refused]), lines(senders.iter().map(|it| (it, &numbers)))].concat();
            let inbox = inbox?.with_consistency(LOCAL);
            eventually(|| same(&name, &inbox.read(&()).wait()?, &wanted));
        }
        Ok(())
    }
}

impl Part for Mail {
    fn read(&self, client: &Client, Stage { rounds, is_released, .. }: Stage) -> Outcome {
        Self::compare(client, &Vec::from_iter(0..rounds), is_released, rounds * HOPS)
    }

    fn write(&self, client: &Client, Stage { rounds, .. }: Stage) -> Outcome {
        Self::post(client, &Post::Send(Self::letters(NEW)))?;
        Self::post(client, &Post::Relay(4))?;
        Self::compare(client, &Vec::from_iter((0..rounds).chain([NEW])), true, rounds * HOPS + 4)?;
        // The inboxes have had nothing from the copy, whose links are stopped.
        if rounds > 1 {
            let deletion = client.delete_shard("depot copy").wait();
            same(
                "the copy keeps its messages",
                matches!(deletion, Err(ClientError::HasMessages { .. })),
                true,
            )?;
        }
        Ok(())
    }
}
