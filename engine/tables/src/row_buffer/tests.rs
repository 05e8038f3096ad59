//! Compares the buffer with a `BTreeMap`, and tests when its tables change their form.

use std::collections::BTreeMap;
use std::iter::from_fn;

use super::*;

/// A table's name ends with a zero.
fn table_of(key: &[u8]) -> &[u8] {
    key.split_inclusive(|byte| *byte == 0).next().unwrap_or_default()
}

/// Returns keys that start each other, keys that agree in many bytes at several places, and rising ones.
fn key(number: u32) -> Vec<u8> {
    let [_, _, high, low] = number.to_be_bytes();
    match number / 1000 {
        0 => vec![1; number as usize % 4],
        1 => [&[1, 0][..], &vec![0; number as usize % 20], &[low % 2]].concat(),
        2 => [&[2, 0, low % 3][..], &[9; 20], &[low % 7], &[9; 7], &[high, low]].concat(),
        _ => [3, 0, high, low].into(),
    }
}

fn add(buffer: &mut RowBuffer, numbers: Range<u32>, value: &[u8]) {
    buffer.add(&numbers.map(|number| (key(number), Some(value.into()))).collect(), &mut |_| {});
}

type OwnedRow = (Vec<u8>, Option<Vec<u8>>);

fn owned((key, value): Row<'_>) -> OwnedRow {
    (key.into(), value.map(Vec::from))
}

fn all(buffer: RowBuffer) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
    let mut rows = buffer.into_rows();
    let rows = Vec::from_iter(from_fn(|| rows.next_row().map(owned)));
    assert!(rows.is_sorted_by(|first, second| first.0 < second.0));
    rows.into_iter().collect()
}

fn scan(buffer: &mut RowBuffer, keys: Range<&[u8]>) -> Vec<OwnedRow> {
    let mut found = Vec::new();
    for map in buffer.ordered(keys.clone()) {
        let mut cursor = map.cursor(keys.start, Some(keys.end));
        found.extend(from_fn(|| map.next(&mut cursor)).map(owned));
    }
    found
}

fn ordered_tables(buffer: &RowBuffer) -> Vec<&[u8]> {
    let ordered = buffer.tables.iter().filter(|table| matches!(table.rows, Rows::Ordered(_)));
    ordered.map(|table| &*table.prefix).collect()
}

#[test]
fn the_buffer_matches_a_model_in_both_forms() {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let random = &mut fastrand::Rng::with_seed(seed);
    for scans_one_in in [1, 3, 10, 1000] {
        let (mut buffer, mut model) = (RowBuffer::new(table_of), BTreeMap::new());
        for _ in 0..60 {
            let earlier = (random.u8(..10) == 0).then(|| (buffer.clone(), model.clone()));
            let (mut changes, mut new) = (RowLog::default(), Vec::new());
            for _ in 0..random.usize(..100) {
                let bytes = [0, 8, random.usize(..40), random.usize(..6000)][random.usize(..4)];
                let value = (random.u8(..8) > 0).then(|| vec![random.u8(..); bytes]);
                let key = key(random.u32(..4000));
                changes.push(&key, value.as_deref());
                if model.insert(key.clone(), value).is_none() {
                    new.push(key);
                }
            }
            let mut noted = Vec::new();
            buffer.add(&changes, &mut |key| noted.push(key.to_vec()));
            noted.sort();
            new.sort();
            assert_eq!(noted, new);
            assert!(earlier.is_none_or(|(clone, model)| all(clone) == model));

            for key in (0..50).map(|_| key(random.u32(..4100))) {
                assert_eq!(buffer.get(&key), model.get(&key).map(Option::as_deref));
            }
            if random.u32(..scans_one_in) == 0 {
                let first = random.u32(..4000);
                let mut ends = [first, first + [1, 21, 1500][random.usize(..3)]].map(key);
                ends.sort();
                let [start, end] = ends;
                let expected = model.range(start.clone()..end.clone());
                let expected = Vec::from_iter(expected.map(|(k, v)| (k.clone(), v.clone())));
                assert_eq!(scan(&mut buffer, &start[..]..&end), expected);
            }
        }
        assert!(all(buffer) == model);
    }
}

#[test]
fn only_a_table_that_is_scanned_often_or_widely_is_ordered() {
    let mut buffer = RowBuffer::new(table_of);
    add(&mut buffer, 0..4000, b"value");
    for _ in 0..=PASSES_MAX {
        assert!(ordered_tables(&buffer).is_empty());
        assert_eq!(scan(&mut buffer, &key(3100)[..]..&key(3110)).len(), 10);
    }
    assert_eq!(ordered_tables(&buffer), [[3, 0]]);
    assert_eq!(scan(&mut buffer, &[2, 0][..]..&[2, 1]).len(), 1000);
    assert_eq!(ordered_tables(&buffer), [[2, 0], [3, 0]]);
}

#[test]
fn a_cache_lacks_the_tables_that_were_only_scanned_and_can_forget_the_unread() {
    let mut buffer = RowBuffer::new(table_of);
    add(&mut buffer, 1000..3500, b"value");
    scan(&mut buffer, &[1][..]..&[3]);
    let found = [2000, 3500].map(|number| buffer.get(&key(number)).is_some());
    assert_eq!(found, [true, false]);
    let mut cache = buffer.into_cache();
    assert!(ordered_tables(&cache).is_empty());
    let kept = |mut cache: RowBuffer| [1001, 2001, 3001].map(|it| cache.get(&key(it)).is_some());
    assert_eq!(kept(cache.clone()), [false, true, true]);
    cache.forget_unread();
    assert_eq!(kept(cache), [false, true, false]);
}

#[test]
fn memory_follows_the_size_of_the_rows_however_often_they_change() {
    let mut buffer = RowBuffer::new(table_of);
    add(&mut buffer, 3000..13_000, &[0; 96]);
    let bytes = buffer.memory_bytes();
    assert!((1_000_000..1_700_000).contains(&bytes), "{bytes}");
    add(&mut buffer, 3000..13_000, &[1; 90]);
    assert_eq!(buffer.memory_bytes(), bytes);

    let mut buffer = RowBuffer::new(table_of);
    for length in (0..100_000).step_by(100) {
        add(&mut buffer, 0..1, &vec![0; length]);
    }
    assert!(buffer.memory_bytes() < 140_000, "{}", buffer.memory_bytes());
    buffer.add(&RowLog::from_iter([(key(0), None)]), &mut |_| {});
    assert!(buffer.memory_bytes() < 40_000, "{}", buffer.memory_bytes());
}
