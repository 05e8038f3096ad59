//! Posts commands to the router and to a hand-written handler, which both write to three nodes in this process.

#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use coracle::http::Routes;
use coracle::{
    App, Client, Context, Kind, LocalCluster, LocalClusterConfig, Machine, Node, ShardGroup, Tables,
};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use serde::{Deserialize, Serialize};

/// Each has one request in flight.
const CONNECTIONS: usize = 64;

#[derive(Default, Serialize, Deserialize)]
struct Till(u64);

#[derive(Serialize, Deserialize)]
struct Order {
    customer: String,
    lines: Vec<Line>,
}

#[derive(Serialize, Deserialize)]
struct Line {
    product: String,
    count: u32,
    cents: u64,
}

impl Machine for Till {
    type Command = Order;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, order: Order) -> Result<u64, String> {
        self.0 += order.lines.iter().map(|line| u64::from(line.count) * line.cents).sum::<u64>();
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

async fn by_hand(
    State(tills): State<ShardGroup<Till>>,
    Query(parameters): Query<HashMap<String, String>>,
    Json(order): Json<Order>,
) -> Result<Json<u64>, (StatusCode, String)> {
    let result = tills.by_key(&parameters["key"]).write(&order).await;
    result.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Serves both on one thread until the process ends, and returns the port.
fn serve(app: &App, client: Client) -> u16 {
    let tills = client.group::<Till>("tills").wait().unwrap();
    let router = Routes::new(app, client).calls::<Till>("tills").build().unwrap();
    let site = Router::new().route("/by-hand/write", post(by_hand)).with_state(tills).merge(router);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    listener.set_nonblocking(true).unwrap();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            axum::serve(tokio::net::TcpListener::from_std(listener).unwrap(), site).await.unwrap();
        });
    });
    port
}

fn request(path: &str, lines: u32) -> String {
    let line = |at| Line { product: format!("product-{at}"), count: at % 5 + 1, cents: 1999 };
    let order = Order { customer: "ada".into(), lines: (0..lines).map(line).collect() };
    let body = serde_json::to_string(&order).unwrap();
    let headers = format!(
        "Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}",
        body.len()
    );
    format!("POST /{path}/write?key=ada HTTP/1.1\r\n{headers}\r\n\r\n{body}")
}

fn read_response(connection: &mut BufReader<TcpStream>) {
    let mut head = connection.lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    assert_eq!(head.next().unwrap(), "HTTP/1.1 200 OK");
    let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last();
    connection.read_exact(&mut vec![0; length.unwrap()]).unwrap();
}

/// Keeps all connections busy until `count` requests are answered.
fn exchange(connections: &mut [BufReader<TcpStream>], request: &str, count: usize) {
    for at in 0..count + CONNECTIONS {
        let connection = &mut connections[at % CONNECTIONS];
        if at >= CONNECTIONS {
            read_response(connection);
        }
        if at < count {
            connection.get_mut().write_all(request.as_bytes()).unwrap();
        }
    }
}

fn writes(criterion: &mut Criterion) {
    let (dir, app) =
        (tempfile::tempdir().unwrap(), App::new().fixed("tills", Kind::of::<Till>(), 1));
    let layout = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let cluster = LocalCluster::start_with(&layout, |config| Node::for_app(config, &app)).unwrap();
    let port = serve(&app, cluster.client().connect().wait().unwrap());
    let connect = |_| BufReader::new(TcpStream::connect(("127.0.0.1", port)).unwrap());
    let mut connections = Vec::from_iter((0..CONNECTIONS).map(connect));
    for (size, lines, count) in [("small", 1, 16 * CONNECTIONS), ("large", 1000, 2 * CONNECTIONS)] {
        let mut group = criterion.benchmark_group(format!("http/{size}"));
        group.sample_size(20).throughput(Throughput::Elements(count as u64));
        for (name, path) in [("by_hand", "by-hand"), ("router", "tills")] {
            let request = request(path, lines);
            group.bench_function(name, |bench| {
                bench.iter(|| exchange(&mut connections, &request, count))
            });
        }
        group.finish();
    }
}

criterion_group!(benches, writes);
criterion_main!(benches);
