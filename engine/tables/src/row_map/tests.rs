//! Compares the map with a `BTreeMap`.

use std::collections::BTreeMap;
use std::iter::from_fn;

use super::*;

/// Returns keys of three tables, with long and short prefixes, some of which start other keys.
fn key(number: u32) -> Vec<u8> {
    match number / 4000 {
        0 => [&[b'a'; 37][..], &number.to_be_bytes()].concat(),
        1 => format!("{:b}", number - 4000).bytes().map(|digit| digit - b'0').collect(),
        _ => format!("z{}the same{number}", number % 7).into_bytes(),
    }
}

#[test]
fn the_map_matches_a_model_while_it_grows_and_shrinks() {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let random = &mut fastrand::Rng::with_seed(seed);
    let (mut map, mut model) = (RowMap::default(), BTreeMap::<_, Option<Vec<u8>>>::new());
    for round in 0..400 {
        let removes = random.u8(..10) < if round < 200 { 2 } else { 9 };
        let (first, step) = (random.u32(..12_000), [1, 11_999, 7919, 0][random.usize(..4)]);
        for key in (0..random.u32(..400)).map(|at| key((first + at * step) % 12_000)) {
            let bytes = [random.usize(..20), 8, random.usize(255..259)][random.usize(..3)];
            let value = (random.u8(..10) > 0).then(|| vec![random.u8(..); bytes]);
            let old = model.remove(&key);
            let old = old.as_ref().map(Option::as_deref);
            assert!(random.bool() || map.get(&key) == old);
            map.set(&key, (!removes).then_some(value.as_deref()), |found| assert_eq!(found, old));
            model.extend((!removes).then_some((key, value)));
        }
        let [start, end] = [first, first + random.u32(..200)].map(key);
        let rows = model.range(start.clone()..end.clone().max(start.clone()));
        let rows = rows.map(|(key, value)| (&key[..], value.as_deref()));
        let [mut up, mut down] = [map.cursor(&start, Some(&end)); 2];
        assert!(from_fn(|| map.next(&mut up)).eq(rows.clone()));
        assert!(from_fn(|| map.next_back(&mut down)).eq(rows.rev()));
    }
    assert!(map.iter().eq(model.iter().map(|(key, value)| (&key[..], value.as_deref()))));
    while let Some((key, _)) = if random.bool() { model.pop_first() } else { model.pop_last() } {
        map.set(&key, None, |old| assert!(old.is_some()));
        assert_eq!(map.last_key(), model.keys().next_back().map(|key| &key[..]));
    }
    assert_eq!(map.memory_bytes(), 0);
}

#[test]
fn batches_match_a_model() {
    let (mut map, mut model, mut batch) = (RowMap::default(), BTreeMap::new(), Batch::default());
    for at in 0..60_000_u32 {
        let key = key(at * [1, 7919, 0][at as usize % 3] % 12_000);
        let value = (at % 5 > 0).then(|| at.to_le_bytes().repeat(at as usize % 3));
        batch.push(&key, value.as_deref());
        if batch.is_full() {
            map.apply(&batch, |key, old, new| {
                let expected = model.insert(key.to_vec(), new.map(<[u8]>::to_vec));
                assert_eq!(old.flatten(), expected.flatten().as_deref());
            });
            batch.clear();
        }
    }
    let rows = model.iter().filter(|(_, value)| value.is_some());
    assert!(map.iter().eq(rows.map(|(key, value)| (&key[..], value.as_deref()))));
}

#[test]
fn memory_follows_the_size_of_the_rows() {
    let mut map = RowMap::default();
    map.insert(b"the next table", Some(b""));
    (0..10_000_u32).for_each(|number| map.insert(&number.to_be_bytes(), Some(&[0; 96])));
    assert!((1_000_000..1_300_000).contains(&map.memory_bytes()), "{}", map.memory_bytes());
    for number in (0..10_000_u32).filter(|number| number % 100 > 0) {
        map.set(&number.to_be_bytes(), None, |_| {});
    }
    assert!(map.memory_bytes() < 40_000, "{}", map.memory_bytes());
}

#[test]
fn rows_stay_in_order_if_the_end_of_a_growing_table_is_filled_in() {
    let mut map = RowMap::default();
    let numbers = (0..100).chain((100..200).rev()).chain(200..=255);
    numbers.for_each(|number| map.insert(&[number], None));
    assert!(map.iter().map(|(key, _)| key[0]).eq(0..=255));
}

#[test]
fn keys_compare_as_slices_do() {
    let with_byte = |len: usize, at: usize| Vec::from_iter((0..len).map(|it| u8::from(it == at)));
    let keys = (0..36).flat_map(|len| (0..=len).map(move |at| with_byte(len, at)));
    let keys = Vec::from_iter(keys);
    for first in &keys {
        for second in &keys {
            assert_eq!(compare(first, second), first.cmp(second), "{first:?} and {second:?}");
        }
    }
}
