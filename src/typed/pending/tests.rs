//! Compares pending rows with a map, and counts the committed rows that their scans visit.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use fastrand::Rng;

use super::*;
use crate::typed::memory_rows::MemoryRows;

type Row = (Vec<u8>, Vec<u8>);
type Model = BTreeMap<Vec<u8>, Vec<u8>>;
type Change = (Vec<u8>, Option<Vec<u8>>);

const ORDERS: [Order; 2] = [Order::Ascending, Order::Descending];
const ALL: Range<&[u8]> = &[]..&[u8::MAX];

/// Committed rows that count how many of them are visited.
#[derive(Default)]
struct Counted {
    rows: MemoryRows,
    visits: Cell<usize>,
}

struct CountedScan<'a>(Box<dyn Scan + 'a>, &'a Cell<usize>);

impl Rows for Counted {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> bool {
        self.rows.get(key, value)
    }

    fn scan(&self, start: &[u8], end: &[u8], order: Order) -> Box<dyn Scan + '_> {
        Box::new(CountedScan(self.rows.scan(start, end, order), &self.visits))
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.rows.set(key, value);
    }

    fn end_command(&mut self, has_succeeded: bool) {
        self.rows.end_command(has_succeeded);
    }
}

impl Scan for CountedScan<'_> {
    fn next(&mut self) -> Option<(&[u8], &[u8])> {
        self.1.update(|visits| visits + 1);
        self.0.next()
    }
}

/// The rows of a leader, and the changes of each entry that it has not applied.
#[derive(Default)]
struct Leader {
    committed: Counted,
    pending: PendingRows,
    recorder: Recorder,
    in_flight: VecDeque<Vec<Change>>,
    applied: u64,
}

impl Leader {
    fn rows(&mut self) -> Recording<'_> {
        self.pending.above(&self.committed, &self.recorder)
    }

    fn keep(&mut self, changes: Vec<Change>) {
        self.pending.keep();
        self.in_flight.push_back(changes);
    }

    fn apply(&mut self, entries: usize) {
        for (key, value) in self.in_flight.drain(..entries).flatten() {
            self.committed.set(&key, value.as_deref());
        }
        self.committed.end_command(true);
        self.applied += entries as u64;
    }

    fn advance(&mut self) {
        let recorded = self.applied + self.in_flight.len() as u64;
        self.pending.advance(LogIndex(self.applied), LogIndex(recorded));
    }
}

fn scan(rows: &dyn Rows, keys: Range<&[u8]>, order: Order, count: usize) -> Vec<Row> {
    let (mut scan, mut found) = (rows.scan(keys.start, keys.end, order), Vec::new());
    while found.len() < count
        && let Some((key, value)) = scan.next()
    {
        found.push((key.to_vec(), value.to_vec()));
    }
    found
}

/// Half of the keys directly follow another one, as the end of a gap may.
fn random_key(random: &mut Rng) -> Vec<u8> {
    [random.u8(..48), 0][..random.usize(1..=2)].to_vec()
}

/// Reads and changes `rows` and `model` alike, and returns the changes.
fn run_command(rows: &mut dyn Rows, model: &mut Model, random: &mut Rng) -> Vec<Change> {
    let mut changes = Vec::new();
    for _ in 0..random.usize(1..4) {
        let (key, other) = (random_key(random), random_key(random));
        let mut value = Vec::new();
        assert_eq!(rows.get(&key, &mut value), model.contains_key(&key));
        assert_eq!(value, model.get(&key).cloned().unwrap_or_default());

        let between = Ord::min(&key[..], &other[..])..Ord::max(&key[..], &other[..]);
        let keys = if random.bool() { ALL } else { between };
        let (order, count) = (ORDERS[random.usize(..2)], [1, 3, 12, usize::MAX][random.usize(..4)]);
        let mut expected = Vec::from_iter(model.clone());
        expected.retain(|(key, _)| keys.contains(&&key[..]));
        if order == Order::Descending {
            expected.reverse();
        }
        expected.truncate(count);
        assert_eq!(scan(rows, keys, order, count), expected);

        let next: Vec<Change> = match random.u8(..4) {
            0 => expected.into_iter().map(|(key, _)| (key, None)).collect(),
            1 => vec![(key, None)],
            _ => (0..random.u8(1..6)).map(|it| (random_key(random), Some(vec![it]))).collect(),
        };
        for (key, value) in next {
            rows.set(&key, value.as_deref());
            match &value {
                Some(value) => model.insert(key.clone(), value.clone()),
                None => model.remove(&key),
            };
            changes.push((key, value));
        }
    }
    changes
}

#[test]
fn pending_rows_behave_like_a_map_however_far_the_commits_lag() {
    let mut commands_with_gaps = 0;
    for seed in 0..32 {
        println!("seed {seed}");
        let (random, mut leader) = (&mut Rng::with_seed(seed), Leader::default());
        let (mut model, commits_one_in) = (Model::new(), 1 << (seed % 6));
        for _ in 0..300 {
            let mut changed = model.clone();
            let changes = run_command(&mut leader.rows(), &mut changed, random);
            if random.u8(..4) == 0 {
                leader.pending.undo();
                leader.keep(Vec::new());
            } else {
                model = changed;
                leader.keep(changes);
            }
            commands_with_gaps += usize::from(!leader.pending.gaps.get_mut().is_empty());
            if random.u8(..commits_one_in) == 0 {
                leader.apply(random.usize(..=leader.in_flight.len()));
            }
            // The lookahead may learn of a commit late.
            if random.bool() {
                leader.advance();
            }
        }
        leader.apply(leader.in_flight.len());
        leader.advance();
        assert!(leader.pending.newer.is_empty() && leader.pending.older.is_empty());
        assert_eq!(scan(&leader.rows(), ALL, Order::Ascending, usize::MAX), Vec::from_iter(model));
    }
    assert!(commands_with_gaps > 1000, "only {commands_with_gaps} commands have met a gap");
}

#[test]
fn draining_a_queue_visits_a_linear_number_of_rows_while_its_removals_are_in_flight() {
    const JOBS: usize = 2000;
    for (order, lag) in ORDERS.into_iter().flat_map(|order| [(order, JOBS), (order, JOBS / 4)]) {
        let mut leader = Leader::default();
        for job in 0..JOBS {
            leader.committed.set(&job.to_be_bytes(), Some(b"job"));
        }
        for _ in 0..JOBS {
            let (key, _) = scan(&leader.rows(), ALL, order, 1).remove(0);
            leader.rows().set(&key, None);
            leader.keep(vec![(key, None)]);
            leader.apply(leader.in_flight.len().saturating_sub(lag));
            leader.advance();
        }
        assert_eq!(scan(&leader.rows(), ALL, order, 1), []);
        let visits = leader.committed.visits.get();
        assert!(visits <= JOBS * (PENDING_GAP_KEYS_MIN + 2), "{visits} for {order:?} and {lag}");
    }
}
