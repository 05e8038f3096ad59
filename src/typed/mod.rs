//! State machines whose commands, queries, replies and state are serde types.
//!
//! Implement [`Machine`], and pass [`machine`] to [`Node::builder`](crate::Node::builder).
//! Snapshots and [sessions](crate::Sessions) are built in. A [`Client`] reaches the cluster from
//! any process and has each command applied exactly once. A [`Handle`] talks to the node in this
//! process, without a network hop.
//!
//! ```no_run
//! use coracle::{Consistency, ShardId, typed};
//!
//! #[derive(Default, serde::Serialize, serde::Deserialize)]
//! struct Names {
//!     taken: std::collections::BTreeSet<String>,
//! }
//!
//! impl typed::Machine for Names {
//!     type Command = String;
//!     type Query = ();
//!     type Reply = usize;
//!     type Error = String;
//!
//!     fn apply(&mut self, name: String) -> Result<usize, String> {
//!         if self.taken.insert(name) { Ok(self.taken.len()) } else { Err("taken".into()) }
//!     }
//!
//!     fn query(&self, (): ()) -> Result<usize, String> {
//!         Ok(self.taken.len())
//!     }
//! }
//!
//! # async fn example(config: coracle::Config) -> Result<(), Box<dyn std::error::Error>> {
//! let node = coracle::Node::builder(config, typed::machine::<Names>).start()?;
//! let client = typed::Client::<Names>::new(node.handle().client().connect().await?);
//! match client.propose(ShardId(0), &"ada".to_owned()).await {
//!     Ok(count) => println!("registered as number {count}"),
//!     Err(typed::Error::Machine(reason)) => println!("refused: {reason}"),
//!     Err(error) => return Err(error.into()),
//! }
//! let count = client.query(ShardId(0), &(), Consistency::Linearizable).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Changing the types
//! The leader refuses a command that it cannot decode exactly, and a replica that cannot decode a
//! committed command or a snapshot is [suspended](crate::versions). A field that the type does not
//! know counts as such a failure. The [guide](crate::guide#releasing-a-new-version) shows how to
//! change the types with [`Machine::VERSION`].
//!
//! # Limits
//! A snapshot encodes the whole state, and decodes the result to check that it can be restored, so
//! it needs memory for the encoding and for a copy of the state. A large state is encoded in short
//! steps: its shard's commands and queries wait, while the other shards of the core keep serving.
//! The copy is then checked on another thread. If that fails, later snapshots run on the core, all
//! at once. See also [`Machine::SNAPSHOT_IN_STEPS`].
//!
//! Restoring a snapshot and computing the state's digest each block the core for one pass over the
//! state. To avoid these pauses, implement [`StateMachine`](crate::StateMachine) with a
//! [`SnapshotStream`](crate::SnapshotStream). Hooks and timers also need that interface.
//!
//! Commands and queries may be nested 64 levels deep, and replies and states 2,048 levels. Each
//! struct, collection and enum is a level. `Some` and newtype structs are counted separately, with
//! four times these limits. A deeper state gives no snapshot, so its shard keeps the log.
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
//! The [session layer](crate::sessions) adds its own framing to commands, their replies and
//! snapshots.

mod client;
mod error;
mod format;
mod pending;
mod snapshot;
mod state;

pub use self::client::{Client, Handle};
pub use self::error::Error;
pub use self::pending::Pending;
pub use self::state::{Machine, machine};
