//! An application with tables, timers and events, on one node.

use std::path::Path;
use std::time::Duration;

use coracle::error::StartError;
use coracle::{
    App, Client, Context, Emits, Kind, Log, Machine, Node, Shard, Store, Table, TableList, Tables,
    tables,
};
use serde::{Deserialize, Serialize};

use super::site::Site;

const ORDERS: Table<(String, i32), Order> = Table::new("orders");
const UNUSED: Table<u64, ()> = Table::new("unused");

/// The least time that [`Command::Work`] and a slow query take.
pub const WORK: Duration = Duration::from_millis(5);

#[derive(Clone, Serialize, Deserialize)]
pub struct Order {
    item: String,
    note: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    Order { customer: String, number: i32, item: String },
    RemindLater,
    Work,
    Panic(String),
    PanicInTimer(String),
}

#[derive(Default, Serialize, Deserialize)]
pub struct Shop {
    orders: u64,
}

impl Emits for Shop {
    type Event = Order;
}

impl Machine for Shop {
    const TABLES: TableList = tables![ORDERS, UNUSED];
    type Command = Command;
    /// Whether the query is slow.
    type Query = bool;
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, String> {
        match command {
            Command::Order { item, .. } if item.is_empty() => return Err("no item".into()),
            Command::Order { customer, number, item } => {
                let order = Order { item, note: None };
                cx.insert(ORDERS, &(customer, number), &order)?;
                cx.emit(&order)?;
                self.orders += 1;
            }
            Command::RemindLater => _ = cx.after(Duration::from_secs(3600), &Command::Work)?,
            Command::Work => std::thread::sleep(WORK),
            Command::Panic(message) => panic!("{message}"),
            Command::PanicInTimer(message) => {
                cx.after(Duration::ZERO, &Command::Panic(message))?;
            }
        }
        Ok(self.orders)
    }

    fn query(&self, _: &Tables, is_slow: bool) -> Result<u64, String> {
        std::thread::sleep(WORK * u32::from(is_slow));
        Ok(self.orders)
    }
}

pub fn order(customer: &str, number: i32, item: &str) -> Command {
    Command::Order { customer: customer.to_owned(), number, item: item.to_owned() }
}

/// Creates a shop of the kind `memory` or `disk`, with one order.
pub fn open(client: &Client, name: &str, kind: &str) -> Shard<Shop> {
    let shop = client.create::<Shop>(name, kind).wait().unwrap();
    shop.write(&order("ada", 1, "tea")).wait().unwrap();
    shop
}

pub fn start(site: &Site) -> Node {
    try_start(site, &site.data_dir(1), "").unwrap()
}

/// Like [`start`], with shops that a panic stops.
pub fn start_replayed(site: &Site) -> Node {
    let config = site.monitored_app_config(1, &site.data_dir(1), "");
    site.start_app(config, &app(Kind::replayed)).unwrap()
}

/// Starts node 1 with two fixed shards. It has a monitoring port.
pub fn try_start(site: &Site, dir: &Path, settings: &str) -> Result<Node, StartError> {
    site.start_app(site.monitored_app_config(1, dir, settings), &app(Kind::without_messages))
}

fn app(choose: fn(Kind) -> Kind) -> App {
    App::new()
        .fixed("fixed", choose(Kind::of::<Shop>()), 2)
        .kind("memory", choose(Kind::of::<Shop>()))
        .kind("disk", choose(Kind::on_disk::<Shop>()))
        .kind("store", Store::new())
        .kind("log", Log::new())
}
