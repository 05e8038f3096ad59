//! A replicated job queue, served over HTTP by each of its processes.
//!
//! ```text
//! members="1=127.0.0.1:7001,127.0.0.1:8001 2=127.0.0.1:7002,127.0.0.1:8002 3=127.0.0.1:7003,127.0.0.1:8003"
//! for id in 1 2 3; do cargo run --release --example job_queue -- $id data/jobs-$id $members & done
//!
//! curl -d 'welcome Ada' localhost:7001/mail           adds a job                  {"id":1}
//! curl -X POST localhost:7002/mail/claim              leases the oldest one       {"id":1,"job":"welcome Ada"}
//! curl -X DELETE localhost:7003/mail/1                finishes it                 {"id":1}
//! curl localhost:7001/mail                            counts                      {"jobs":0}
//! ```
//!
//! Every process accepts every request, and its [`Client`] forwards it to the leader. A job that is
//! not finished before its lease expires can be claimed again.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, post};
use coracle::bytes::{BufMut, Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Client, Config, Kind, Node, NodeId, Shard, StateMachine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const LEASE_S: u64 = 30;
/// Small enough for a session to cache the reply to a claim, even with worst-case JSON escaping.
const JOB_BYTES_MAX: usize = 2 << 10;

#[derive(Deserialize, Serialize)]
enum Command {
    Add(String),
    /// The entry carries the time, so that all replicas make the same decision.
    Claim {
        now_s: u64,
    },
    Finish(u64),
}

#[derive(Deserialize, Serialize)]
struct Job {
    text: String,
    leased_until_s: u64,
}

#[derive(Default, Deserialize, Serialize)]
struct Queues {
    last_id: u64,
    queues: BTreeMap<String, BTreeMap<u64, Job>>,
    #[serde(skip)]
    buffer: SnapshotBuffer,
}

impl Queues {
    fn execute(&mut self, queue: String, command: Command) -> Option<Value> {
        match command {
            Command::Add(text) => {
                self.last_id += 1;
                self.queues
                    .entry(queue)
                    .or_default()
                    .insert(self.last_id, Job { text, leased_until_s: 0 });
                Some(json!({ "id": self.last_id }))
            }
            Command::Claim { now_s } => {
                let mut jobs = self.queues.get_mut(&queue)?.iter_mut();
                let (id, job) = jobs.find(|(_, job)| job.leased_until_s <= now_s)?;
                job.leased_until_s = now_s.saturating_add(LEASE_S);
                Some(json!({ "id": id, "job": job.text }))
            }
            Command::Finish(id) => {
                self.queues.get_mut(&queue)?.remove(&id).map(|_| json!({ "id": id }))
            }
        }
    }
}

impl StateMachine for Queues {
    /// The reply is JSON, or empty if there is no such job.
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        if let Ok((queue, command)) = serde_json::from_slice(entry.payload)
            && let Some(result) = self.execute(queue, command)
        {
            reply.put_slice(result.to_string().as_bytes());
        }
    }

    fn query(&self, queue: &Bytes, reply: &mut BytesMut) {
        let jobs = self.queues.get(&*String::from_utf8_lossy(queue)).map_or(0, BTreeMap::len);
        reply.put_slice(json!({ "jobs": jobs }).to_string().as_bytes());
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.buffer.stream(json!(self).to_string().into_bytes())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(bytes) = self.buffer.take(part)? {
            *self = serde_json::from_slice(&bytes)
                .map_err(|error| SnapshotError::Damaged(error.to_string()))?;
        }
        Ok(())
    }
}

async fn add(State(client): State<Client>, Path(queue): Path<String>, text: String) -> Response {
    execute(&client, &queue, Command::Add(text)).await
}

async fn claim(State(client): State<Client>, Path(queue): Path<String>) -> Response {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    execute(&client, &queue, Command::Claim { now_s }).await
}

async fn finish(State(client): State<Client>, Path((queue, id)): Path<(String, u64)>) -> Response {
    execute(&client, &queue, Command::Finish(id)).await
}

async fn count(State(client): State<Client>, Path(queue): Path<String>) -> Response {
    respond(async { shard_of(&client, &queue).await?.read(&queue).await }.await)
}

async fn execute(client: &Client, queue: &str, command: Command) -> Response {
    let payload = json!((queue, command)).to_string();
    respond(async { shard_of(client, queue).await?.write(payload).await }.await)
}

async fn shard_of(client: &Client, queue: &str) -> Result<Shard<Bytes>, coracle::Error> {
    client.shard(client.shard_of(queue.as_bytes())).await
}

fn respond(outcome: Result<Bytes, coracle::Error>) -> Response {
    match outcome {
        Ok(reply) if reply.is_empty() => (StatusCode::NOT_FOUND, "no such job").into_response(),
        Ok(reply) => ([(CONTENT_TYPE, "application/json")], reply).into_response(),
        // An earlier attempt was applied, and the session had no room for its reply.
        Err(coracle::Error::ReplyLost(_)) => StatusCode::NO_CONTENT.into_response(),
        Err(error) if error.is_retryable() => {
            (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Runs one node, with HTTP on its client address.
pub fn run(arguments: &[&str]) -> Result<(), Box<dyn Error>> {
    let [id, dir, members @ ..] = arguments else { return Err("usage: ID DIR MEMBER...".into()) };
    let members = members.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let config = Config::new(NodeId(id.parse()?), dir, members);
    let own = config.own_member().ok_or("ID is not among the members")?;
    let address = format!("{}:{}", own.client_host, own.client_port);
    let app = App::new().fixed("queues", Kind::bytes(|_| Queues::default()), 16);
    let node = Node::for_app(config, &app).start()?;

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = loop {
            match node.handle().client().connect().await {
                Err(error) if error.is_retryable() => eprintln!("waiting for the others: {error}"),
                connected => break connected?,
            }
        };
        let routes = Router::new()
            .route("/{queue}", post(add).get(count))
            .route("/{queue}/claim", post(claim))
            .route("/{queue}/{id}", delete(finish))
            .layer(DefaultBodyLimit::max(JOB_BYTES_MAX))
            .with_state(client);
        Ok(axum::serve(tokio::net::TcpListener::bind(address).await?, routes).await?)
    })
}

fn main() -> Result<(), String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    run(&Vec::from_iter(arguments.iter().map(String::as_str))).map_err(|error| error.to_string())
}
