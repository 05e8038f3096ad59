//! The program of the tutorial: a box office with a shard per venue, and holds that expire.

use std::time::Duration;

use coracle::effects::EffectError;
use coracle::tls::{Connector, TlsConfig};
use coracle::{App, Context, Emits, Kind, Machine, Table, TableList, Tables, Timer, tables};
use coracle::{Client, Config, Error, Node, NodeId, Start};
use serde::{Deserialize, Serialize};

const HOLD: Duration = Duration::from_secs(60);

/// A row, and a number within that row.
type Seat = (u32, u32);

const GUESTS: Table<Seat, String> = Table::new("guests");
const UNPAID: Table<Seat, Timer> = Table::new("unpaid");

#[derive(Default, Serialize, Deserialize)]
struct Venue {}

#[derive(Serialize, Deserialize)]
enum Command {
    Hold { seat: Seat, guest: String },
    Pay { seat: Seat },
    Expire { seat: Seat },
}

#[derive(Serialize, Deserialize)]
enum Query {
    Row(u32),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Reply {
    Done,
    Guests(Vec<(Seat, String)>),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Change {
    Sold(Seat),
    Expired(Seat),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Refusal {
    Taken,
    NotHeld,
    Limit(String),
}

impl From<EffectError> for Refusal {
    fn from(error: EffectError) -> Self {
        Self::Limit(error.to_string())
    }
}

impl Machine for Venue {
    const TABLES: TableList = tables![GUESTS, UNPAID];
    type Command = Command;
    type Query = Query;
    type Reply = Reply;
    type Error = Refusal;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Reply, Refusal> {
        match command {
            Command::Hold { seat, guest } => {
                if cx.get(GUESTS, &seat).is_some() {
                    return Err(Refusal::Taken);
                }
                let timer = cx.after(HOLD, &Command::Expire { seat })?;
                cx.insert(UNPAID, &seat, &timer)?;
                cx.insert(GUESTS, &seat, &guest)?;
            }
            Command::Pay { seat } => {
                let timer = cx.remove(UNPAID, &seat)?.ok_or(Refusal::NotHeld)?;
                cx.cancel(timer);
                cx.emit(&Change::Sold(seat))?;
            }
            Command::Expire { seat } => {
                cx.remove(UNPAID, &seat)?.ok_or(Refusal::NotHeld)?;
                cx.remove(GUESTS, &seat)?;
                cx.emit(&Change::Expired(seat))?;
            }
        }
        Ok(Reply::Done)
    }

    fn query(&self, tables: &Tables, Query::Row(row): Query) -> Result<Reply, Refusal> {
        let seats = tables.range(GUESTS, (row, 0)..=(row, u32::MAX));
        Ok(Reply::Guests(seats.take(1000).collect()))
    }
}

impl Emits for Venue {
    type Event = Change;
}

fn app() -> App {
    App::new().kind("venue", Kind::on_disk::<Venue>())
}

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn run_client(name: &str, action: &[&str]) -> Outcome {
    let nodes = ["127.0.0.1:8001", "127.0.0.1:8002", "127.0.0.1:8003"];
    let tls = std::env::var_os("TICKETS_TLS").map(Connector::from_dir).transpose()?;
    let client = Client::builder(nodes).tls(tls).connect().wait()?;
    let venue = client.create::<Venue>(name, "venue").wait()?;
    let call = match *action {
        ["hold", row, number, guest] => {
            let seat = (row.parse()?, number.parse()?);
            venue.write(&Command::Hold { seat, guest: guest.into() })
        }
        ["pay", row, n] => venue.write(&Command::Pay { seat: (row.parse()?, n.parse()?) }),
        ["row", row] => venue.read(&Query::Row(row.parse()?)),
        ["watch"] => {
            for event in venue.follow(Start::First).wait()?.blocking() {
                let event = event?;
                println!("{}: {:?}", event.number, event.value);
            }
            return Ok(());
        }
        _ => return Err("actions: hold ROW N GUEST | pay ROW N | row ROW | watch".into()),
    };
    match call.wait() {
        Ok(reply) => println!("{reply:?}"),
        Err(Error::Refused(Refusal::Taken)) => println!("that seat is taken"),
        Err(Error::Unknown(cause)) => println!("check the row before you try again: {cause}"),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn run_node(id: &str, members: &[&str]) -> Outcome {
    let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let mut config = Config::new(NodeId(id.parse()?), format!("data/tickets-{id}"), members);
    config.tls = std::env::var_os("TICKETS_TLS").map(TlsConfig::from_dir);
    let _node = Node::for_app(config, &app()).start()?;
    loop {
        std::thread::park();
    }
}

fn main() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match &Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["node", id, members @ ..] => run_node(id, members),
        [venue, action @ ..] => run_client(venue, action),
        [] => Err("usage: node ID MEMBER... | VENUE ACTION...".into()),
    };
    outcome.map_err(|error| error.to_string())
}

#[test]
fn an_unpaid_hold_expires_after_a_failover() -> Outcome {
    let cluster = coracle::testing::MemoryCluster::for_app(&app())?;
    cluster.pause_time()?;
    let venue = cluster.client().create::<Venue>("globe", "venue").wait()?;
    let hold = |seat, guest: &str| venue.write(&Command::Hold { seat, guest: guest.into() }).wait();
    hold((1, 1), "ada")?;
    hold((1, 2), "bob")?;
    assert_eq!(hold((1, 2), "eve"), Err(Error::Refused(Refusal::Taken)));

    cluster.stop(cluster.leader(venue.id())?)?;
    venue.write(&Command::Pay { seat: (1, 1) }).wait()?;
    cluster.advance(HOLD)?;

    assert_eq!(venue.read(&Query::Row(1)).wait()?, Reply::Guests(vec![((1, 1), "ada".into())]));
    let changes = venue.read_feed(Start::First).wait()?.into_iter().map(|event| event.value);
    assert_eq!(Vec::from_iter(changes), [Change::Sold((1, 1)), Change::Expired((1, 2))]);
    Ok(())
}
