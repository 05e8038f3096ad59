//! [`Model`]: the state of one [bank](super::bank), in plain maps that change all at once.
//!
//! The feed gives only the order of the commands and migrations. Their effects are computed here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::bank::{
    Answer, Change, Marks, Mode, Note, Order, SIDE_ROWS_ONE_IN, Statement, Summary, ThirdNote,
};
use crate::app::Stop;

/// The amount of one euro in each version.
const UNITS: [u64; 3] = [1, 100, 1000];

#[derive(Default)]
pub(super) struct Model {
    migrations: usize,
    last: Marks,
    /// The balances are in euros.
    accounts: BTreeMap<u16, (u64, Marks)>,
    sides: [BTreeMap<u16, Marks>; 3],
    /// The ids of the orders that wait for their timers.
    pub(super) pending: BTreeSet<u64>,
    /// The ids of the orders whose copies are on their way, oldest first.
    pub(super) copies: VecDeque<u64>,
}

impl Model {
    /// Follows the next event. `sent` has the orders of the clients by their ids.
    pub(super) fn apply(
        &mut self,
        change: &Change<ThirdNote>,
        sent: &BTreeMap<u64, (Order, Marks)>,
    ) -> Result<(), Stop> {
        let (id, note) = match change {
            Change::Accepted(id, note) | Change::Fired(id, note) => (id, note),
            Change::Migrated(seen) => return self.migrate(seen),
            Change::Filed(id) => {
                let next = self.copies.pop_front();
                return Stop::unless(next == Some(*id), || format!("{change:?} precedes {next:?}"));
            }
        };
        let Some((order, marks)) = sent.get(id).filter(|it| it.1 == note.marks()) else {
            return Err(Stop::Violation(format!("{change:?} is for {:?}", sent.get(id))));
        };
        let is_early = marks[self.migrations + 1..].iter().any(|mark| *mark != 0);
        Stop::unless(!is_early, || format!("{change:?} has a field of a later version"))?;
        self.last = *marks;
        self.copies.extend(order.copy_to.as_ref().map(|_| *id));
        if let Change::Fired(..) = change {
            Stop::unless(self.pending.remove(id), || format!("{change:?} has no timer"))?;
        } else if let Mode::AfterMs(_) = order.mode {
            self.pending.insert(*id);
            return Ok(());
        }
        order.accounts.clone().for_each(|key| self.pay(key, order.euros));
        Ok(())
    }

    fn migrate(&mut self, seen: &Statement) -> Result<(), Stop> {
        self.migrations += 1;
        Stop::unless(self.migrations < UNITS.len(), || format!("{seen:?} is migrated again"))?;
        self.sides[1..].fill(BTreeMap::new());
        self.pay(self.migrations as u16 + 1, 1);
        let expected = self.statement();
        Stop::unless(*seen == expected, || format!("`migrate` saw {seen:?}, not {expected:?}"))
    }

    fn pay(&mut self, key: u16, euros: u32) {
        let (sides, marks) = if self.migrations == 0 { (3, [0; 3]) } else { (2, self.last) };
        if let Some(side) = self.sides[..sides].get_mut(usize::from(key % SIDE_ROWS_ONE_IN)) {
            side.insert(key, self.last);
        }
        let (old, _) = self.accounts.remove(&key).unwrap_or_default();
        if euros > 0 {
            self.accounts.insert(key, (old + u64::from(euros), marks));
        }
    }

    /// Checks an answer that the shard gave in this state.
    pub(super) fn check(&self, answer: &Answer) -> Result<(), Stop> {
        let expected = match *answer {
            Answer::Balance { account, .. } => {
                let amount = self.accounts.get(&account).map(|it| it.0 * UNITS[self.migrations]);
                Answer::Balance { account, amount }
            }
            Answer::Statement(_) => Answer::Statement(self.statement()),
        };
        Stop::unless(*answer == expected, || format!("an answer was {answer:?}, not {expected:?}"))
    }

    fn statement(&self) -> Statement {
        let unit = UNITS[self.migrations];
        let accounts = self.accounts.iter().map(|(key, it)| (*key, it.0 * unit, it.1)).collect();
        let summary = |side: &BTreeMap<_, _>| side.iter().map(|(key, it)| (*key, 0, *it)).collect();
        Statement {
            version: self.migrations as u32 + 1,
            last: self.last,
            accounts,
            index: if self.migrations == 0 { Summary::default() } else { accounts },
            sides: self.sides.each_ref().map(summary),
        }
    }
}
