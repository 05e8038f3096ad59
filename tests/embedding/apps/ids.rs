//! Tests of request ids, and of the refusals that a producer can ask for.

use std::assert_matches;
use std::time::Duration;

use coracle::error::ClientError;
use coracle::store::WriteBatch;
use coracle::testing::MemoryCluster;
use coracle::{App, Context, Error, Kind, Log, Machine, NodeId, Shard, Store, Tables};
use serde::{Deserialize, Serialize};

/// Adds numbers, and refuses to exceed 100. The reply is padded to the given length.
#[derive(Default, Serialize, Deserialize)]
struct Jar(i64);

impl Machine for Jar {
    type Command = (i64, usize);
    type Query = ();
    type Reply = String;
    type Error = i64;

    fn apply(&mut self, _: &mut Context<Self>, (more, width): (i64, usize)) -> Result<String, i64> {
        self.0 = Some(self.0 + more).filter(|it| *it <= 100).ok_or(more)?;
        Ok(self.0.to_string() + &" ".repeat(width))
    }

    fn query(&self, _: &Tables, (): ()) -> Result<String, i64> {
        Ok(self.0.to_string())
    }
}

const HOUR: Duration = Duration::from_secs(3600);

fn start(kind: impl Into<Kind>) -> MemoryCluster {
    let app = App::new().fixed("one", kind, 1);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    cluster.pause_time().unwrap();
    cluster
}

/// Opens the shard with a new client, after a restart from a snapshot.
fn reopen<K: coracle::Protocol<Refusal: std::fmt::Debug>>(cluster: &MemoryCluster) -> Shard<K> {
    cluster.snapshot(coracle::ShardId(0)).unwrap();
    cluster.restart(NodeId(1)).unwrap();
    cluster.client_of(NodeId(1)).unwrap().shard(0).wait().unwrap()
}

#[test]
fn a_repetition_gets_the_first_result_until_the_id_expires() {
    for kind in [Kind::of::<Jar>(), Kind::on_disk::<Jar>()] {
        let cluster = start(kind);
        for _ in 0..2 {
            let jar = reopen::<Jar>(&cluster);
            let add = |id: &str, more| jar.write_with_id(id, &(more, 0)).wait();
            assert_eq!(add("first", 60), Ok("60".into()));
            assert_eq!(add("second", 50), Err(Error::Refused(50)));
            assert_eq!(add("first", 1), Err(Error::NotApplied(ClientError::IdInUse)));
            let taken = jar.with_id_lifetime(48 * HOUR).write_with_id("third", &(-55, 0));
            assert_eq!(taken.wait(), Ok("5".into()));
            cluster.advance(11 * HOUR).unwrap();
        }
        cluster.advance(3 * HOUR).unwrap();
        let jar = reopen::<Jar>(&cluster);
        assert_eq!(jar.write_with_id("first", &(1, 0)).wait(), Ok("6".into()));
        assert_eq!(jar.write_with_id("third", &(-55, 0)).wait(), Ok("5".into()));
    }
}

#[derive(Serialize, Deserialize)]
enum OldOrder {
    Pay { amount: u64, note: String },
}

#[derive(Serialize, Deserialize)]
enum NewOrder {
    #[serde(alias = "Pay")]
    Charge {
        #[serde(alias = "amount")]
        cents: u64,
        note: String,
        #[serde(default)]
        currency: Currency,
    },
}

#[derive(Default, Serialize, Deserialize)]
enum Currency {
    #[default]
    Euro,
    Dollar,
}

/// Declares a release of a machine that counts its orders.
macro_rules! till {
    ($name:ident, $version:literal, $order:ty) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $name(u64);

        impl Machine for $name {
            const VERSION: u32 = $version;
            type Command = $order;
            type Query = ();
            type Reply = u64;
            type Error = ();

            fn apply(&mut self, _: &mut Context<Self>, _: $order) -> Result<u64, ()> {
                self.0 += 1;
                Ok(self.0)
            }

            fn query(&self, _: &Tables, (): ()) -> Result<u64, ()> {
                Ok(self.0)
            }
        }
    };
}

till!(OldTill, 1, OldOrder);
till!(NewTill, 2, NewOrder);

#[test]
fn a_release_with_other_names_and_fields_recognises_a_repetition() {
    let in_memory = (Kind::of::<OldTill>(), Kind::of::<NewTill>());
    let on_disk = (Kind::on_disk::<OldTill>(), Kind::on_disk::<NewTill>());
    for (old, new) in [in_memory, on_disk] {
        let (cluster, long) = (start(old), "x".repeat(1000));
        let pay = |id: &str, note: &str| {
            let order = OldOrder::Pay { amount: 5, note: note.into() };
            reopen::<OldTill>(&cluster).write_with_id(id, &order).wait()
        };
        let charge = |id: &str, cents, note: &str, currency| {
            let order = NewOrder::Charge { cents, note: note.into(), currency };
            reopen::<NewTill>(&cluster).write_with_id(id, &order).wait()
        };
        assert_eq!([pay("short", ""), pay("long", &long)], [Ok(1), Ok(2)]);
        cluster.upgrade(NodeId(1), &App::new().fixed("one", new, 1)).unwrap();
        assert_eq!(charge("short", 5, "", Currency::Euro), Ok(1));
        assert_eq!(charge("long", 5, &long, Currency::Euro), Ok(2));
        assert_eq!(charge("new", 5, &long, Currency::Euro), Ok(3));
        assert_eq!(pay("new", &long), Ok(3), "the caller has the old release");
        let in_use = Err(Error::NotApplied(ClientError::IdInUse));
        assert_eq!(charge("short", 6, "", Currency::Euro), in_use);
        assert_eq!(charge("short", 5, "", Currency::Dollar), in_use);
        assert_eq!(charge("new", 6, &long, Currency::Euro), in_use);
    }
}

#[test]
fn the_limits_of_an_id_and_its_reply_are_named() {
    let cluster = start(Kind::of::<Jar>());
    let jar = reopen::<Jar>(&cluster);
    for (id, lifetime) in [(0, HOUR), (256, HOUR), (1, Duration::ZERO), (1, Duration::MAX)] {
        let outcome = jar.with_id_lifetime(lifetime).write_with_id("x".repeat(id), &(1, 0)).wait();
        assert_matches!(outcome, Err(Error::NotApplied(ClientError::InvalidId(_))));
    }
    let write = || jar.write_with_id("x".repeat(255), &(1, 70_000)).wait().map(|it| it.len());
    assert_eq!(write(), Ok(70_001));
    assert!(matches!(write(), Err(Error::ReplyLost(_))));
    assert_eq!(jar.read(&()).wait(), Ok("1".into()));
}

#[test]
fn stores_and_logs_take_ids() {
    let (stores, logs) = (start(Store::new()), start(Log::new()));
    let mut numbers = Vec::new();
    for [first, second] in [["a", "b"], ["b", "a"]] {
        let batch = WriteBatch::new().if_absent("a").put(first, "x").put(second, "x");
        assert_eq!(reopen::<Store>(&stores).write_with_id("id", batch).wait(), Ok(true.into()));
        numbers.push(reopen::<Log>(&logs).write_with_id("id", "record").wait().unwrap());
    }
    let keys = reopen::<Store>(&stores).scan(coracle::store::KeyRange::all(), 9).wait().unwrap();
    let records = reopen::<Log>(&logs).read_feed(coracle::Start::First).wait().unwrap();
    let records = Vec::from_iter(records.iter().map(|it| (it.number, &it.value[..])));
    assert_eq!(
        (keys.len(), numbers[1], &records[..]),
        (2, numbers[0], &[(numbers[0], &b"record"[..])][..])
    );
}

#[test]
fn a_producer_learns_what_the_machine_has_refused() {
    for kind in [Kind::of::<Jar>(), Kind::on_disk::<Jar>()] {
        let cluster = start(kind);
        let jar = cluster.client().shard::<Jar>(0).wait().unwrap();
        let (mut producer, mut other) = (jar.producer(), jar.producer());
        other.blocking_write(&(90, 0)).unwrap();
        assert_eq!(other.blocking_refusals(), Ok(None));
        [5, 20, 30, 5, 40].into_iter().for_each(|it| producer.blocking_write(&(it, 0)).unwrap());
        let error = producer.blocking_flush().unwrap_err();
        assert_matches!(
            error.cause,
            ClientError::CommandsRefused { count: 3, first_error, .. } if first_error == "20"
        );
        reopen::<Jar>(&cluster);
        producer.blocking_write(&(0, 0)).unwrap();
        assert_eq!(producer.blocking_flush(), Ok(()), "each refusal fails one flush");
        let refusals = producer.blocking_refusals().unwrap().unwrap();
        assert_eq!((refusals.count, refusals.first_error), (3, Some(20)));
        assert_eq!(Some(refusals.first_index.0), producer.index_of(1));
        assert_eq!(other.blocking_flush(), Ok(()));

        producer.blocking_write(&(50, 0)).unwrap();
        let error = producer.blocking_flush().unwrap_err();
        assert_matches!(error.cause, ClientError::CommandsRefused { count: 4, .. });
    }
}
