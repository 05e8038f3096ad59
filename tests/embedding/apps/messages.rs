//! Tests of messages between shards whose targets or senders fail. The simulator covers crashes and moves.

use std::assert_matches;
use std::marker::PhantomData;
use std::time::Duration;

use coracle::error::ClientError;
use coracle::logs::WhenFull;
use coracle::memory::MemoryLimit;
use coracle::testing::{self, MemoryCluster};
use coracle::{
    Address, App, Consistency, Context, Emits, Error, Kind, Log, Machine, Node, NodeId, Retention,
    Returned, Shard, ShardSpec, Tables,
};
use coracle_shard::limits::MAIL_PAGE;
use coracle_shard::services::mail::{Entry, Question, Receipt, Target, Wire};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::embedding::cluster::{Cluster, until};

/// Keeps a line for each message that it gets, or gets back. Version 1 cannot read `Fax`.
#[derive(Default, Serialize, Deserialize)]
struct Post<const VERSION: u32> {
    lines: Vec<String>,
    is_picky: bool,
}

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    /// Sends each command to the shard with that name.
    Send(Vec<(String, Command)>),
    /// Sends this many notes of this length.
    Flood(String, u32, usize),
    /// Sends a note that is meant for a `Post<2>`.
    Mistake(String),
    /// Sets timers for the command, without a delay.
    Soon(u32, Box<Command>),
    Note(String),
    Fax(String),
    Refuse,
    Emit,
    BePicky(bool),
}

impl<const VERSION: u32> Emits for Post<VERSION> {
    type Event = String;
}

impl<const VERSION: u32> Machine for Post<VERSION> {
    const VERSION: u32 = VERSION;
    type Command = Command;
    type Query = ();
    type Reply = Vec<String>;
    type Error = String;

    fn version_of(command: &Command) -> u32 {
        if matches!(command, Command::Fax(_)) { 2 } else { 1 }
    }

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Vec<String>, String> {
        match command {
            Command::Send(all) => {
                all.iter().try_for_each(|(to, it)| cx.send(Address::<Self>::new(to), it))?;
            }
            Command::Flood(to, count, length) => {
                let note = Command::Note("x".repeat(length));
                (0..count).try_for_each(|_| cx.send(Address::<Self>::new(&to), &note))?;
            }
            Command::Note(text) | Command::Fax(text) => {
                self.lines.push(text.chars().take(9).collect())
            }
            Command::Soon(count, command) => {
                (0..count).try_for_each(|_| cx.after(Duration::ZERO, &command).map(drop))?;
            }
            Command::Mistake(to) => cx.send(Address::<Post<2>>::new(to), &note("wrong"))?,
            Command::Refuse => return Err(format!("{} refuses", cx.name())),
            Command::Emit => cx.emit(&"x".repeat(1000))?,
            Command::BePicky(is_picky) => self.is_picky = is_picky,
        }
        Ok(Vec::new())
    }

    fn returned(&mut self, _: &mut Context<Self>, message: Returned) -> Result<(), String> {
        let (target, cause, error) = (message.target(), message.cause(), message.error::<Self>());
        let line = format!("{target}: {cause:?} {}", error.unwrap_or_default());
        if self.is_picky || target == "never" {
            return Err("too picky".into());
        }
        self.lines.push(line.trim().into());
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<String>, String> {
        Ok(self.lines.clone())
    }
}

type Office = Shard<Post<1>>;

fn app<const VERSION: u32>() -> App {
    let app = App::new().kind("memory", Kind::of::<Post<VERSION>>()).kind("log", Log::new());
    app.kind("disk", Kind::on_disk::<Post<VERSION>>())
}

/// Starts one node with a sender on disk, and a target in memory.
fn start() -> (MemoryCluster, Office, Office) {
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app::<1>()).unwrap();
    let [sender, target] =
        [("sender", "disk"), ("target", "memory")].map(|it| create(&cluster, it.0, it.1));
    (cluster, sender, target)
}

fn create(cluster: &MemoryCluster, name: &str, spec: impl Into<ShardSpec>) -> Office {
    cluster.client().create(name, spec).wait().unwrap()
}

fn send<const N: usize>(from: &Office, to: &str, commands: [Command; N]) {
    from.write(&Command::Send(commands.map(|it| (to.to_owned(), it)).into())).wait().unwrap();
}

fn note(text: &str) -> Command {
    Command::Note(text.into())
}

fn lines(shard: &Office) -> Vec<String> {
    shard.read(&()).wait().unwrap()
}

#[track_caller]
fn assert_stuck(cluster: &MemoryCluster, count: u64, cause: &str) {
    let outcome = cluster.deliver();
    let Err(testing::Error::Undelivered { waiting, reason, .. }) = &outcome else {
        panic!("{outcome:?}")
    };
    assert!(*waiting == count && reason.contains(cause), "{outcome:?}");
}

#[test]
fn a_message_that_is_refused_or_has_no_target_returns() {
    let (cluster, sender, target) = start();
    cluster.client().create::<Log>("topic", "log").wait().unwrap();
    send(&sender, "target", [note("one"), Command::Refuse, note("two")]);
    for (name, command) in [("nobody", note("")), ("topic", note("")), ("sender", note("own"))] {
        cluster.deliver().unwrap();
        send(&sender, name, [command]);
    }
    cluster.deliver().unwrap();
    assert_eq!(lines(&target), ["one", "two"]);
    assert_eq!(
        lines(&sender),
        ["target: Refused target refuses", "nobody: NoSuchShard", "topic: WrongKind", "own"]
    );
    for (name, length, cause) in [("", 0, "invalid target"), ("target", 256 << 10, "a message")] {
        let error = sender.write(&Command::Flood(name.into(), 1, length)).wait().unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn only_the_messages_for_another_machine_return() {
    let app = app::<1>().kind("other", Kind::of::<Post<2>>());
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let [sender, target] = ["sender", "target"].map(|name| create(&cluster, name, "memory"));
    let right = Command::Send(vec![("target".into(), note("right"))]);
    let wrong = Command::Mistake("target".into());
    send(&sender, "sender", [wrong.clone(), right.clone(), wrong, right]);
    cluster.deliver().unwrap();
    assert_eq!([lines(&sender), lines(&target)], [["target: WrongKind"; 2], ["right"; 2]]);
}

#[test]
fn an_outbox_that_fills_the_memory_refuses_commands_and_still_drains() {
    let mut cluster = Cluster::new(1, 0);
    let start = |cluster: &mut Cluster, app: App| {
        cluster
            .start_all(|config| Node::for_app(config, &app).memory_limit(MemoryLimit::new(1 << 20)))
    };
    let client = start(&mut cluster, app::<1>());
    let [sender, _] =
        ["sender", "target"].map(|it| client.create::<Post<1>>(it, "memory").wait().unwrap());
    send(&sender, "target", [Command::Fax("blocks".into())]);
    let flood = || sender.write(&Command::Flood("target".into(), 1, 100 << 10)).wait();
    let sent = (0..30).take_while(|_| flood().is_ok()).count();
    assert!(sent > 1, "{sent}");
    assert_eq!(flood(), Err(Error::NotApplied(ClientError::OutOfMemory)));
    let target: Office = start(&mut cluster, app::<2>()).shard("target").wait().unwrap();
    until("the messages", || if lines(&target).len() == 1 + sent { Some(()) } else { None });
    until("room", || target.write(&note("")).wait().ok());
}

#[test]
fn a_returned_message_is_held_until_the_machine_takes_it() {
    let (cluster, sender, target) = start();
    sender.write(&Command::BePicky(true)).wait().unwrap();
    send(&sender, "target", [Command::Refuse, note("later")]);
    assert_stuck(&cluster, 1, "too picky");
    assert_eq!(lines(&target), ["later"]);
    sender.write(&Command::BePicky(false)).wait().unwrap();
    cluster.snapshot(sender.id()).unwrap();
    cluster.restart(NodeId(1)).unwrap();
    cluster.deliver().unwrap();
    assert_eq!(lines(&sender), ["target: Refused target refuses"]);
}

#[test]
fn messages_wait_for_a_target_that_is_down_up_to_their_limit() {
    let cluster = MemoryCluster::for_app(&app::<1>()).unwrap();
    let [sender, other] = ["sender", "other"].map(|name| create(&cluster, name, "memory"));
    let target = create(&cluster, "target", ShardSpec::new("memory").replicas(1));
    let node = cluster.leader(target.id()).unwrap();
    cluster.stop(node).unwrap();
    // Each of these takes 256 units.
    let flood = |count| sender.write(&Command::Flood("target".into(), count, 255 << 10)).wait();
    (0..16).for_each(|_| drop(flood(16).unwrap()));
    assert!(matches!(flood(1), Err(Error::Refused(why)) if why.contains("too many messages")));
    send(&sender, "other", [note("passes")]);
    assert_stuck(&cluster, 256, r#"the messages to "target" are waiting"#);
    assert_eq!((lines(&other).len(), lines(&sender).len()), (1, 0));
    assert!(sender.verify().wait().unwrap().odd.is_empty());
    cluster.restart(node).unwrap();
    cluster.deliver().unwrap();
    assert_eq!(lines(&target).len(), 256);
}

#[test]
fn a_full_outbox_uses_up_neither_request_ids_nor_timers() {
    let (cluster, sender, target) = start();
    cluster.pause_time().unwrap();
    send(&sender, "target", [Command::Fax("blocks".into())]);
    let [large, small] =
        [255 << 10, 1].map(|length| move |count| Command::Flood("target".into(), count, length));
    (0..15).for_each(|_| drop(sender.write(&large(17)).wait().unwrap()));
    sender.write(&small(255)).wait().unwrap();
    let request = || sender.write_with_id("order", &small(1)).wait();
    assert_eq!(request(), Err(Error::NotApplied(ClientError::CannotSend)));
    let issues = format!("{:?}", cluster.issues(NodeId(1)).unwrap());
    assert!(issues.contains("WritesRefused"), "{issues}");
    sender.write(&Command::Soon(100, small(1).into())).wait().unwrap();
    sender.write(&Command::Soon(1, note("later").into())).wait().unwrap();
    for _ in 0..2 {
        cluster.advance(Duration::from_secs(2)).unwrap();
    }
    assert_eq!(lines(&sender), ["later"], "a later timer does not wait for those");

    cluster.upgrade(NodeId(1), &app::<2>()).unwrap();
    cluster.deliver().unwrap();
    assert_eq!([request(), request()], [Ok(Vec::new()), Ok(Vec::new())]);
    cluster.advance(Duration::from_secs(5)).unwrap();
    cluster.deliver().unwrap();
    assert_eq!(lines(&target).len(), 1 + 255 + 255 + 1 + 100);
}

#[test]
fn links_to_targets_that_are_down_hold_up_no_other_link() {
    let cluster = MemoryCluster::for_app(&app::<1>()).unwrap();
    let create_all = |prefix: &str, count: u32, spec: ShardSpec| {
        let names = Vec::from_iter((0..count).map(|number| format!("{prefix}{number}")));
        let client = cluster.client().with_timeout(Duration::from_secs(120));
        let created = names.iter().map(|name| client.create::<Post<1>>(name, spec.clone()));
        let shards = futures_executor::block_on(futures_util::future::try_join_all(created));
        Vec::from_iter(names.iter().cloned().zip(shards.unwrap()))
    };
    // Each node gets about a third. One of them then has twice as many waiting links as its core has couriers.
    let [mut senders, mut healthy, mut down] = [(); 3].map(|()| Vec::new());
    for round in 0..100 {
        for shard in create_all(&format!("{round}-"), 24, ShardSpec::new("memory").replicas(1)) {
            let is_on = |node| cluster.status(NodeId(node), shard.1.id()).is_ok();
            match (is_on(1), is_on(2)) {
                (true, _) => senders.push(shard),
                (_, true) => healthy.push(shard),
                _ => down.push(shard),
            }
        }
        if senders.len() * down.len() > 2000 {
            break;
        }
    }
    assert!(senders.len() * down.len() > 2000);
    let healthy = &healthy[0];
    cluster.stop(NodeId(3)).unwrap();
    let notes = Command::Send(down.iter().map(|(name, _)| (name.clone(), note("late"))).collect());
    for (_, sender) in &senders {
        sender.write(&notes).wait().unwrap();
    }
    assert_stuck(&cluster, (senders.len() * down.len()) as u64, "others are stuck too");

    send(&senders[0].1, &healthy.0, [note("early")]);
    // This gives the cluster a fraction of the time for which a request waits for a silent target.
    cluster.advance(Duration::ZERO).unwrap();
    assert_eq!(lines(&healthy.1), ["early"]);
    cluster.restart(NodeId(3)).unwrap();
    cluster.deliver().unwrap();
    assert!(down.iter().all(|(_, target)| lines(target).len() == senders.len()));
}

#[test]
fn a_target_drops_its_refusals_although_the_sender_sends_no_more() {
    let (cluster, sender, target) = start();
    send(&sender, "target", [Command::Refuse, Command::Refuse]);
    cluster.deliver().unwrap();
    assert_eq!(lines(&sender).len(), 2);
    let query = Question::Receipt(sender.id(), 0).to_payload();
    until("the refusals to go", || {
        let reply = cluster.client().query(target.id(), query.clone(), Consistency::Linearizable);
        Receipt::decode(&reply.wait().unwrap()).unwrap().refusals.is_empty().then_some(())
    });
}

#[test]
fn a_held_message_does_not_wait_long_behind_others() {
    let (cluster, sender, _) = start();
    sender.write(&Command::BePicky(true)).wait().unwrap();
    sender.write(&Command::Flood("never".into(), 2000, 0)).wait().unwrap();
    assert_stuck(&cluster, 2000, "too picky");
    send(&sender, "nobody", [note("")]);
    assert_stuck(&cluster, 2001, "too picky");
    sender.write(&Command::BePicky(false)).wait().unwrap();
    assert_stuck(&cluster, 2000, "too picky");
    assert_eq!(lines(&sender), ["nobody: NoSuchShard"]);
}

#[test]
fn a_full_shard_settles_its_messages_and_takes_none() {
    let (cluster, sender, target) = start();
    let fill = |shard: &Office| {
        shard.write(&Command::Emit).wait().unwrap();
        shard
            .set_retention(Retention::new().max_bytes(500).when_full(WhenFull::Refuse))
            .wait()
            .unwrap();
        assert_eq!(shard.write(&note("")).wait(), Err(Error::NotApplied(ClientError::LogFull)));
    };
    fill(&target);
    send(&sender, "target", [note("one"), Command::Refuse]);
    assert_stuck(&cluster, 2, "waiting");
    fill(&sender);
    target.set_retention(None).wait().unwrap();
    cluster.deliver().unwrap();
    assert_eq!((lines(&target).len(), lines(&sender).len()), (1, 1));
}

#[test]
fn a_message_waits_until_its_target_can_read_it() {
    let (cluster, sender, target) = start();
    send(&sender, "target", [note("one"), Command::Fax("two".into()), note("three")]);
    assert_stuck(&cluster, 2, "cannot read the first one");
    cluster.upgrade(NodeId(1), &app::<2>()).unwrap();
    cluster.deliver().unwrap();
    assert_eq!(lines(&target), ["one", "two", "three"]);
}

#[test]
fn the_successor_of_a_deleted_target_gets_only_new_messages() {
    let (cluster, sender, _) = start();
    send(&sender, "target", [Command::Fax("old".into())]);
    assert_stuck(&cluster, 1, "cannot read");
    cluster.client().delete_shard("target").wait().unwrap();
    let successor = create(&cluster, "target", "disk");
    send(&sender, "target", [note("new")]);
    cluster.deliver().unwrap();
    assert_eq!([lines(&sender), lines(&successor)], [["target: Deleted"], ["new"]]);
}

/// A later release of `Post`, which no longer sends.
#[derive(Default, Serialize, Deserialize)]
struct Retired {
    lines: Vec<String>,
    is_picky: bool,
}

impl Emits for Retired {
    type Event = String;
}

impl Machine for Retired {
    type Command = Command;
    type Query = ();
    type Reply = Vec<String>;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, _: Command) -> Result<Vec<String>, String> {
        Err("retired".into())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Vec<String>, String> {
        Ok(self.lines.clone())
    }
}

#[test]
fn a_sender_with_messages_is_deleted_only_by_force() {
    let (cluster, sender, _) = start();
    send(&sender, "target", [Command::Fax("".into())]);
    let client = cluster.client();
    let delete = || client.delete_shard("sender").wait();
    assert!(matches!(delete(), Err(ClientError::HasMessages { .. })));
    cluster.snapshot(sender.id()).unwrap();
    cluster.upgrade(NodeId(1), &app::<1>().kind("disk", Kind::on_disk::<Retired>())).unwrap();
    assert!(matches!(delete(), Err(ClientError::HasMessages { .. })));
    assert_eq!(client.force_delete_shard("sender").wait(), Ok(true));
}

#[test]
fn a_stalled_deletion_closes_the_outbox_until_it_is_called_off() {
    let (cluster, sender, _) = start();
    let (client, command) = (cluster.client(), Command::Flood("target".into(), 1, 1));
    until("the outbox to close", || {
        client.propose(sender.id(), Entry::Close.to_payload()).wait().unwrap();
        matches!(sender.write(&command).wait(), Err(Error::Refused(why)) if why.contains("being deleted")).then_some(())
    });
    until("the outbox to reopen", || sender.write(&command).wait().ok());
    cluster.deliver().unwrap();
    assert_eq!(client.delete_shard("sender").wait(), Ok(true));
}

#[test]
fn a_silent_shard_is_deleted_only_by_force_even_if_its_kind_sends_no_more() {
    let app = App::new().kind("memory", Kind::of::<Post<1>>().without_messages());
    let cluster = MemoryCluster::for_app(&app).unwrap();
    let shard = create(&cluster, "sender", ShardSpec::new("memory").replicas(1));
    cluster.stop(cluster.leader(shard.id()).unwrap()).unwrap();
    let client = cluster.client();
    assert_matches!(client.delete_shard("sender").wait(), Err(ClientError::HasMessages { .. }));
    assert_eq!(client.force_delete_shard("sender").wait(), Ok(true));
}

#[test]
fn a_node_without_the_kind_does_not_let_a_sender_be_deleted() {
    let cluster =
        MemoryCluster::for_app(&App::new().kind("memory", Kind::of::<Post<1>>())).unwrap();
    create(&cluster, "target", "memory");
    cluster.upgrade(NodeId(3), &app::<1>()).unwrap();
    let sender = create(&cluster, "sender", ShardSpec::new("disk").replicas(1));
    send(&sender, "target", [Command::Fax("".into())]);
    let outcome = cluster.client().delete_shard("sender").wait();
    assert_matches!(outcome, Err(ClientError::HasMessages { .. }));

    cluster.stop(NodeId(3)).unwrap();
    let outcome = cluster.client().delete_shard("sender").wait();
    assert_matches!(outcome, Err(ClientError::HasMessages { .. }));
}

#[test]
fn a_node_that_describes_nothing_does_not_let_a_sender_be_deleted() {
    let unnamed = App::new().fixed("", Log::new(), 1);
    let mut cluster = Cluster::new(3, 1);
    let client = cluster.start_app(&unnamed.clone().kind("memory", Kind::of::<Post<1>>()));
    let [sender, _] = ["sender", "target"].map(|it| client.create(it, "memory").wait().unwrap());
    send(&sender, "target", [Command::Fax("".into())]);
    cluster.start(0, |config| Node::for_app(config, &unnamed));
    let outcome = cluster.client().delete_shard("sender").wait();
    assert_matches!(outcome, Err(ClientError::HasMessages { .. }));
}

#[test]
fn a_node_without_kinds_delivers_to_created_shards() {
    let fixed = || App::new().fixed("office", Kind::of::<Post<1>>(), 1);
    let mut cluster =
        Cluster::new(3, 1).with(|config| config.priority = (config.id == NodeId(3)).into());
    let client = cluster.start_app(&fixed().kind("memory", Kind::of::<Post<1>>()));
    let target: Office = client.create("target", "memory").wait().unwrap();
    let sender: Office = client.shard(0).wait().unwrap();
    cluster.start(2, |config| Node::for_app(config, &fixed()));
    until("that node to lead", || (cluster.leader(sender.id()) == 2).then_some(()));
    send(&sender, "target", [note("one")]);
    let seen =
        || Some([&target, &sender].map(lines)).filter(|all| all.iter().any(|it| !it.is_empty()));
    assert_eq!(until("the note", seen), [vec!["one"], vec![]]);
}

#[test]
fn a_sender_forgets_deleted_targets_once_it_has_many() {
    let (cluster, sender, _) = start();
    let client = cluster.client().with_timeout(Duration::from_secs(120));
    let names = Vec::from_iter((0..MAIL_PAGE).map(|it| it.to_string()));
    let created = Vec::from_iter(names.iter().map(|it| client.create::<Post<1>>(it, "memory")));
    futures_executor::block_on(futures_util::future::try_join_all(created)).unwrap();
    sender
        .write(&Command::Send(names.into_iter().map(|it| (it, note(""))).collect()))
        .wait()
        .unwrap();
    cluster.deliver().unwrap();
    client.delete_shard("7").wait().unwrap();
    until("the link to go", || {
        cluster.deliver().unwrap();
        let query = Question::Targets(String::new()).to_payload();
        let reply = client.query(sender.id(), query, Consistency::Linearizable).wait().unwrap();
        (Vec::<Target>::decode(&reply).unwrap().len() == MAIL_PAGE - 1).then_some(())
    });
}

/// Counts parcels. A van passes them on to the shard `depot`.
#[derive(Default, Serialize, Deserialize)]
struct Stop<P, const VERSION: u32, const IS_VAN: bool> {
    count: u32,
    #[serde(skip)]
    parcel: PhantomData<P>,
}

#[derive(Default, Serialize, Deserialize)]
struct Parcel {
    grams: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct InsuredParcel {
    grams: u32,
    #[serde(default)]
    cents: u32,
}

impl<P, const VERSION: u32, const IS_VAN: bool> Machine for Stop<P, VERSION, IS_VAN>
where
    P: Default + Serialize + DeserializeOwned + 'static,
{
    const VERSION: u32 = VERSION;
    type Command = P;
    type Query = ();
    type Reply = u32;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, parcel: P) -> Result<u32, String> {
        if IS_VAN {
            cx.send(Address::<Stop<P, VERSION, false>>::new("depot"), &parcel)?;
        }
        self.count += 1;
        Ok(self.count)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u32, String> {
        Ok(self.count)
    }
}

fn release<P: Default + Serialize + DeserializeOwned + 'static, const VERSION: u32>() -> App {
    let app = App::new().fixed("van", Kind::of::<Stop<P, VERSION, true>>(), 1);
    app.kind("depot", Kind::of::<Stop<P, VERSION, false>>())
}

#[test]
fn a_message_with_a_new_field_that_is_empty_arrives_during_a_rollout() {
    let cluster = MemoryCluster::for_app(&release::<Parcel, 1>()).unwrap();
    let van = cluster.client().shard::<Stop<Parcel, 1, true>>(0).wait().unwrap();
    let depot = cluster.client().create::<Stop<Parcel, 1, false>>("depot", "depot").wait().unwrap();
    van.write(&Parcel::default()).wait().unwrap();
    [1, 2]
        .into_iter()
        .for_each(|id| cluster.upgrade(NodeId(id), &release::<InsuredParcel, 2>()).unwrap());
    cluster.stop(NodeId(3)).unwrap();
    van.write(&Parcel::default()).wait().unwrap();
    cluster.deliver().unwrap();
    assert_eq!((depot.read(&()).wait(), cluster.version_in_effect(depot.id())), (Ok(2), Ok(1)));
}

/// The sizes of the stored messages also decide whether the outbox has room.
#[test]
fn a_new_release_stores_a_message_for_another_machine_as_the_old_one_does() {
    let cluster = MemoryCluster::for_app(&release::<Parcel, 1>()).unwrap();
    let client = cluster.client();
    let van = client.shard::<Stop<Parcel, 1, true>>(0).wait().unwrap();
    let spec = ShardSpec::new("depot").replicas(1);
    let depot = client.create::<Stop<Parcel, 1, false>>("depot", spec).wait().unwrap();
    van.write(&Parcel::default()).wait().unwrap();
    cluster.deliver().unwrap();

    let down = cluster.leader(depot.id()).unwrap();
    let others = Vec::from_iter(cluster.nodes().into_iter().filter(|node| *node != down));
    cluster.upgrade(others[0], &release::<InsuredParcel, 2>()).unwrap();
    cluster.stop(down).unwrap();
    let lead = || {
        while cluster.leader(van.id()).unwrap() != others[0] {
            cluster.restart(others[1]).unwrap();
        }
    };
    lead();
    van.write(&Parcel::default()).wait().unwrap();
    cluster.snapshot(van.id()).unwrap();
    cluster.upgrade(others[0], &release::<Parcel, 1>()).unwrap();
    lead();
    cluster.restart(down).unwrap();
    cluster.deliver().unwrap();
    assert_eq!(depot.read(&()).wait(), Ok(2));
}
