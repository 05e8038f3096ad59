//! A job queue. A worker leases a job, which returns to the queue unless it is finished in time.

use std::time::Duration;

use coracle::{
    App, Context, Gauges, Kind, LocalCluster, Machine, Table, TableList, Tables, Timer, tables,
};
use serde::{Deserialize, Serialize};

const LEASE: Duration = Duration::from_secs(1);
/// Jobs by the log index at which they were queued.
const WAITING: Table<u64, String> = Table::new("waiting");
/// Jobs by their lease, which is the log index at which they were taken.
const LEASED: Table<u64, (String, Timer)> = Table::new("leased");

#[derive(Default, Serialize, Deserialize)]
struct Queue {
    unfinished: u64,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Add(String),
    /// Returns a lease and the oldest job, if one is waiting.
    Take,
    Finish(u64),
    Expire(u64),
}

impl Machine for Queue {
    const TABLES: TableList = tables![WAITING, LEASED];
    type Command = Command;
    /// Returns the oldest waiting job, without taking it.
    type Query = ();
    type Reply = Option<(u64, String)>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Self::Reply, String> {
        let index = cx.index().0;
        match command {
            Command::Add(job) => {
                cx.insert(WAITING, &index, &job)?;
                self.unfinished += 1;
            }
            Command::Take => {
                let Some((queued, job)) = cx.range(WAITING, ..).next() else { return Ok(None) };
                let timer = cx.after(LEASE, &Command::Expire(index))?;
                cx.remove(WAITING, &queued)?;
                cx.insert(LEASED, &index, &(job.clone(), timer))?;
                return Ok(Some((index, job)));
            }
            Command::Finish(lease) => {
                let (_, timer) = cx.remove(LEASED, &lease)?.ok_or("the lease has ended")?;
                cx.cancel(timer);
                self.unfinished -= 1;
            }
            Command::Expire(_) if !cx.is_timer() => return Err("only a timer ends a lease".into()),
            Command::Expire(lease) => {
                let (job, _) = cx.remove(LEASED, &lease)?.ok_or("the lease has ended")?;
                cx.insert(WAITING, &index, &job)?;
            }
        }
        Ok(None)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Self::Reply, String> {
        Ok(tables.range(WAITING, ..).next())
    }

    fn gauges(&self, gauges: &mut Gauges) {
        gauges.add("unfinished_jobs", self.unfinished as f64);
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let app = App::new().kind("queue", Kind::of::<Queue>());
    let cluster = LocalCluster::for_app("data/job-queue", &app)?;
    let queue = cluster.client().connect().wait()?.create::<Queue>("mail", "queue").wait()?;
    queue.write(&Command::Add("send the invoice".into())).wait()?;

    let (_, job) = queue.write(&Command::Take).wait()?.ok_or("the queue is empty")?;
    println!("a worker took {job:?}, and crashed");
    loop {
        if let Some((lease, job)) = queue.write(&Command::Take).wait()?
            && queue.write(&Command::Finish(lease)).wait().is_ok()
        {
            println!("another worker finished {job:?}");
            return Ok(());
        }
        std::thread::sleep(LEASE / 10);
    }
}
