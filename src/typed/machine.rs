//! The [`Machine`] and [`Emits`] traits.

use coracle_shard::Gauges;
use coracle_shard::services::effects::EffectError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Context, Prefetch, Returned, TableChanges, TableList, Tables};

/// The state of one shard, and the operations on it, with serde types.
///
/// Each replica of a shard starts with the [`Default`] value, so a node refuses to start if that is random.
/// The state is the machine's fields and its [tables](super::Table). The fields must survive serialization,
/// so do not skip any that affect results. They are stored like one row, so keep them small.
///
/// ```
/// use coracle::{Context, Machine, Table, TableList, Tables, tables};
///
/// const OWNERS: Table<String, u64> = Table::new("owners");
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Names {}
///
/// impl Machine for Names {
///     const TABLES: TableList = tables![OWNERS];
///     type Command = (String, u64);
///     type Query = String;
///     type Reply = u64;
///     type Error = String;
///
///     fn apply(&mut self, cx: &mut Context<Self>, (name, user): (String, u64)) -> Result<u64, String> {
///         if cx.get(OWNERS, &name).is_some() {
///             return Err("taken".into());
///         }
///         cx.insert(OWNERS, &name, &user)?;
///         Ok(user)
///     }
///
///     fn query(&self, tables: &Tables, name: String) -> Result<u64, String> {
///         tables.get(OWNERS, &name).ok_or("free".into())
///     }
/// }
/// ```
///
/// # Changing the types
/// A release may change what a command does. If it changes its fields, commands, events or tables, it must
/// raise [`Machine::VERSION`]. Otherwise its replicas are [suspended](crate::versions) before they change
/// anything. Raise it for a changed query, reply or error too, although nothing checks that.
///
/// # Limits
/// The fields are encoded after each command, and logged if they have changed. They may have 1 MiB, and
/// health reports those above 16 KiB. Keep more in tables, or choose a [replayed](crate::Kind::replayed) kind.
///
/// In memory, a snapshot writes the tables while the shard serves. Only the rows that change meanwhile are
/// copied, and commands wait if those exceed both 8 MiB and a quarter of the tables.
///
/// Commands, queries, events and the values of tables may be nested 64 levels deep, and replies and
/// fields 2,048 levels. Each struct, collection and enum is a level. `Some` and newtype structs are
/// counted separately, with four times these limits. Deeper fields cannot be saved, so the command
/// that makes them fails. The same holds for types that serde cannot restore
/// in any format, such as a 128-bit integer inside an internally tagged, untagged or flattened type.
///
/// In memory, the fields are saved and restored on a stack of 16 MiB, or more if they are deeply
/// nested. On disk, they are saved on one of 10 MiB. Overflowing a stack ends the
/// process, so keep large arrays in a `Vec`.
pub trait Machine: Default + Serialize + DeserializeOwned + 'static {
    /// The newest [version](crate::versions) that this program supports. Raise it when a release
    /// changes its tables, or a type that is stored or sent.
    const VERSION: u32 = 1;

    /// The tables of the newest version, as `tables![FIRST, SECOND]`. A
    /// [new version](crate::guide::versions) takes effect only if it can read all their rows, and the
    /// stored events. A replica whose data has any other table is suspended, and a command or a query
    /// that uses one fails.
    ///
    /// A machine that writes to a table does not compile without the list:
    ///
    /// ```compile_fail,E0080
    /// # use coracle::{Context, Machine, Table, Tables};
    /// const SEEN: Table<u64, ()> = Table::new("seen");
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Numbers {}
    ///
    /// impl Machine for Numbers {
    /// #   type Command = u64; type Query = (); type Reply = (); type Error = String;
    /// #   fn query(&self, _: &Tables, (): ()) -> Result<(), String> { Ok(()) }
    ///     fn apply(&mut self, cx: &mut Context<Self>, number: u64) -> Result<(), String> {
    ///         Ok(cx.insert(SEEN, &number, &())?)
    ///     }
    /// }
    /// # let _ = coracle::Kind::of::<Numbers>();
    /// ```
    const TABLES: TableList = TableList::UNDECLARED;

    /// A name that identifies this machine in all programs and releases, whatever its Rust type is
    /// called. A handle, a node or a backup with another identity is refused. A release may add one,
    /// but must not change it.
    const IDENTITY: Option<&'static str> = None;

    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned;
    /// A request that reads the state.
    type Query: Serialize + DeserializeOwned;
    /// The result of a successful command or query.
    type Reply: Serialize + DeserializeOwned;
    /// The result of a failed command or query. Callers receive it as
    /// [`Error::Refused`](crate::Error::Refused).
    type Error: Serialize + DeserializeOwned;

    /// Runs a command on the shard's leader. What it changes is replicated before anyone sees it.
    ///
    /// It may use hash maps, random numbers and the clock. It must not block, and must have no effect outside
    /// the shard: a leader may run a command again, and only one run counts. A panic changes nothing, and the
    /// caller gets [`ClientError::Rejected`](crate::error::ClientError::Rejected).
    ///
    /// A [replayed](crate::Kind::replayed) kind has stricter rules.
    ///
    /// # Errors
    /// An error goes to the caller, and undoes all that the command has done.
    fn apply(
        &mut self,
        cx: &mut Context<'_, Self>,
        command: Self::Command,
    ) -> Result<Self::Reply, Self::Error>;

    /// Answers a query. It must not change the state. A panic fails only this query.
    ///
    /// # Errors
    /// An error goes to the caller.
    fn query(&self, tables: &Tables<'_>, query: Self::Query) -> Result<Self::Reply, Self::Error>;

    /// Handles a message of this shard that its target has refused, or that could not be delivered. It is
    /// applied like a command, once.
    ///
    /// # Errors
    /// An error or a panic undoes its effects. The message then stays in the outbox, is reported by health,
    /// and is offered again from time to time. The default does that with every message.
    fn returned(&mut self, cx: &mut Context<'_, Self>, message: Returned) -> Result<(), String> {
        let (_, target, cause) = (cx, message.target(), message.cause());
        Err(format!(
            "a message to {target:?} has returned ({cause:?}): implement `Machine::returned`"
        ))
    }

    /// Names the rows that `command` will read. When tables on disk have outgrown the memory, the
    /// rows of many commands are then read from the device together, instead of one after another.
    ///
    /// This is a hint, which may be called for any command or for none. A wrong key, a missing key or
    /// a panic changes only the speed. The default names no rows.
    fn prefetch(command: &Self::Command, rows: &mut Prefetch<'_>) {
        let _ = (command, rows);
    }

    /// Returns the version that introduced `command`. Until that version is
    /// [in effect](crate::versions::in_effect), the command fails with
    /// [`Error::NotApplied`](crate::Error::NotApplied). The default is 1.
    ///
    /// A command with a field or a variant that the version in effect is known to lack fails anyway.
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// Lists the tables that each version converts, fills, renames, clears or drops. It needs
    /// [`TABLES`](Self::TABLES). Once a version is in effect, its changes must stay as they are, until
    /// [`oldest_version`](TableChanges::oldest_version) replaces them.
    fn change_tables(changes: &mut TableChanges) {
        let _ = changes;
    }

    /// Converts the state from the previous version to `version`. It runs
    /// like a command, once for each version from 2 on, even in a new shard.
    /// Rehearsals also call it, on a copy of the state.
    ///
    /// # Errors
    /// After an error or a panic, the shard stays at its version. It may have as many effects as one
    /// command, so change large tables in [`change_tables`](Self::change_tables).
    fn migrate(&mut self, cx: &mut Context<'_, Self>, version: u32) -> Result<(), EffectError> {
        let _ = (cx, version);
        Ok(())
    }

    /// Reports numbers for the node's metrics. It is called often, so it must be cheap.
    fn gauges(&self, gauges: &mut Gauges) {
        let _ = gauges;
    }
}

/// A [`Machine`] that has a feed of events.
pub trait Emits: Machine {
    /// The events that [`Context::emit`] takes, and that [`Shard::follow`](crate::Shard::follow)
    /// returns. Readers ignore the fields that they do not know.
    type Event: Serialize + DeserializeOwned + Send;
}
