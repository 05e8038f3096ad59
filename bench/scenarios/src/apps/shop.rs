//! A shop, with string keys, random ids, nested values, a secondary index, ranges and removals.

use std::ops::Bound::{Excluded, Unbounded};

use coracle::{Context, Emits, Machine, Prefetch, Shard, Table, TableList, Tables, tables};
use coracle_bench::frame::Fallible;
use coracle_bench::wait::answer;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::{Application, Audit, PAGE_ROWS, check_equal, prefetches};

/// Customers by their email address.
const CUSTOMERS: Table<String, Customer> = Table::new("customers");
/// Orders by their random id.
const ORDERS: Table<String, Order> = Table::new("orders");
/// The ids of the open orders, by their customer and the visit on which they were placed.
const OPEN: Table<(String, u64), String> = Table::new("open");

/// Maximum number of orders that a query lists.
const LISTED_MAX: usize = 5;

#[derive(Default, Serialize, Deserialize)]
struct Customer {
    visits: u64,
    spent: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Order {
    customer: String,
    items: Vec<Item>,
    status: Status,
}

#[derive(Serialize, Deserialize)]
pub struct Item {
    product: String,
    cents: u32,
}

#[derive(Serialize, Deserialize)]
enum Status {
    Open,
    Collected { visit: u64 },
}

impl Order {
    fn total(&self) -> u64 {
        self.items.iter().map(|item| u64::from(item.cents)).sum()
    }
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Adds a customer, unless the address is known.
    Register { email: String, has_feed: bool },
    /// Places an order, and refuses a repeated id.
    Place { email: String, id: String, items: Vec<Item> },
    /// Hands over the customer's oldest open order, if there is one.
    Collect { email: String },
}

#[derive(Serialize, Deserialize)]
pub enum Query {
    /// The customer's newest open orders.
    Open { email: String },
    /// Adds a page of rows to the totals.
    Audit(After, Totals),
}

/// A table, and the key after which a page starts.
#[derive(Serialize, Deserialize)]
pub enum After {
    Customer(String),
    Order(String),
    Open((String, u64)),
}

#[derive(Serialize, Deserialize)]
pub enum Reply {
    Visits(u64),
    Orders(Vec<Order>),
    Page(Option<After>, Totals),
}

#[derive(Default, Serialize, Deserialize)]
pub struct Totals {
    visits: u64,
    spent: u64,
    ordered: u64,
    open: u64,
    collected: u64,
    indexed: u64,
}

/// The state machine of the shop. Its customers and orders are in tables.
#[derive(Default, Serialize, Deserialize)]
pub struct Shop {
    has_feed: bool,
}

impl Emits for Shop {
    type Event = Order;
}

impl Machine for Shop {
    const TABLES: TableList = tables![CUSTOMERS, ORDERS, OPEN];
    type Command = Command;
    type Query = Query;
    type Reply = Reply;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Reply, String> {
        let (email, placed) = match command {
            Command::Register { email, has_feed } => {
                let customer = cx.get(CUSTOMERS, &email).unwrap_or_default();
                cx.insert(CUSTOMERS, &email, &customer)?;
                self.has_feed = has_feed;
                return Ok(Reply::Visits(customer.visits));
            }
            Command::Place { email, id, items } => (email, Some((id, items))),
            Command::Collect { email } => (email, None),
        };
        let mut customer = cx.get(CUSTOMERS, &email).ok_or("no customer")?;
        customer.visits += 1;
        if let Some((id, items)) = placed {
            if cx.get(ORDERS, &id).is_some() {
                return Err("exists".into());
            }
            let order = Order { customer: email.clone(), items, status: Status::Open };
            customer.spent += order.total();
            cx.insert(OPEN, &(email.clone(), customer.visits), &id)?;
            self.store(cx, &id, &order)?;
        } else {
            let oldest = cx.prefixed(OPEN, &email).next();
            if let Some((key, id)) = oldest {
                let mut order = cx.get(ORDERS, &id).ok_or("no order")?;
                order.status = Status::Collected { visit: customer.visits };
                cx.remove(OPEN, &key)?;
                self.store(cx, &id, &order)?;
            }
        }
        cx.insert(CUSTOMERS, &email, &customer)?;
        Ok(Reply::Visits(customer.visits))
    }

    fn prefetch(command: &Command, rows: &mut Prefetch<'_>) {
        if !prefetches() {
            return;
        }
        match command {
            Command::Place { email, id, .. } => {
                rows.row(CUSTOMERS, email);
                rows.row(ORDERS, id);
            }
            Command::Register { email, .. } | Command::Collect { email } => {
                rows.row(CUSTOMERS, email)
            }
        }
    }

    fn query(&self, tables: &Tables, query: Query) -> Result<Reply, String> {
        match query {
            Query::Open { email } => {
                let newest = tables.range_rev(OPEN, (email.clone(), 0)..=(email, u64::MAX));
                let orders = newest.take(LISTED_MAX).map(|(_, id)| tables.get(ORDERS, &id));
                Ok(Reply::Orders(orders.collect::<Option<_>>().ok_or("no order")?))
            }
            Query::Audit(after, mut totals) => Ok(Reply::Page(totals.add(tables, after), totals)),
        }
    }
}

impl Shop {
    fn store(&self, cx: &mut Context<Self>, id: &str, order: &Order) -> Result<(), String> {
        if self.has_feed {
            cx.emit(order)?;
        }
        Ok(cx.insert(ORDERS, id, order)?)
    }
}

impl Totals {
    /// Adds a page of rows, and returns the key of the last one.
    fn add(&mut self, tables: &Tables, after: After) -> Option<After> {
        let mut last = None;
        match after {
            After::Customer(key) => {
                for (key, it) in tables.range(CUSTOMERS, (Excluded(key), Unbounded)).take(PAGE_ROWS)
                {
                    self.visits += it.visits;
                    self.spent += it.spent;
                    last = Some(After::Customer(key));
                }
            }
            After::Order(key) => {
                for (key, it) in tables.range(ORDERS, (Excluded(key), Unbounded)).take(PAGE_ROWS) {
                    self.ordered += it.total();
                    match it.status {
                        Status::Open => self.open += 1,
                        Status::Collected { .. } => self.collected += 1,
                    }
                    last = Some(After::Order(key));
                }
            }
            After::Open(key) => {
                for (key, _) in tables.range(OPEN, (Excluded(key), Unbounded)).take(PAGE_ROWS) {
                    self.indexed += 1;
                    last = Some(After::Open(key));
                }
            }
        }
        last
    }
}

fn email(customer: u64) -> String {
    format!("customer{customer}@example.com")
}

impl Application for Shop {
    fn open(customer: u64, has_feed: bool) -> Command {
        Command::Register { email: email(customer), has_feed }
    }

    /// Two of three commands place an order.
    fn write(random: &mut Rng, customers: u64, _: u64) -> Command {
        let email = email(random.u64(..customers));
        if random.u8(..3) == 0 {
            return Command::Collect { email };
        }
        let (id, count) = (format!("{:032x}", random.u128(..)), random.u8(1..=3));
        let item =
            |_| Item { product: format!("sku-{}", random.u16(..)), cents: random.u32(1..10_000) };
        Command::Place { email, id, items: (0..count).map(item).collect() }
    }

    fn read(customer: u64) -> Query {
        Query::Open { email: email(customer) }
    }

    fn audit(shard: &Shard<Self>) -> Fallible<Audit> {
        let (mut totals, start) = (Totals::default(), String::new);
        let mut left =
            vec![After::Customer(start()), After::Order(start()), After::Open((start(), 0))];
        while let Some(after) = left.pop() {
            let reply = answer("read the shop", shard.read(&Query::Audit(after, totals)))?;
            let Reply::Page(next, sum) = reply else {
                return Err("the reply is not a page".into());
            };
            left.extend(next);
            totals = sum;
        }
        let Totals { visits, spent, ordered, open, collected, indexed } = totals;
        check_equal("the spending of the customers", spent, ordered)?;
        check_equal("the size of the index", indexed, open)?;
        Ok(Audit { writes: visits, events: open + 2 * collected, last_number: visits })
    }
}
