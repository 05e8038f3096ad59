//! The applications of `coracle-bench app`, on one node whose Raft log is in memory.

use std::cell::RefCell;

use coracle::{Kind, Shard};
use coracle_scenarios::apps::{Application, Bank, Shop};
use criterion::Criterion;
use fastrand::Rng;

use crate::calls::{CALLS, at_once, start};
use crate::turns::measure;

/// The accounts are opened in this many rounds of [`CALLS`].
const ROUNDS: u32 = if cfg!(debug_assertions) { 1 } else { 10 };
const ACCOUNTS: u64 = (ROUNDS * CALLS) as u64;

/// Measures commands and queries on tables in memory and on disk.
pub fn tables(criterion: &mut Criterion) {
    application::<Bank>(criterion, "bank");
    application::<Shop>(criterion, "shop");
}

fn application<A: Application>(criterion: &mut Criterion, name: &str) {
    let generator = RefCell::new((Rng::with_seed(1), 0));
    let write = |shard: &Shard<A>| {
        let mut calls = at_once(CALLS, |_| {
            let (random, number) = &mut *generator.borrow_mut();
            *number += 1;
            shard.write(&A::write(random, ACCOUNTS, *number))
        });
        assert!(calls.all(|call| call.wait().is_ok()));
    };
    for (place, kind) in [("memory", Kind::of::<A>()), ("disk", Kind::on_disk::<A>())] {
        let filled = |has_feed| {
            let (cluster, shard) = start::<A>(kind.clone());
            for round in 0..ROUNDS {
                let open = |it: u32| shard.write(&A::open((round * CALLS + it).into(), has_feed));
                assert!(at_once(CALLS, open).all(|call| call.wait().is_ok()));
            }
            (0..3 * ROUNDS).for_each(|_| write(&shard));
            (cluster, shard)
        };
        let group = &mut criterion.benchmark_group(format!("{name}/{place}"));
        measure(group, "write", CALLS, || filled(false), write);
        measure(group, "write_and_emit", CALLS, || filled(true), write);
        let read = |shard: &Shard<A>| {
            let mut calls = at_once(CALLS, |it| shard.read(&A::read((it * ROUNDS).into())));
            assert!(calls.all(|call| call.wait().is_ok()));
        };
        measure(group, "read", CALLS, || filled(false), read);
    }
}
