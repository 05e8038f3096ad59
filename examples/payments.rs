//! Payments between accounts on 16 shards, over HTTP. Start three nodes as in `http_server.rs`.
//!
//! ```text
//! curl -X POST -H 'Idempotency-Key: 1' localhost:7001/ann/open/100
//! curl -X POST -H 'Idempotency-Key: 2' localhost:7002/ann/pay/bob/30   refunded: there is no bob
//! curl localhost:7003/ann
//! ```

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{Router, get, post};
use coracle::{App, Config, Context, Error, Group, Kind, Machine, Node, NodeId, Returned};
use coracle::{ShardGroup, Table, TableList, Tables, tables};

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

fn add(cx: &mut Context<Bank>, name: &str, cents: i128) -> Result<u64, String> {
    let old = cx.get(BALANCES, name).ok_or("no such account")?;
    let new = u64::try_from(i128::from(old) + cents).or(Err("the balance does not allow that"))?;
    Ok(cx.insert(BALANCES, name, &new).map(|()| new)?)
}

impl Machine for Bank {
    const TABLES: TableList = tables![BALANCES];
    type Command = Command;
    type Query = String;
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, String> {
        match command {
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

type Banks = State<ShardGroup<Bank>>;
type Response = Result<String, (StatusCode, String)>;

async fn write(banks: Banks, headers: HeaderMap, name: String, command: Command) -> Response {
    let missing = (StatusCode::BAD_REQUEST, "the header Idempotency-Key is missing".into());
    let key = headers.get("Idempotency-Key").ok_or(missing)?;
    let id = [name.as_bytes(), b"\n", key.as_bytes()].concat(); // each account has its own keys
    respond(banks.by_key(name).write_with_id(id, &command).await)
}

fn respond(outcome: Result<u64, Error<String>>) -> Response {
    outcome.map(|balance| balance.to_string()).map_err(|error| match error {
        Error::Refused(reason) => (StatusCode::UNPROCESSABLE_ENTITY, reason),
        Error::NotApplied(why) if !why.is_retryable() => (StatusCode::BAD_REQUEST, why.to_string()),
        // Even if the outcome is unknown, it is safe to repeat the request with the same key.
        error => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    })
}

pub(crate) fn routes(banks: ShardGroup<Bank>) -> Router {
    let show = async |banks: Banks, Path(name)| respond(banks.by_key(&name).read(&name).await);
    let open = |banks, headers, Path((name, cents)): Path<(String, u64)>| {
        write(banks, headers, name.clone(), Command::Open { name, cents })
    };
    let pay = |banks, headers, Path((from, to, cents)): Path<(String, String, u64)>| {
        write(banks, headers, from.clone(), Command::Pay { from, to, cents })
    };
    let routes =
        Router::new().route("/{name}", get(show)).route("/{name}/open/{cents}", post(open));
    routes.route("/{name}/pay/{to}/{cents}", post(pay)).with_state(banks)
}

pub(crate) fn app() -> App {
    App::new().group(BANKS.name, Kind::on_disk::<Bank>(), BANKS.size)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, address, id, dir, members @ ..] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: HTTP_ADDRESS ID DIR MEMBER...".into());
    };
    let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let node = Node::for_app(Config::new(NodeId(id.parse()?), dir, members), &app()).start()?;
    let client = node.handle().client().timeout(std::time::Duration::from_secs(60));
    let banks = client.connect().wait()?.create_group(BANKS.name).wait()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        Ok(axum::serve(tokio::net::TcpListener::bind(address).await?, routes(banks)).await?)
    })
}
