//! A typed machine with fields, tables, events, timers and messages.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use coracle::{Address, Context, Emits, Machine, Table, TableList, Tables, tables};
use serde::{Deserialize, Serialize};

/// The id of each applied entry, by its number.
const ROWS: Table<u64, u64> = Table::new("rows");
const SLOTS: Table<u64, Entry> = Table::new("slots");

/// Marks the id of the entry that a timer applies.
pub const FIRED: u64 = 1 << 62;

/// Marks the id of the entry that a message applies.
pub const SENT: u64 = 1 << 63;

/// Returns the slot that a write fills, and the one that it then empties.
pub fn slots_of(id: u64) -> [u64; 2] {
    [id % 17, id % 23]
}

pub fn has_timer(id: u64) -> bool {
    id < FIRED && id.is_multiple_of(4)
}

pub fn has_message(id: u64) -> bool {
    id < FIRED && id.is_multiple_of(5)
}

/// Returns true if the write is sent with a request id.
pub fn has_request_id(id: u64) -> bool {
    id.is_multiple_of(7)
}

/// Returns the delay of a write's timer, or the lifetime of its key.
pub fn delay_of(id: u64) -> Duration {
    Duration::from_millis(1 + id * 37 % 200)
}

/// A command, a field, a row and an event. Its parts are those that an encoding could write in
/// several ways.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Entry {
    pub id: u64,
    pub text: String,
    detail: Detail,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
enum Detail {
    Address(IpAddr),
    Tagged(Tagged),
    Both(IpAddr, Tagged),
    /// The keys have another order than their encodings.
    Sorted(BTreeMap<String, i64>),
    Flattened {
        #[serde(flatten)]
        rest: HashMap<String, u64>,
    },
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "type")]
enum Tagged {
    Price { value: f64, code: Option<u64> },
}

impl Entry {
    pub fn new(id: u64, text_bytes: usize) -> Self {
        let address = IpAddr::from((id as u32).to_be_bytes());
        let tagged = Tagged::Price { value: id as f64 / 3.0, code: Some(id) };
        let detail = match id % 5 {
            0 => Detail::Address(address),
            1 => Detail::Tagged(tagged),
            2 => Detail::Both(address, tagged),
            3 => Detail::Sorted([("aa".into(), -1), ("b".into(), 1)].into()),
            _ => Detail::Flattened { rest: [("id".into(), id)].into() },
        };
        Self { id, text: "x".repeat(text_bytes), detail }
    }
}

#[derive(Default, Deserialize, Serialize)]
pub struct Ledger {
    count: u64,
    last: Option<Entry>,
    pending: BTreeMap<u64, u64>,
}

#[derive(Deserialize, Serialize)]
pub enum Query {
    Rows,
    Slots,
    /// The timers and messages that have not been applied yet.
    Pending,
}

impl Machine for Ledger {
    const TABLES: TableList = tables![ROWS, SLOTS];
    type Command = Entry;
    type Query = Query;
    /// Keys, each with the id of an entry.
    type Reply = Vec<(u64, u64)>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, entry: Entry) -> Result<Self::Reply, String> {
        let (id, [filled, emptied]) = (entry.id, slots_of(entry.id));
        cx.insert(ROWS, &(self.count + 1), &id)?;
        cx.insert(SLOTS, &filled, &entry)?;
        cx.remove(SLOTS, &emptied)?;
        cx.emit(&entry)?;
        if has_timer(id) {
            cx.after(delay_of(id), &Entry::new(id | FIRED, 0))?;
            self.pending.insert(id | FIRED, id);
        }
        if has_message(id) {
            cx.send(Address::<Self>::new(cx.name()), &Entry::new(id | SENT, 0))?;
            self.pending.insert(id | SENT, id);
        }
        self.pending.remove(&id);
        self.count += 1;
        self.last = Some(entry);
        Ok(vec![(self.count, id)])
    }

    fn query(&self, tables: &Tables, query: Query) -> Result<Self::Reply, String> {
        Ok(match query {
            Query::Rows => tables.range(ROWS, ..).collect(),
            Query::Slots => tables.range(SLOTS, ..).map(|(slot, entry)| (slot, entry.id)).collect(),
            Query::Pending => self.pending.clone().into_iter().collect(),
        })
    }
}

impl Emits for Ledger {
    type Event = Entry;
}
