//! Tests of more timers than a shard on disk keeps in memory.

use std::time::Duration;

use coracle::testing::MemoryCluster;
use coracle::{App, Context, Kind, Machine, NodeId, Tables, Timer};
use serde::{Deserialize, Serialize};

/// Checks that its timers fire in the order of their minutes.
#[derive(Default, Serialize, Deserialize)]
struct Alarms {
    rung: u64,
    minute: u64,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Sets this many timers for the next 100 minutes, and returns those of the last one.
    Set(u64),
    Cancel(Vec<Timer>),
    Ring(u64),
}

impl Machine for Alarms {
    type Command = Command;
    type Query = ();
    type Reply = (u64, Vec<Timer>);
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Self::Reply, String> {
        let mut last = Vec::new();
        match command {
            Command::Set(count) => {
                for minute in (0..count).map(|nth| nth * 37 % 100 + 1) {
                    let timer =
                        cx.after(Duration::from_secs(60 * minute), &Command::Ring(minute))?;
                    last.extend((minute == 100).then_some(timer));
                }
            }
            Command::Cancel(timers) => {
                assert!(timers.into_iter().all(|it| cx.cancel(it) && !cx.cancel(it)))
            }
            Command::Ring(minute) => {
                assert!(std::mem::replace(&mut self.minute, minute) <= minute);
                self.rung += 1;
            }
        }
        Ok((self.rung, last))
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Self::Reply, String> {
        Ok((self.rung, Vec::new()))
    }
}

#[test]
fn all_timers_that_are_due_fire_in_order_across_restarts() {
    for (kind, count) in [(Kind::of::<Alarms>(), 66_000), (Kind::on_disk::<Alarms>(), 20_000)] {
        let app = App::new().fixed("alarms", kind, 1);
        let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
        cluster.pause_time().unwrap();
        let shard = cluster.client().shard::<Alarms>(0).wait().unwrap();
        let last =
            [(); 2].map(|()| shard.write(&Command::Set(count / 2)).wait().unwrap().1).concat();
        let rung_after = |minutes: u64| {
            cluster.advance(Duration::from_secs(60 * minutes)).unwrap();
            shard.read(&()).wait().unwrap().0
        };
        assert_eq!(rung_after(2), count / 50);
        cluster.snapshot(shard.id()).unwrap();
        cluster.restart(NodeId(1)).unwrap();
        shard.write(&Command::Cancel(last)).wait().unwrap();
        assert_eq!(rung_after(100), count / 100 * 99);
    }
}
