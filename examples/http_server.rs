//! Nodes that serve HTTP with axum, and count the visits to each page.
//!
//! ```text
//! members="1=127.0.0.1:8001 2=127.0.0.1:8002 3=127.0.0.1:8003"
//! for id in 1 2 3; do
//!   cargo run --release --example http_server -- 127.0.0.1:700$id $id data/http-$id $members &
//! done
//!
//! curl -X POST localhost:7001/docs     counts a visit
//! curl localhost:7002/docs             prints the count
//! ```
//!
//! Every process accepts every request, and its client forwards it to the leader.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use coracle::{
    App, Config, Context, Error, Kind, Machine, Node, NodeId, ShardGroup, Table, TableList, Tables,
    tables,
};

const COUNTS: Table<String, u64> = Table::new("counts");

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Visits {}

impl Machine for Visits {
    const TABLES: TableList = tables![COUNTS];
    type Command = String;
    type Query = String;
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, page: String) -> Result<u64, String> {
        let count = cx.get(COUNTS, &page).unwrap_or(0) + 1;
        cx.insert(COUNTS, &page, &count)?;
        Ok(count)
    }

    fn query(&self, tables: &Tables, page: String) -> Result<u64, String> {
        Ok(tables.get(COUNTS, &page).unwrap_or(0))
    }
}

type Shards = State<ShardGroup<Visits>>;

async fn visit(State(shards): Shards, Path(page): Path<String>) -> (StatusCode, String) {
    respond(shards.by_key(&page).write(&page).await)
}

async fn count(State(shards): Shards, Path(page): Path<String>) -> (StatusCode, String) {
    respond(shards.by_key(&page).read(&page).await)
}

fn respond(outcome: Result<u64, Error<String>>) -> (StatusCode, String) {
    match outcome {
        Ok(count) => (StatusCode::OK, count.to_string()),
        Err(Error::Refused(reason)) => (StatusCode::BAD_REQUEST, reason),
        Err(error) if error.is_retryable() => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        // The visit may have been counted, so it is not safe to retry.
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

/// Runs one node and its HTTP server.
pub fn run(arguments: &[&str]) -> Result<(), Box<dyn std::error::Error>> {
    let [address, id, dir, members @ ..] = arguments else {
        return Err("usage: HTTP_ADDRESS ID DIR MEMBER...".into());
    };
    let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let config = Config::new(NodeId(id.parse()?), dir, members);
    let app = App::new().fixed("visits", Kind::of::<Visits>(), 16);
    let node = Node::for_app(config, &app).start()?;

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = loop {
            match node.handle().client().connect().await {
                Err(error) if error.is_retryable() => eprintln!("waiting for the others: {error}"),
                connected => break connected?,
            }
        };
        let shards = client.group::<Visits>("visits").await?;
        let routes = Router::new().route("/{page}", get(count).post(visit)).with_state(shards);
        Ok(axum::serve(tokio::net::TcpListener::bind(*address).await?, routes).await?)
    })
}

fn main() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    run(&Vec::from_iter(arguments.iter().map(String::as_str))).map_err(|error| error.to_string())
}
