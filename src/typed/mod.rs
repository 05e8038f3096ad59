//! State machines whose commands, queries, replies and state are serde types.
//!
//! [`crate::Machine`] describes them. A `runner` calls a machine with a `context`, whose `tables` are
//! `rows` in memory or in the store. `release` checks and changes them for a new version.
//! On a leader, a `lookahead` runs the commands above `pending` rows, and every replica applies their `outcomes`.
//! A `hosted` machine has its rules in another language. `coracle-codec` describes the format of their values.

mod context;
mod failures;
pub mod fuzzing;
pub(crate) mod hosted;
mod in_memory;
mod lookahead;
pub(crate) mod machine;
mod memory_rows;
mod messages;
mod outcomes;
mod overlay;
mod pending;
mod prefetch;
mod release;
mod replay;
mod rows;
mod runner;
mod scratch;
mod snapshot;
mod tables;

pub use self::context::{Context, Timer};
pub(crate) use self::in_memory::InMemory;
pub use self::messages::{Address, Group, ReturnCause, Returned, name_by_key};
pub use self::prefetch::Prefetch;
pub use self::release::{
    AnyTable, EventsOf, HostedProgram, NoEvents, TableChanges, TableList, VersionChanges,
    table_list,
};
pub(crate) use self::release::{Descriptions, KindId};
pub use self::replay::ReplayHints;
pub(crate) use self::replay::{Choices, Hints};
pub use self::tables::{Table, Tables};
#[cfg(feature = "store")]
pub(crate) use self::{
    release::field_hasher,
    release::{DESCRIPTIONS_KEY, Part},
    rows::{Rows, Scan},
    runner::{BorrowedEntry, Runner, decode_fields},
};
