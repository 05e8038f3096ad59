//! Tests of the example `payments`: in memory, and on five processes with a front end of its own.

#[path = "../../../examples/payments.rs"]
#[allow(dead_code, reason = "its `main`")]
mod example;

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use coracle::backup::{Backups, NewCluster};
use coracle::effects::EffectError;
use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::testing::MemoryCluster;
use coracle::{
    App, Client, ConfigFile, Context, Emits, Group, Kind, Machine, Node, NodeHandle, NodeId,
    Returned, Table, TableList, Tables, tables,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::example::{BANKS, Booked, Command};
use crate::embedding::cluster::{Cluster, quick_elections, until};
use crate::support::harness::Harness;
use crate::support::wait::{self, SOON};
use crate::support::{child, http};

/// Serves the example's routes until the process ends.
fn serve(client: &Client, listener: TcpListener) {
    until("the banks", || client.create_group::<example::Bank>(BANKS.name).wait().ok());
    listener.set_nonblocking(true).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        axum::serve(listener, example::routes(client.clone()).unwrap()).await.unwrap();
    });
}

fn spawn_front_end(client: Client) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || serve(&client, listener));
    port
}

/// Sends a request for the shard of `account` until it has a result, as a user's program would.
fn ask(port: u16, verb: &str, account: &str, id: &str, json: &str) -> (u16, String) {
    let request = format!("POST /banks/{verb}?key={account}");
    let headers = format!("Content-Type: application/json\r\nIdempotency-Key: {id}\r\n");
    wait::until(json, 4 * SOON, || match http::with_headers(port, &request, &headers, json)? {
        (503 | 504, text) => Err(text),
        response => Ok(response),
    })
}

fn open(port: u16, name: &str, cents: u64) {
    let command = json!({"Open": {"name": name, "cents": cents}}).to_string();
    assert_eq!(
        ask(port, "write", name, &format!("open {name}"), &command),
        (200, cents.to_string())
    );
}

fn transfer(port: u16, id: &str, from: &str, to: &str, cents: u64) -> (u16, String) {
    ask(
        port,
        "write",
        from,
        id,
        &json!({"Pay": {"from": from, "to": to, "cents": cents}}).to_string(),
    )
}

fn balance(port: u16, name: &str) -> String {
    ask(port, "read", name, "any", &json!(name).to_string()).1
}

#[test]
fn a_payment_arrives_or_is_refunded_once() {
    let cluster = MemoryCluster::for_app(&example::app()).unwrap();
    let port = spawn_front_end(cluster.client());
    assert_ne!(BANKS.by_key("ann").name(), BANKS.by_key("bob").name());
    open(port, "ann", 100);
    open(port, "bob", 0);
    for node in cluster.nodes() {
        assert_eq!(transfer(port, "2", "ann", "bob", 30), (200, "70".into()));
        assert_eq!(transfer(port, "3", "ann", "nobody", 5), (200, "65".into()));
        assert_eq!(transfer(port, "2", "bob", "ann", 31).0, 422);
        cluster.restart(node).unwrap();
    }
    cluster.deliver().unwrap();
    assert_eq!(["ann", "bob"].map(|it| balance(port, it)), ["70", "30"]);
}

const BALANCES: Table<String, u64> = Table::new("balances");

/// The next release of the example. The account `version` shows that it is in effect.
#[derive(Default, Serialize, Deserialize)]
struct Bank {}

fn add(cx: &mut Context<Bank>, name: &str, cents: i64) -> Result<u64, String> {
    let new = cx.get(BALANCES, name).ok_or("no such account")?.strict_add_signed(cents);
    Ok(cx.insert(BALANCES, name, &new).map(|()| new)?)
}

impl Emits for Bank {
    type Event = Booked;
}

impl Machine for Bank {
    const VERSION: u32 = 2;
    const TABLES: TableList = tables![BALANCES];
    type Command = Command;
    type Query = String;
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, String> {
        match command {
            Command::Open { name, cents } => {
                Ok(cx.insert(BALANCES, &name, &cents).map(|()| cents)?)
            }
            Command::Pay { from, to, cents } => {
                let (left, banks) =
                    (add(cx, &from, -(cents as i64))?, Group::<Self>::new("banks", 16));
                Ok(cx
                    .send(banks.by_key(&to), &Command::Credit { from, to, cents })
                    .map(|()| left)?)
            }
            Command::Credit { to, cents, .. } => add(cx, &to, cents as i64),
        }
    }

    fn returned(&mut self, cx: &mut Context<Self>, message: Returned) -> Result<(), String> {
        let Command::Credit { from, cents, .. } = message.command::<Self>()? else {
            unreachable!()
        };
        add(cx, &from, cents as i64).map(drop)
    }

    fn migrate(&mut self, cx: &mut Context<Self>, version: u32) -> Result<(), EffectError> {
        cx.insert(BALANCES, "version", &version.into())
    }

    fn query(&self, tables: &Tables, name: String) -> Result<u64, String> {
        Ok(tables.get(BALANCES, &name).ok_or("no such account")?)
    }
}

fn second_release() -> App {
    App::new().group(BANKS.name, Kind::on_disk::<Bank>(), BANKS.size)
}

#[derive(Serialize, Deserialize)]
enum Role {
    Node { config: String, is_upgraded: bool },
    FrontEnd { peers: Vec<String>, port: u16 },
}

fn play(role: Role) {
    match role {
        Role::Node { config, is_upgraded } => {
            let app = if is_upgraded { second_release() } else { example::app() };
            let node = Node::for_app(ConfigFile::parse(&config).unwrap().config, &app).start();
            move_replicas(&node.as_ref().unwrap().handle());
        }
        Role::FrontEnd { peers, port } => {
            let client = until("the nodes", || Client::builder(&peers).connect().wait().ok());
            serve(&client, TcpListener::bind(("127.0.0.1", port)).unwrap());
        }
    }
}

/// Keeps moving replicas of the first shards that `node` leads.
fn move_replicas(node: &NodeHandle) {
    let client = until("the nodes", || node.client().connect().wait().ok());
    let banks = until("the banks", || client.group::<example::Bank>(BANKS.name).wait().ok());
    for shard in banks.shards().iter().map(coracle::Shard::id).take(4).cycle() {
        thread::sleep(Duration::from_millis(200));
        let Ok(now) = node.shard_status(shard).wait().map(|it| it.configuration) else { continue };
        let any = |is_voter| {
            fastrand::choice(Vec::from_iter(
                (1..=5).map(NodeId).filter(|it| now.is_voter(*it) == is_voter),
            ))
        };
        let change = match (1..=5).map(NodeId).find(|it| now.is_member(*it) && !now.is_voter(*it)) {
            Some(learner) => Change::AddVoter(learner),
            None if now.voters().len() > 3 => Change::Remove(any(true).unwrap()),
            None => Change::AddLearner(any(false).unwrap()),
        };
        let ends_move = matches!(change, Change::Remove(_));
        let change =
            Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
        if node.reconfigure(shard, change).wait().is_ok() && ends_move {
            println!("a replica has moved");
        }
    }
}

/// The account with this number does not exist.
const ACCOUNTS: usize = 24;
const CENTS: u64 = 1_000_000;

/// The sender, the receiver, the cents and the key.
type Payment = (usize, usize, u64, String);

fn pay(port: u16, (from, to, cents, key): &Payment) -> String {
    let (status, balance) = transfer(port, key, &from.to_string(), &to.to_string(), *cents);
    assert_eq!(status, 200, "{balance}");
    balance
}

/// Waits until the accounts show each of the `payments` once.
fn await_balances(port: u16, payments: &[Payment]) {
    let mut expected = BTreeMap::from_iter((0..ACCOUNTS).map(|it| (it, CENTS)));
    for (from, to, cents, _) in payments.iter().filter(|it| it.1 < ACCOUNTS) {
        *expected.get_mut(from).unwrap() -= cents;
        *expected.get_mut(to).unwrap() += cents;
    }
    wait::until("the balances", 2 * SOON, || {
        let balance = |it: usize| (it, balance(port, &it.to_string()).parse().unwrap());
        let found = BTreeMap::from_iter((0..ACCOUNTS).map(balance));
        (found == expected).then_some(()).ok_or(format!("{found:?}, not {expected:?}"))
    });
}

/// `CORACLE_ROUNDS` sets how often each node is killed.
#[test]
fn no_money_is_created_or_lost_on_five_processes_or_in_their_backup() {
    child::main(play);
    const FRONT_END: u64 = 6;
    let (site, mut processes) = (Cluster::new(5, 0).with(quick_elections), Harness::new());
    let peers = Vec::from_iter((1..=5).map(|id| {
        let member = site.configs[0].members.iter().find(|it| it.id.0 == id).unwrap();
        format!("{}:{}", member.peer_host, member.peer_port)
    }));
    let (port, dir) = (processes.ports.client(1), processes.path("backups"));
    let restart = |processes: &mut Harness, id: u64, is_upgraded| {
        processes.running.remove(&id).into_iter().for_each(|it| it.kill());
        let config = site.configs.get(id as usize - 1).map(|it| toml::to_string(it).unwrap());
        let front_end = Role::FrontEnd { peers: peers.clone(), port };
        processes.start_child(
            id,
            &config.map_or(front_end, |config| Role::Node { config, is_upgraded }),
        );
    };
    (1..=FRONT_END).for_each(|id| restart(&mut processes, id, false));
    for account in 0..ACCOUNTS {
        open(port, &account.to_string(), CENTS);
    }

    let (payments, ends) = (Mutex::new(Vec::new()), AtomicBool::new(false));
    let load = || {
        while !ends.load(Relaxed) {
            let (from, to) =
                (fastrand::usize(..ACCOUNTS), fastrand::usize(..ACCOUNTS + 4).min(ACCOUNTS));
            let payment = (from, to, fastrand::u64(1..100), fastrand::u128(..).to_string());
            assert_eq!(pay(port, &payment), pay(port, &payment));
            payments.lock().unwrap().push(payment);
            thread::sleep(Duration::from_millis(wait::from_env("CORACLE_PAUSE_MS", 50)));
        }
    };
    let await_payments = || {
        let goal = payments.lock().unwrap().len() + 20;
        until("payments", || (payments.lock().unwrap().len() > goal).then_some(()));
    };
    thread::scope(|scope| {
        (0..4).for_each(|_| drop(scope.spawn(load)));
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let rounds = wait::from_env("CORACLE_ROUNDS", 1);
            for (round, id) in (1..=rounds).flat_map(|round| (1..=5).map(move |id| (round, id))) {
                await_payments();
                restart(&mut processes, id, round == rounds);
                if id % 2 == 0 {
                    restart(&mut processes, FRONT_END, false);
                }
            }
            let has_moved =
                |id| std::fs::read_to_string(processes.log(id)).unwrap().contains("has moved");
            until("a move", || (1..=5).any(has_moved).then_some(()));
            until("the switch", || (balance(port, "version") == "2").then_some(()));
            let client = Client::builder(&peers).timeout(SOON).connect().wait().unwrap();
            wait::until("a backup", 2 * SOON, || {
                client.backup(&dir).wait().map_err(|it| it.to_string())
            });
            await_payments();
        }));
        ends.store(true, Relaxed);
        outcome.unwrap();
    });
    let payments = payments.into_inner().unwrap();
    await_balances(port, &payments);
    processes.kill_all();

    // The backup has some of the payments, and repeating all of them adds exactly the others.
    let mut restored = Cluster::new(1, 0);
    Backups::new(&dir).restore(&NewCluster::new(restored.dir.path(), 1)).unwrap();
    let port = spawn_front_end(restored.start_app(&second_release()));
    payments.iter().for_each(|payment| drop(pay(port, payment)));
    await_balances(port, &payments);
}
