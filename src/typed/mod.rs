//! State machines whose commands, queries, replies and state are serde types.
//!
//! [`crate::Machine`] describes them. A `runner` calls a machine with a `context`, whose `tables` are
//! `rows` in memory or in the store. `release` checks and changes them for a new version.
//!
//! # Format
//! Values are [CBOR](https://www.rfc-editor.org/rfc/rfc8949). A struct is a map from field names to
//! values. An enum is the name of its variant, or a map from that name to the variant's content.
//! The first byte is the version of this format, and nothing may follow the value.
//!
//! ```text
//! command, query, snapshot = version | value
//! reply = version | 0x00 | value    the machine returned `Ok`
//!       | version | 0x01 | value    the machine returned `Err`
//!       | version | 0x02 | reason   the request could not be decoded; UTF-8, empty for a command
//!       | version | 0x03            the machine's result could not be encoded
//! ```
//!
//! The version is 1, except for these values, which have version 2:
//!
//! - A value with a `Some` whose content is encoded as null, such as `Some(None)` or `Some(())`.
//!   Each such `Some` is written as the tag `0x536f6d65`.
//! - A command or query with a map key of more than 4,096 bytes.
//! - A state that Coracle 0.2 cannot read, such as one that is more than 128 levels deep.
//!
//! Version 3 is like 2, but types such as `IpAddr` have their human-readable form, and the keys of
//! a flattened map need not be strings. It is used only for values that do not read back otherwise.
//!
//! [Sessions](crate::sessions) add their own framing to commands, their replies and
//! snapshots.

mod context;
pub mod fuzzing;
mod in_memory;
pub(crate) mod machine;
mod memory_rows;
mod messages;
mod overlay;
mod prefetch;
mod release;
mod rows;
mod runner;
mod scratch;
mod snapshot;
mod tables;

pub use self::context::{Context, Timer};
pub(crate) use self::in_memory::InMemory;
pub use self::messages::{Address, Group, ReturnCause, Returned};
pub use self::prefetch::Prefetch;
pub use self::release::{
    AnyTable, EventsOf, NoEvents, TableChanges, TableList, VersionChanges, table_list,
};
pub(crate) use self::release::{Descriptions, KindId};
pub use self::tables::{Table, Tables};
#[cfg(feature = "store")]
pub(crate) use self::{
    release::{DESCRIPTIONS_KEY, Part},
    rows::{Rows, Scan},
    runner::{BorrowedEntry, Runner, decode_fields},
};
