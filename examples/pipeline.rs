//! An event pipeline: page views go to a log, and a consumer counts each of them exactly once.

use coracle::{App, Context, Kind, LocalCluster, Log, Machine, Retention, Start, Table, Tables};
use serde::{Deserialize, Serialize};

const VIEWS: Table<String, u64> = Table::new("views");

#[derive(Default, Serialize, Deserialize)]
struct Totals {
    /// The number of the last event that was counted. A consumer may repeat events after a crash.
    counted: u64,
}

impl Machine for Totals {
    type Command = (u64, String);
    type Query = String;
    type Reply = u64;
    type Error = String;

    fn apply(
        &mut self,
        cx: &mut Context<Self>,
        (number, page): (u64, String),
    ) -> Result<u64, String> {
        if number > self.counted {
            cx.insert(VIEWS, &page, &(cx.get(VIEWS, &page).unwrap_or(0) + 1))?;
            self.counted = number;
        }
        Ok(self.counted)
    }

    fn query(&self, tables: &Tables, page: String) -> Result<u64, String> {
        Ok(tables.get(VIEWS, &page).unwrap_or(0))
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let app = App::new()
        .kind("topic", Log::new().retention(Retention::new().max_bytes(1 << 30)))
        .kind("totals", Kind::on_disk::<Totals>());
    let cluster = LocalCluster::for_app("data/pipeline", &app)?;
    let client = cluster.client().connect().wait()?;
    let views = client.create::<Log>("views", "topic").wait()?;
    let totals = client.create::<Totals>("views-by-page", "totals").wait()?;

    let mut producer = views.producer();
    for page in ["/", "/docs", "/"].into_iter().cycle().take(300) {
        producer.blocking_send(page)?;
    }
    producer.blocking_flush()?;

    let mut counter = totals.producer();
    loop {
        let events = views.read_feed(Start::Stored("counter".into())).wait()?;
        let Some(last) = events.last().map(|event| event.number) else { break };
        for event in events {
            let page = String::from_utf8_lossy(&event.value).into_owned();
            counter.blocking_write(&(event.number, page))?;
        }
        counter.blocking_flush()?;
        views.store_position("counter", last + 1).wait()?;
    }
    println!("/docs has {} views", totals.read(&"/docs".into()).wait()?);
    Ok(())
}
