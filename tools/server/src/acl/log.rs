//! The entries of `ACL LOG`: a node's recent failed logins and denied commands.
//!
//! All cores share one list. A core adds an entry by replacing the list atomically, so no core
//! waits for another, and allowed commands never touch it.

use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::limits::{ACL_LOG_ENTRIES_MAX, ACL_LOG_MERGE_MS};
use crate::resp::Writer;

/// The check that a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Auth,
    Command,
    Key,
}

/// A refused request. Equal denials share an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Denial {
    pub(crate) reason: Reason,
    pub(crate) is_in_transaction: bool,
    /// The name of the command or key.
    pub(crate) object: String,
    pub(crate) user: String,
}

struct Entry {
    id: u64,
    denial: Denial,
    count: u64,
    /// The `CLIENT INFO` line of the most recent client.
    client: String,
    created_ms: u64,
    updated_ms: u64,
}

#[derive(Default)]
struct Entries {
    /// The most recently updated entry comes first.
    list: Vec<Arc<Entry>>,
    next_id: u64,
}

/// The log of one node.
#[derive(Default)]
pub(crate) struct Log(ArcSwap<Entries>);

impl Log {
    /// Records a denial of the client with the `CLIENT INFO` line `client`.
    pub(crate) fn add(&self, denial: &Denial, client: &str, now_ms: u64) {
        self.0.rcu(|old| {
            let similar = old.list.iter().find(|entry| {
                entry.denial == *denial && entry.updated_ms.abs_diff(now_ms) <= ACL_LOG_MERGE_MS
            });
            let (id, count, created_ms) = similar.map_or((old.next_id, 0, now_ms), |entry| {
                (entry.id, entry.count, entry.created_ms)
            });
            let (denial, client) = (denial.clone(), client.to_owned());
            let entry =
                Entry { id, denial, count: count + 1, client, created_ms, updated_ms: now_ms };
            let others = old.list.iter().filter(|entry| entry.id != id).cloned();
            let list = [Arc::new(entry)].into_iter().chain(others).take(ACL_LOG_ENTRIES_MAX);
            Entries { list: list.collect(), next_id: old.next_id + u64::from(similar.is_none()) }
        });
    }

    /// Removes all entries. Their IDs are not reused.
    pub(crate) fn reset(&self) {
        self.0.rcu(|old| Entries { list: Vec::new(), next_id: old.next_id });
    }

    /// Writes the latest `count` entries, newest first.
    pub(crate) fn write(&self, count: usize, now_ms: u64, out: &mut Writer<'_>) {
        let entries = self.0.load();
        out.array(count.min(entries.list.len()));
        entries.list.iter().take(count).for_each(|entry| entry.write(now_ms, out));
    }
}

impl Entry {
    fn write(&self, now_ms: u64, out: &mut Writer<'_>) {
        let Denial { reason, is_in_transaction, object, user } = &self.denial;
        let reason = match reason {
            Reason::Auth => "auth",
            Reason::Command => "command",
            Reason::Key => "key",
        };
        let context = if *is_in_transaction { "multi" } else { "toplevel" };
        out.map(10);
        out.text("count");
        out.integer(self.count.cast_signed());
        for (name, text) in
            [("reason", reason), ("context", context), ("object", object), ("username", user)]
        {
            out.text(name);
            out.text(text);
        }
        out.text("age-seconds");
        out.double(now_ms.saturating_sub(self.updated_ms) as f64 / 1000.0);
        out.text("client-info");
        out.text(&self.client);
        for (name, number) in [
            ("entry-id", self.id),
            ("timestamp-created", self.created_ms),
            ("timestamp-last-updated", self.updated_ms),
        ] {
            out.text(name);
            out.integer(number.cast_signed());
        }
    }
}
