//! A typed machine. In each round, every shard got orders, and drew a ticket in a new session.

use std::collections::BTreeMap;

use coracle::{App, Client, Context, Kind, Machine, Node, ShardId, Tables};
use serde::{Deserialize, Serialize};

use super::{LOCAL, Notes, SHARDS, open, repeat, unpack, value};

/// The stored state: the amount and first price of each item.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Stock {
    items: BTreeMap<String, (i64, Option<f64>)>,
    tickets: u64,
}

/// The stored commands.
#[derive(Deserialize, Serialize)]
pub enum Order {
    Add { item: String, amount: i64, price: Option<f64> },
    Remove(String),
    Ticket,
}

impl Stock {
    fn take(&mut self, order: Order) {
        match order {
            Order::Ticket => self.tickets += 1,
            Order::Remove(item) => _ = self.items.remove(&item),
            Order::Add { item, amount, price } => {
                self.items.entry(item).and_modify(|it| it.0 += amount).or_insert((amount, price));
            }
        }
    }
}

impl Machine for Stock {
    type Command = Order;
    type Query = ();
    type Reply = (u64, Option<Self>);
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, order: Order) -> Result<Self::Reply, String> {
        self.take(order);
        Ok((self.tickets, None))
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Self::Reply, String> {
        Ok((self.tickets, Some(self.clone())))
    }
}

/// Asserts that `shard` has applied the orders from number `first` on.
pub fn assert_stock(client: &Client, shard: ShardId, first: u32, tickets: u64) {
    let mut expected = Stock { items: BTreeMap::new(), tickets };
    for number in first..400 {
        let order = if number % 9 == 8 {
            Order::Remove(value((number / 2).into()))
        } else {
            Order::Add {
                item: value((number % 350).into()),
                amount: i64::from(number) - i64::from(shard.0),
                price: (number % 2 == 0).then_some(f64::from(number) / 3.0),
            }
        };
        expected.take(order);
    }
    let stock = client.shard::<Stock>(shard).wait().unwrap().with_consistency(LOCAL);
    assert_eq!(stock.read(&()).wait().unwrap().1, Some(expected));
}

pub fn app() -> App {
    App::new().fixed("stock", Kind::of::<Stock>().replayed(), 3)
}

pub fn check(client: &Client, _: &Notes) {
    SHARDS.into_iter().for_each(|shard| assert_stock(client, shard, 0, 2));
}

#[test]
fn typed_state_and_the_replies_of_sessions_are_kept() {
    let (cluster, notes) = open("typed", &app(), check);
    for shard in SHARDS {
        let replies = [0, 1].map(|round| repeat(&cluster, &notes, shard, round, b"\x01fTicket"));
        // `Ok((1, None))` and `Ok((2, None))`.
        assert_eq!(replies, [b"\x01\0\x82\x01\xf6", b"\x01\0\x82\x02\xf6"]);
        let shard = cluster.client().shard::<Stock>(shard).wait().unwrap();
        assert_eq!(shard.write(&Order::Ticket).wait(), Ok((3, None)));
    }
}

#[test]
fn large_fields_are_refused_until_their_kind_is_replayed() {
    let mut cluster = unpack("typed");
    let with_outcomes = App::new().fixed("stock", Kind::of::<Stock>(), 3);
    for config in &cluster.configs {
        let Err(error) = Node::for_app(config.clone(), &with_outcomes).start() else {
            panic!("it has started")
        };
        let error = error.to_string();
        assert!(error.contains("Stock` take") && error.contains("`Kind::replayed`"), "{error}");
    }
    cluster.start_all(|config| Node::for_app(config, &app()));
    check(&cluster.client(), &Notes::new());
}
