//! An event pipeline: page views go to a log, and a consumer counts each of them exactly once.

use coracle::logs::HistoryId;
use coracle::{
    App, Context, FeedPosition, Kind, LocalCluster, Log, Machine, Retention, Table, TableList,
    Tables, tables,
};
use serde::{Deserialize, Serialize};

const VIEWS: Table<String, u64> = Table::new("views");

/// The two parts of a position in the log.
type Saved = (u64, u64);

#[derive(Default, Serialize, Deserialize)]
struct Totals {
    /// The position after the last event that was counted. A consumer may repeat events after a crash.
    counted: Saved,
}

impl Machine for Totals {
    const TABLES: TableList = tables![VIEWS];
    type Command = (Saved, String);
    type Query = String;
    type Reply = (u64, Saved);
    type Error = String;

    fn apply(
        &mut self,
        cx: &mut Context<Self>,
        (position, page): (Saved, String),
    ) -> Result<Self::Reply, String> {
        if position.1 > self.counted.1 {
            cx.insert(VIEWS, &page, &(cx.get(VIEWS, &page).unwrap_or(0) + 1))?;
            self.counted = position;
        }
        Ok((cx.get(VIEWS, &page).unwrap_or(0), self.counted))
    }

    fn query(&self, tables: &Tables, page: String) -> Result<Self::Reply, String> {
        Ok((tables.get(VIEWS, &page).unwrap_or(0), self.counted))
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
        let (count, (history, next)) = totals.read(&"/docs".into()).wait()?;
        // This fails if a restore or a recovery has undone events that were counted.
        let events = views.read_feed(FeedPosition::new(HistoryId(history), next)).wait()?;
        if events.is_empty() {
            println!("/docs has {count} views");
            return Ok(());
        }
        for event in events {
            let page = String::from_utf8_lossy(&event.value).into_owned();
            let FeedPosition { history, next, .. } = event.position();
            counter.blocking_write(&((history.0, next), page))?;
        }
        counter.blocking_flush()?;
    }
}
