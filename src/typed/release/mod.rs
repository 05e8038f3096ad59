//! How a typed machine's stored data follows the releases of its program.
//!
//! | file | contents | belongs to |
//! |---|---|---|
//! | `declaration.rs`, `changes.rs` | the tables and their changes, as a user writes them | the program |
//! | `program.rs` | the tables of each version, and the way of a row through the changes | the program |
//! | `description.rs` | the data that the program of a version can read | a shard |
//! | `targets.rs` | the commands of the other kinds, which a sender stores | the program |
//! | `layout.rs` | where the rows of each table are, and the unfinished tasks | a shard |
//! | `open.rs` | the tables that commands and queries use | a replica |
//! | `steps.rs` | the replicated steps, and the switch | a replica |
//! | `rehearsal.rs` | the checks that change nothing | a replica |
//! | `digests.rs` | the hashes of rows, which replicas compare | a replica |
//!
//! | stage | version in effect | tables | the old program |
//! |---|---|---|---|
//! | rehearsal | old | values are stored in their old shapes | can return |
//! | filling | old | steps fill hidden tables, which also follow each write to their sources | is refused |
//! | switch | new | one entry changes the layout, and runs `migrate` | is refused |
//! | cleaning up | new | reads convert old rows; steps rewrite those, and delete dropped ones | is refused |
//!
//! A machine therefore never sees a table that is half changed, whatever its size.
//!
//! | failure | result |
//! |---|---|
//! | a machine writes rows but has no list, or lists one name twice | it does not compile |
//! | a stored table is not declared, or its first row is unreadable | the replica is suspended when it opens |
//! | any row cannot be read, converted or copied, or `migrate` fails | the rehearsal fails |
//! | a command uses a table or stores a value that its version lacks | the replica is suspended before it stores that |
//! | a row cannot be copied while filling, or the node becomes full | the hidden tables are deleted, and the next trial fails |
//! | a crash or a new leader | the layout is a row like any other, so the steps continue |

mod changes;
mod declaration;
mod description;
mod digests;
mod inspect;
mod layout;
mod open;
mod program;
mod rehearsal;
mod steps;
mod targets;
#[cfg(test)]
mod tests;

pub use self::changes::{TableChanges, VersionChanges};
pub use self::declaration::{AnyTable, EventsOf, NoEvents, TableList, table_list};
pub(crate) use self::description::{Descriptions, Part};
pub(super) use self::description::{FitFields, Requests};
pub(super) use self::digests::RowDigests;
pub(crate) use self::digests::field_hasher;
#[cfg(feature = "store")]
pub(crate) use self::layout::DESCRIPTIONS_KEY;
pub(super) use self::layout::Layout;
pub(super) use self::open::{OpenTable, OpenTables};
pub use self::program::HostedProgram;
pub(crate) use self::targets::KindId;
