//! Per-core command statistics: counters for `INFO commandstats` and entries for `SLOWLOG`.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use super::client::{Client, RequestInfo};
use super::commands;
use super::resp::Writer;
use super::settings::Settings;

/// Call statistics of one command.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Calls {
    pub(super) calls: u64,
    pub(super) us: u64,
    /// Calls rejected before they reached a shard.
    pub(super) rejected: u64,
    /// Calls that a shard answered with an error.
    pub(super) failed: u64,
}

#[derive(Debug)]
struct Slow {
    id: u64,
    unix_s: u64,
    us: u64,
    command: &'static str,
    client: String,
    client_name: String,
}

#[derive(Debug)]
pub(super) struct CommandStats {
    by_command: Vec<Cell<Calls>>,
    slow: RefCell<VecDeque<Slow>>,
    next_id: Cell<u64>,
}

impl Default for CommandStats {
    fn default() -> Self {
        let by_command = vec![Cell::default(); commands::all().len()];
        Self { by_command, slow: RefCell::default(), next_id: Cell::new(0) }
    }
}

impl CommandStats {
    /// Records a completed command.
    pub(super) fn record(
        &self,
        request: RequestInfo,
        (now, unix_ms): (Duration, impl Fn() -> u64),
        (is_error, asked_shard): (bool, bool),
        sender: &Client,
        settings: &Settings,
    ) {
        let Some(place) = request.command.map(usize::from) else { return };
        let us = now.saturating_sub(request.since).as_micros() as u64;
        let mut calls = self.by_command[place].get();
        match (is_error, asked_shard) {
            (true, false) => calls.rejected += 1,
            (true, true) => {
                calls.failed += 1;
                calls.calls += 1;
            }
            (false, _) => calls.calls += 1,
        }
        calls.us += us;
        self.by_command[place].set(calls);
        let slow_min_us = settings.slow_min_us.get();
        if slow_min_us < 0 || us < slow_min_us.unsigned_abs() {
            return;
        }
        let id = self.next_id.replace(self.next_id.get() + 1);
        let mut slow = self.slow.borrow_mut();
        slow.push_front(Slow {
            id,
            unix_s: unix_ms() / 1000,
            us,
            command: commands::all()[place].name,
            client: sender.address.clone(),
            client_name: sender.name.borrow().clone(),
        });
        slow.truncate(usize::try_from(settings.slow_entries_max.get()).unwrap_or(usize::MAX));
    }

    /// Returns the name and statistics of each command that has been called.
    pub(super) fn calls(&self) -> impl Iterator<Item = (&'static str, Calls)> {
        let names = commands::all().iter().map(|spec| spec.name);
        let calls = names.zip(&self.by_command).map(|(name, calls)| (name, calls.get()));
        calls.filter(|(_, calls)| calls.calls + calls.rejected > 0)
    }

    /// Resets the counters, for `CONFIG RESETSTAT`.
    pub(super) fn reset(&self) {
        self.by_command.iter().for_each(|calls| calls.set(Calls::default()));
    }

    pub(super) fn slow_len(&self) -> usize {
        self.slow.borrow().len()
    }

    pub(super) fn slow_reset(&self) {
        self.slow.borrow_mut().clear();
    }

    /// Writes the latest `count` slow log entries, newest first. Arguments are not recorded.
    pub(super) fn slow_entries(&self, count: usize, out: &mut Writer<'_>) {
        let slow = self.slow.borrow();
        out.array(count.min(slow.len()));
        for entry in slow.iter().take(count) {
            out.array(6);
            let numbers = [entry.id, entry.unix_s, entry.us];
            numbers.into_iter().for_each(|number| out.integer(number.cast_signed()));
            out.array(1);
            out.text(entry.command);
            out.text(&entry.client);
            out.text(&entry.client_name);
        }
    }
}
