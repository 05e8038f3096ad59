//! The router of `coracle::http`.

use std::io::{BufRead, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use coracle::http::{Routes, RoutesError};
use coracle::testing::MemoryCluster;
use coracle::{App, Context, Emits, Kind, Log, Machine, Tables};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::support::http;
use crate::support::wait::{self, SOON};

const JSON: &str = "Content-Type: application/json\r\n";

#[derive(Default, Serialize, Deserialize)]
struct Sum(u64);

#[derive(Serialize, Deserialize)]
enum Command {
    Add { amount: u64 },
    Panic,
}

#[derive(Debug, Serialize, Deserialize)]
enum Refusal {
    Overflow { sum: u64 },
}

impl Emits for Sum {
    type Event = u64;
}

impl Machine for Sum {
    type Command = Command;
    type Query = ();
    type Reply = u64;
    type Error = Refusal;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, Refusal> {
        let Command::Add { amount } = command else { panic!("it is broken") };
        self.0 = self.0.checked_add(amount).ok_or(Refusal::Overflow { sum: self.0 })?;
        cx.emit(&self.0).unwrap();
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, Refusal> {
        Ok(self.0)
    }
}

fn app() -> App {
    let sums = App::new()
        .group("halves", Kind::of::<Sum>(), 2)
        .fixed("sums", Kind::of::<Sum>(), 2)
        .kind("tenant", Kind::of::<Sum>());
    sums.fixed("private", Kind::of::<Sum>(), 2)
        .kind("secret", Kind::of::<Sum>())
        .kind("topic", Log::new())
}

struct Site {
    cluster: MemoryCluster,
    port: u16,
}

impl Site {
    /// Serves until the process ends, below a path that has a parameter of its own.
    fn start(timeout: Duration) -> Self {
        Self::with_streams(timeout, 100)
    }

    fn with_streams(timeout: Duration, streams: usize) -> Self {
        let cluster = MemoryCluster::for_app(&app()).unwrap();
        let routes =
            Routes::new(&app(), cluster.client().with_timeout(timeout)).max_streams(streams);
        let routes = routes
            .calls::<Sum>("sums")
            .calls::<Sum>("halves")
            .calls::<Sum>("tenant")
            .events::<Sum>("tenant");
        let router = axum::Router::new().nest("/{version}", routes.build().unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        listener.set_nonblocking(true).unwrap();
        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                axum::serve(tokio::net::TcpListener::from_std(listener).unwrap(), router)
                    .await
                    .unwrap();
            });
        });
        Self { cluster, port }
    }

    fn send(&self, path: &str, headers: &str, body: &str) -> (u16, Value) {
        let (status, body) =
            http::with_headers(self.port, &format!("POST /v1/{path}"), headers, body).unwrap();
        (status, serde_json::from_str(&body).unwrap())
    }

    fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        self.send(path, JSON, &body.to_string())
    }

    fn create(&self, name: &str, kind: &str) -> coracle::Shard<Sum> {
        self.cluster.client().with_timeout(SOON).create(name, kind).wait().unwrap()
    }

    /// Returns the status, and the rest of the response as it arrives.
    fn follow(&self, parameters: &str, last_id: &str) -> (u16, Stream) {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        socket.set_read_timeout(Some(SOON)).unwrap();
        write!(
            socket,
            "GET /v1/tenant/events?{parameters} HTTP/1.0\r\nLast-Event-ID: {last_id}\r\n\r\n"
        )
        .unwrap();
        let mut stream = Stream(BufReader::new(socket));
        (stream.next("HTTP/1.0 ")[..3].parse().unwrap(), stream)
    }
}

struct Stream(BufReader<TcpStream>);

impl Stream {
    /// Returns the rest of the next line that has this start.
    fn next(&mut self, start: &str) -> String {
        let mut lines = (&mut self.0).lines().map(Result::unwrap);
        lines.find_map(|line| line.strip_prefix(start).map(str::to_owned)).unwrap()
    }
}

fn add(amount: impl Into<Value>) -> Value {
    json!({"Add": {"amount": amount.into()}})
}

#[track_caller]
fn assert_not_applied((status, body): (u16, Value), expected: u16, text: &str) {
    assert_eq!((status, &body["outcome"]), (expected, &json!("not_applied")), "{body}");
    assert!(body["message"].as_str().unwrap().contains(text), "{body}");
}

#[test]
fn a_key_or_a_name_reaches_the_shard_that_rust_would_choose() {
    let site = Site::start(SOON);
    let (sums, tenant) = (
        site.cluster.client().group::<Sum>("sums").wait().unwrap(),
        site.create("a/b ü", "tenant"),
    );
    assert_eq!(
        site.post("sums/write?key=foo", &add(u64::MAX.to_string())),
        (200, json!(u64::MAX.to_string()))
    );
    assert_eq!(sums.by_key("foo").read(&()).wait().unwrap(), u64::MAX);
    assert_eq!(
        site.send("sums/read?shard=sums/1-of-2", JSON, ""),
        (200, json!(u64::MAX.to_string()))
    );
    assert_eq!(site.post("tenant/write?shard=a%2Fb+%C3%BC", &add(7)), (200, json!(7)));
    assert_eq!(tenant.read(&()).wait().unwrap(), 7);

    site.cluster.client().with_timeout(SOON).delete_shard("a/b ü").wait().unwrap();
    site.create("a/b ü", "tenant");
    assert_eq!(site.post("tenant/write?shard=a%2Fb+%C3%BC", &add(1)), (200, json!(1)));
}

#[test]
fn a_missing_shard_of_a_group_affects_only_its_own_keys() {
    let site = Site::start(SOON);
    let client = site.cluster.client().with_timeout(SOON);
    let group = client.create_group::<Sum>("halves").wait().unwrap();
    let statuses =
        || ["foo", "bar"].map(|key| site.post(&format!("halves/write?key={key}"), &add(1)).0);
    assert_eq!(statuses(), [200, 200]);
    client.delete_shard(group.by_key("foo").id()).wait().unwrap();
    assert_eq!(statuses(), [404, 200]);
}

#[test]
fn only_the_listed_kinds_are_served() {
    let site = Site::start(SOON);
    site.create("vault", "secret");
    assert_not_applied(site.post("secret/write?shard=vault", &add(1)), 404, "secret");
    for path in
        ["tenant/write?shard=vault", "sums/write?shard=private/0-of-2", "sums/write?shard=2"]
    {
        assert_not_applied(site.post(path, &add(1)), 404, "no shard named");
    }
    assert_eq!(http::request(site.port, "GET /v1/sums/events?key=a", "").unwrap().0, 404);

    let mistake =
        |kind| Routes::new(&app(), site.cluster.client()).calls::<Sum>(kind).build::<()>().err();
    assert_eq!(mistake("sum"), Some(RoutesError::UnknownKind("sum".into())));
    assert_eq!(mistake("topic"), Some(RoutesError::OtherMachine("topic".into())));
}

#[test]
fn the_status_says_what_became_of_a_request() {
    let site = Site::start(SOON);
    let with_id = |id, command: Value| {
        site.send(
            "sums/write?key=a",
            &format!("{JSON}Idempotency-Key: {id}\r\n"),
            &command.to_string(),
        )
    };
    assert_eq!(
        [with_id("one", add(5)), with_id("\"one\"", add(5))],
        [(200, json!(5)), (200, json!(5))]
    );
    assert_not_applied(with_id("one", add(6)), 409, "another command");
    assert_not_applied(with_id("ü", add(6)), 400, "ASCII");

    let (status, refusal) = site.post("sums/write?key=a", &add(u64::MAX));
    assert_eq!((status, &refusal["error"]), (422, &json!({"Overflow": {"sum": 5}})));
    assert_not_applied(site.post("sums/write?key=a", &json!("Panic")), 500, "it is broken");
    assert_not_applied(site.post("sums/write?key=a", &add(true)), 400, "`Add.amount`");
    assert_not_applied(site.post("sums/write", &add(1)), 400, "choose a shard");
    assert_not_applied(site.post("tenant/write?key=a", &add(1)), 400, "has no group");
    assert_not_applied(site.send("sums/write?key=a", "", "\"Panic\""), 415, "Content-Type");
    assert_not_applied(
        site.send("sums/write?key=a", JSON, &" ".repeat((8 << 20) + 1)),
        413,
        "8 MiB",
    );
}

#[test]
fn a_write_that_a_leader_has_taken_without_a_majority_has_an_unknown_outcome() {
    let site = Site::start(Duration::from_secs(1));
    let status = |verb, body| site.post(&format!("sums/{verb}?shard=sums/0-of-2"), &body).0;
    // A leader without a majority steps down, perhaps before the write arrives.
    wait::until("an unknown outcome", 4 * SOON, || {
        site.cluster.heal().unwrap();
        wait::until("a leader", SOON, || match status("write", add(1)) {
            200 => Ok(()),
            other => Err(format!("the status is {other}")),
        });
        let leader = site.cluster.leader(coracle::ShardId(0)).unwrap();
        std::thread::scope(|scope| {
            let cut = scope.spawn(|| {
                site.cluster.isolate(leader).unwrap();
                for other in site.cluster.nodes().into_iter().filter(|node| *node != leader) {
                    site.cluster.isolate(other).unwrap();
                }
            });
            let last = std::iter::repeat_with(|| status("write", add(1))).find(|it| *it != 200);
            cut.join().unwrap();
            match last {
                Some(504) => Ok(()),
                other => Err(format!("the status is {other:?}")),
            }
        })
    });
    assert_eq!(status("read", Value::Null), 503);
}

#[test]
fn a_batch_keeps_its_order_and_has_a_result_for_each_item() {
    let site = Site::start(SOON);
    site.create("ann", "tenant");
    let item = |at: u32| json!({"shard": "ann", "id": format!("ü{at}"), "command": add(1)});
    let mut items = Vec::from_iter((0..300).map(item));
    items[1] = json!({"shard": "bob", "command": add(1)});
    items[2] = json!({"shard": "ann", "command": add(-1)});
    items[3] = json!({"shard": "ann", "command": add(u64::MAX), "id": "ü"});
    for _ in 0..2 {
        let (status, results) = site.post("tenant/write-batch", &json!(items));
        let results = results.as_array().unwrap();
        assert_eq!(
            (status, [0, 1, 2, 3].map(|at| &results[at]["status"])),
            (200, [200, 404, 400, 422].map(Value::from).each_ref())
        );
        assert!(results[4..].iter().map(|it| it["reply"].as_u64().unwrap()).eq(2..298));
    }
    assert_eq!(
        site.post("tenant/read-batch?shard=ann", &json!([{"query": null}])).1[0]["reply"],
        297
    );

    let with_key = format!("{JSON}Idempotency-Key: all\r\n");
    assert_not_applied(site.send("tenant/write-batch", &with_key, "[]"), 400, "give each item");
    let elsewhere = json!([{"command": add(1)}, {"shard": "bob", "command": add(1)}]);
    assert_not_applied(
        site.post("tenant/write-batch?shard=ann", &elsewhere),
        400,
        "item 1: the URL",
    );
    assert_not_applied(
        site.post("tenant/read-batch", &json!(items)),
        400,
        "item 0: it needs `query`",
    );
    assert_not_applied(site.post("tenant/write-batch", &json!(vec![0; 1001])), 413, "1000 items");
    assert_eq!(site.post("tenant/read?shard=ann", &Value::Null).1, 297);
}

#[test]
fn a_stream_resumes_after_its_last_id_even_if_it_had_no_event() {
    let site = Site::with_streams(SOON, 2);
    let ann = site.create("ann", "tenant");
    let add = || ann.write(&Command::Add { amount: 1 }).wait().unwrap();
    add();
    let (_, mut from_end) = site.follow("shard=ann&start=end", "");
    let start = from_end.next("id: ");
    add();
    let (_, mut resumed) = site.follow("shard=ann&start=end", &start);
    assert_eq!([from_end.next("data: "), resumed.next("data: ")], ["2", "2"]);
    assert!(site.follow("shard=ann", "").1.next("data: ").contains("maximum of 2 streams"));

    site.cluster.stop(site.cluster.leader(ann.id()).unwrap()).unwrap();
    add();
    assert_eq!(resumed.next("data: "), "3");
    site.cluster.client().with_timeout(SOON).delete_shard("ann").wait().unwrap();
    assert_eq!([from_end.next("event: "), resumed.next("event: ")], ["failure", "failure"]);
}

#[test]
fn a_position_that_is_gone_or_from_an_earlier_shard_gets_a_status() {
    let site = Site::start(SOON);
    let ann = site.create("ann", "tenant");
    let start = site.follow("shard=ann&start=end", "").1.next("id: ");
    for _ in 0..2 {
        ann.write(&Command::Add { amount: 1 }).wait().unwrap();
    }
    ann.trim(2).wait().unwrap();
    assert_eq!(site.follow("shard=ann", &start).0, 410);
    let last = site.follow("shard=ann", "").1.next("id: ");
    site.cluster.client().with_timeout(SOON).delete_shard("ann").wait().unwrap();
    let successor = site.create("ann", "tenant");
    for _ in 0..3 {
        successor.write(&Command::Add { amount: 1 }).wait().unwrap();
    }
    assert_eq!([site.follow("shard=ann", &last).0, site.follow("shard=ann", "17").0], [410, 400]);
}
