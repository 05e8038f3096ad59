//! Tests of timers and messages that must not wait for ever.

use std::time::Duration;

use coracle::effects::EffectError;
use coracle::memory::MemoryLimit;
use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::{
    Address, App, Context, Kind, Machine, Node, NodeId, Shard, ShardSpec, Table, TableList, Tables,
    tables,
};
use serde::{Deserialize, Serialize};

use crate::embedding::cluster::{Cluster, until};

const ROWS: Table<u32, String> = Table::new("rows");

/// This many rows exceed a limit of 1 MiB and its first reserve.
const BEYOND_RESERVE: u32 = 55;

/// Keeps rows until they expire, and counts the reminders that it gets from the other of two shards.
#[derive(Default, Serialize, Deserialize)]
struct Cache {
    reminders: u32,
    keeps_all: bool,
    has_expired: bool,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Stores this many rows of 100 kB, and sets this many timers that remind. A later one removes the rows.
    Fill(u32, u32),
    /// Has a timer do that, because a client's command cannot exceed the limit.
    Overfill(u32, u32),
    HasRows,
    /// Stores 2 MB, and renews them this many times before they expire.
    Subscribe(u32),
    Renew(u32),
    /// Sends a reminder, and then the command to remove the rows.
    Cancel,
    /// Stores the reminders from now on, and lets no rows expire.
    KeepAll,
    Idle,
    Remind,
    Reminder(String),
    Expire,
}

impl Machine for Cache {
    const TABLES: TableList = tables![ROWS];
    type Command = Command;
    type Query = ();
    type Reply = (bool, u32);
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<(bool, u32), String> {
        let other = Address::<Self>::new(if cx.name() == "one" { "two" } else { "one" });
        match command {
            Command::Fill(rows, timers) => {
                (0..rows).try_for_each(|key| cx.insert(ROWS, &key, &"x".repeat(100_000)))?;
                for nth in 1..=timers {
                    cx.after(Duration::from_secs(1), &Command::Remind)?;
                    // The timers that are fired together with the one that fills the link still find room.
                    for _ in 0..if nth == 16 { 500 } else { 0 } {
                        cx.after(Duration::from_secs(1), &Command::Idle)?;
                    }
                }
                if timers > 0 && !self.keeps_all {
                    cx.after(Duration::from_secs(2), &Command::Expire)?;
                }
            }
            Command::Overfill(rows, timers) => {
                cx.after(Duration::ZERO, &Command::Fill(rows, timers))?;
            }
            Command::HasRows => return Ok((cx.get(ROWS, &0).is_some(), 0)),
            Command::Subscribe(renewals) => {
                self.apply(cx, Command::Fill(20, 0))?;
                self.apply(cx, Command::Renew(renewals))?;
            }
            Command::Renew(left) => {
                let next = left.checked_sub(1).map_or(Command::Expire, Command::Renew);
                cx.after(Duration::from_millis(100), &next)?;
            }
            Command::Cancel => {
                cx.send(other.clone(), &Command::Reminder("x".into()))?;
                cx.send(other, &Command::Expire)?;
            }
            Command::KeepAll => self.keeps_all = true,
            Command::Idle => {}
            // Each of these takes 256 units, so 16 timers fill the link.
            Command::Remind => {
                let reminder = Command::Reminder("x".repeat(255 << 10));
                (0..16).try_for_each(|_| cx.send(other.clone(), &reminder))?;
            }
            Command::Reminder(text) => {
                if self.keeps_all {
                    cx.insert(ROWS, &(BEYOND_RESERVE + self.reminders), &text)?;
                }
                self.reminders += 1;
            }
            Command::Expire => {
                (0..BEYOND_RESERVE).try_for_each(|key| cx.remove(ROWS, &key).map(drop))?;
                self.has_expired = true;
            }
        }
        Ok((self.has_expired, self.reminders))
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(bool, u32), String> {
        Ok((self.has_expired, self.reminders))
    }
}

/// Starts nodes with 1 MiB of memory each, and two shards of one replica. The first has this `kind`.
fn start(nodes: u16, kind: Kind) -> (Cluster, [Shard<Cache>; 2]) {
    let app = App::new().kind("one", kind).kind("two", Kind::of::<Cache>());
    let mut cluster = Cluster::new(nodes, 0);
    let client = cluster
        .start_all(|config| Node::for_app(config, &app).memory_limit(MemoryLimit::new(1 << 20)));
    let create = |it| client.create(it, ShardSpec::new(it).replicas(1)).wait().unwrap();
    (cluster, ["one", "two"].map(create))
}

fn fill_beyond_reserve(shard: &Shard<Cache>) {
    shard.write(&Command::Overfill(BEYOND_RESERVE, 0)).wait().unwrap();
    until("the rows", || shard.write(&Command::HasRows).wait().ok().filter(|reply| reply.0));
}

fn has_stuck_messages(cluster: &Cluster) -> bool {
    let cores = futures_executor::block_on(cluster.node(0).metrics());
    let mut issues = cores.iter().flat_map(|it| &it.machine_issues);
    issues.any(|it| matches!(it, MachineIssue::MessagesStuck { .. }))
}

#[test]
fn a_full_node_renews_a_timer_until_it_expires() {
    let (_cluster, [shard, _]) = start(1, Kind::of::<Cache>());
    shard.write(&Command::Subscribe(3)).wait().unwrap();
    until("the expiry", || shard.read(&()).wait().unwrap().0.then_some(()));
}

#[test]
fn a_message_that_frees_memory_arrives_behind_one_that_does_not() {
    let (_cluster, [sender, target]) = start(1, Kind::on_disk::<Cache>());
    target.write(&Command::KeepAll).wait().unwrap();
    target.write(&Command::Fill(20, 0)).wait().unwrap();
    sender.write(&Command::Cancel).wait().unwrap();
    until("both messages", || (target.read(&()).wait() == Ok((true, 1))).then_some(()));
}

#[test]
fn a_shard_on_disk_needs_no_memory_for_timers_and_messages() {
    let (cluster, [target, in_memory]) = start(1, Kind::on_disk::<Cache>());
    let sender = cluster.client().create::<Cache>("three", "one").wait().unwrap();
    fill_beyond_reserve(&in_memory);
    sender.write(&Command::Subscribe(3)).wait().unwrap();
    sender.write(&Command::Cancel).wait().unwrap();
    until("the expiry", || sender.read(&()).wait().unwrap().0.then_some(()));
    until("both messages", || (target.read(&()).wait() == Ok((true, 1))).then_some(()));
}

#[test]
fn expiry_ends_a_lack_of_memory_on_two_nodes_that_wait_for_each_other() {
    let (cluster, shards) = start(2, Kind::of::<Cache>());
    assert_ne!(cluster.leader(shards[0].id()), cluster.leader(shards[1].id()));
    for fill in shards.each_ref().map(|it| it.write(&Command::Overfill(BEYOND_RESERVE, 17))) {
        fill.wait().unwrap();
    }
    for shard in shards {
        until("the expiry and all reminders", || {
            (shard.read(&()).wait() == Ok((true, 17 * 16))).then_some(())
        });
    }
}

#[test]
fn urgent_messages_add_no_more_than_the_reserve() {
    let (cluster, [sender, target]) = start(1, Kind::of::<Cache>());
    for shard in [&sender, &target] {
        shard.write(&Command::KeepAll).wait().unwrap();
    }
    sender.write(&Command::Overfill(BEYOND_RESERVE, 40)).wait().unwrap();
    // Less than 4 MiB are left of the last reserve.
    let reminders = || target.read(&()).wait().unwrap().1;
    until("the end of the reserve", || {
        (reminders() >= 12 && has_stuck_messages(&cluster) || reminders() > 17).then_some(())
    });
    assert!(reminders() <= 17);
}

#[test]
fn a_sender_that_still_takes_writes_does_not_use_the_last_reserve() {
    let (cluster, [sender, target]) = start(1, Kind::on_disk::<Cache>());
    target.write(&Command::KeepAll).wait().unwrap();
    fill_beyond_reserve(&target);
    sender.write(&Command::Fill(0, 17)).wait().unwrap();
    let none_arrives_until = |what: &str, condition: &dyn Fn() -> bool| {
        let assert_none_arrived = || assert_eq!(target.read(&()).wait(), Ok((false, 0)));
        until(what, || {
            assert_none_arrived();
            if condition() { Some(()) } else { None }
        });
        assert_none_arrived();
    };
    none_arrives_until("a report of stuck messages", &|| has_stuck_messages(&cluster));
    // The expiry comes only after a second attempt of the timer that has found the link full.
    none_arrives_until("the expiry", &|| sender.read(&()).wait().unwrap().0);
    let refused = || {
        let cores = futures_executor::block_on(cluster.node(0).metrics());
        cores.iter().map(|it| it.counters.refused).sum::<u64>()
    };
    // The first of these deliveries may have begun before that attempt.
    for _ in 0..2 {
        let before = refused();
        none_arrives_until("a refused delivery", &|| refused() > before);
    }
}

/// Passes a number on to the second of two fixed depots.
#[derive(Default, Serialize, Deserialize)]
struct Van {}

impl Machine for Van {
    type Command = i32;
    type Query = ();
    type Reply = ();
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, number: i32) -> Result<(), String> {
        Ok(cx.send(Address::<Depot<1>>::new("depots/1-of-2"), &number)?)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
        Ok(())
    }
}

/// Adds up numbers. Its types never change, and its migration needs a sum of 0, or of -1 in the second depot.
#[derive(Default, Serialize, Deserialize)]
struct Depot<const VERSION: u32> {
    sum: i32,
}

impl<const VERSION: u32> Machine for Depot<VERSION> {
    const VERSION: u32 = VERSION;
    const IDENTITY: Option<&'static str> = Some("depot");
    type Command = i32;
    type Query = ();
    type Reply = i32;
    type Error = String;

    fn migrate(&mut self, cx: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
        let needed = if cx.name() == "depots/1-of-2" { -1 } else { 0 };
        if self.sum == needed { Ok(()) } else { Err(EffectError::Unencodable("a sum".into())) }
    }

    fn apply(&mut self, _: &mut Context<Self>, number: i32) -> Result<i32, String> {
        self.sum += number;
        Ok(self.sum)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<i32, String> {
        Ok(self.sum)
    }
}

#[test]
fn a_shard_that_is_excluded_from_an_upgrade_gets_messages_while_it_cannot_switch() {
    let app = App::new().fixed("van", Kind::of::<Van>(), 1);
    let app = app.fixed("depots", Kind::of::<Depot<2>>(), 2);
    let cluster = MemoryCluster::for_app(&app).unwrap();
    let van = cluster.client().shard::<Van>(0).wait().unwrap();
    let [other, depot] = [1, 2].map(|it| cluster.client().shard::<Depot<1>>(it).wait().unwrap());
    // Like a shard of Coracle 0.3, it gets data, but no description of the old types.
    assert_eq!(depot.write(&1).wait(), Ok(1));
    cluster.exclude_from_upgrade(depot.id(), 2).unwrap();
    assert_eq!([&other, &depot].map(|it| cluster.version_in_effect(it.id())), [Ok(2), Ok(1)]);

    van.write(&1).wait().unwrap();
    cluster.deliver().unwrap();
    assert_eq!(depot.read(&()).wait(), Ok(2));

    // Now it passes, and waits only for a member.
    cluster.stop(NodeId(3)).unwrap();
    assert_eq!(depot.write(&-3).wait(), Ok(-1));
    cluster.advance(Duration::from_secs(600)).unwrap();
    assert_eq!(cluster.version_in_effect(depot.id()), Ok(1));
    van.write(&1).wait().unwrap();
    assert!(cluster.deliver().is_err());
    cluster.restart(NodeId(3)).unwrap();
    cluster.advance(Duration::from_secs(600)).unwrap();
    cluster.deliver().unwrap();
    assert_eq!((cluster.version_in_effect(depot.id()), depot.read(&()).wait()), (Ok(2), Ok(0)));
}
