//! Payments between accounts on 16 shards, over HTTP. Start three nodes as in `http_server.rs`, but with
//! `--features http`.
//!
//! ```text
//! post() { curl "localhost:7001/banks/$1" -H "Idempotency-Key: $2" --json "$3"; }
//! post 'write?key=ann' open-ann '{"Open": {"name": "ann", "cents": 100}}'
//! post 'write?key=ann' order-17 '{"Pay": {"from": "ann", "to": "bob", "cents": 30}}'   # refunded: there is no bob
//! curl 'localhost:7002/banks/read?key=ann' --json '"ann"'
//! curl 'localhost:7003/banks/events?key=ann'
//! ```

use coracle::http::{Routes, RoutesError};
use coracle::{App, Client, Config, Context, Emits, Group, Kind, Machine, Node, NodeId};
use coracle::{Returned, Table, TableList, Tables, tables};

pub(crate) const BANKS: Group<Bank> = Group::new("banks", 16);
const BALANCES: Table<String, u64> = Table::new("balances");

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Bank {}

#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) enum Command {
    Open { name: String, cents: u64 },
    Pay { from: String, to: String, cents: u64 },
    Credit { from: String, to: String, cents: u64 },
}

#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Booked {
    name: String,
    cents: i128,
}

impl Emits for Bank {
    type Event = Booked;
}

fn add(cx: &mut Context<Bank>, name: &str, cents: i128) -> Result<u64, String> {
    let old = cx.get(BALANCES, name).ok_or("no such account")?;
    let new = u64::try_from(i128::from(old) + cents).or(Err("the balance does not allow that"))?;
    cx.insert(BALANCES, name, &new)?;
    cx.emit(&Booked { name: name.to_owned(), cents })?;
    Ok(new)
}

impl Machine for Bank {
    const TABLES: TableList = tables![BALANCES];
    type Command = Command;
    type Query = String;
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, String> {
        match command {
            // A caller chooses the shard, and messages would not find an account on another one.
            Command::Open { name, .. } if BANKS.by_key(&name).name() != cx.name() => {
                Err("the key must be the name of the account".into())
            }
            Command::Open { name, .. } if cx.get(BALANCES, &name).is_some() => Err("taken".into()),
            Command::Open { name, cents } => {
                Ok(cx.insert(BALANCES, &name, &cents).map(|()| cents)?)
            }
            Command::Pay { from, to, cents } => {
                let left = add(cx, &from, -i128::from(cents))?;
                cx.send(BANKS.by_key(&to), &Command::Credit { from, to, cents })?;
                Ok(left)
            }
            Command::Credit { .. } if cx.sender().is_none() => Err("not from a bank".into()),
            Command::Credit { to, cents, .. } => add(cx, &to, cents.into()),
        }
    }

    fn returned(&mut self, cx: &mut Context<Self>, message: Returned) -> Result<(), String> {
        match (message.command::<Self>()?, message.may_be_applied()) {
            (Command::Credit { from, cents, .. }, false) => add(cx, &from, cents.into()).map(drop),
            _ => Err("an operator must check whether this payment has arrived".into()),
        }
    }

    fn query(&self, tables: &Tables, name: String) -> Result<u64, String> {
        Ok(tables.get(BALANCES, &name).ok_or("no such account")?)
    }
}

pub(crate) fn app() -> App {
    App::new().group(BANKS.name, Kind::on_disk::<Bank>(), BANKS.size)
}

pub(crate) fn routes(client: Client) -> Result<axum::Router, RoutesError> {
    Routes::new(&app(), client).calls::<Bank>("banks").events::<Bank>("banks").build()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, address, id, dir, members @ ..] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: HTTP_ADDRESS ID DIR MEMBER...".into());
    };
    let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let node = Node::for_app(Config::new(NodeId(id.parse()?), dir, members), &app()).start()?;
    let client = node.handle().client().timeout(std::time::Duration::from_secs(60));
    let client = client.connect().wait()?;
    client.create_group::<Bank>(BANKS.name).wait()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        Ok(axum::serve(tokio::net::TcpListener::bind(address).await?, routes(client)?).await?)
    })
}
