//! Command metadata.

use bytes::Bytes;

use super::{CommandError, Parse};
use crate::cluster::slot_of;
use crate::limits::BULK_BYTES_MAX;
use crate::resp::Args;

/// Turns a request into the payload of a query or proposal.
pub type ParseFn = fn(Args<'_>, &mut Parse<'_>) -> Result<Bytes, CommandError>;

/// How a command is executed.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// Answered immediately by the connection.
    Local(Local),
    /// Dispatched to a subcommand.
    Container(&'static [Subcommand]),
    /// Answered by the shard of its keys, without changing state.
    Read(ParseFn),
    /// Applied through the log by the shard of its keys.
    Write(ParseFn),
    /// Wraps a write, which the shard of its keys applies through the log within a session.
    Once,
    /// Fanned out to all shards that this core leads.
    Fan(Fan),
}

/// Commands about the connection or the core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // named like the commands
pub enum Local {
    Ping,
    Echo,
    Hello,
    Select,
    Auth,
    Time,
    Quit,
    Reset,
    ReadOnly,
    ReadWrite,
    BgSave,
    LastSave,
    Multi,
    Exec,
    Discard,
    Unwatch,
    Asking,
    Role,
}

/// Commands about all keys of the core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Fan {
    Info,
    DbSize,
    Keys,
    Scan,
    RandomKey,
    Flush,
    Watch,
    Wait,
}

/// Subcommands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Sub {
    ClientId,
    ClientInfo,
    ClientList,
    ClientGetname,
    ClientSetname,
    ClientSetinfo,
    ClientNoEvict,
    ClientNoTouch,
    ClientKill,
    ClientReply,
    ClientHelp,
    ClusterSlots,
    ClusterShards,
    ClusterNodes,
    ClusterInfo,
    ClusterMyid,
    ClusterLinks,
    ClusterKeyslot,
    ClusterCountkeysinslot,
    ClusterGetkeysinslot,
    ClusterCountFailureReports,
    ClusterReplicas,
    ClusterSlaves,
    ClusterHelp,
    CommandCount,
    CommandDocs,
    CommandInfo,
    CommandList,
    CommandGetkeys,
    CommandHelp,
    ConfigGet,
    ConfigSet,
    ConfigResetstat,
    ConfigRewrite,
    ConfigHelp,
    SessionOpen,
    SessionKeepalive,
    SessionClose,
    SessionHelp,
    ObjectEncoding,
    ObjectFreq,
    ObjectIdletime,
    ObjectRefcount,
    ObjectHelp,
    MemoryUsage,
    MemoryHelp,
    SlowlogGet,
    SlowlogLen,
    SlowlogReset,
    SlowlogHelp,
    LatencyLatest,
    LatencyHistory,
    LatencyReset,
    LatencyHelp,
    AclWhoami,
    AclCat,
    AclUsers,
    AclList,
    AclGetuser,
    AclDryrun,
    AclSetuser,
    AclDeluser,
    AclHelp,
}

/// A subcommand of a container command.
#[derive(Clone, Copy, Debug)]
pub struct Subcommand {
    /// Lowercase name.
    pub name: &'static str,
    /// Number of arguments, including the command and subcommand names. A negative value is a
    /// minimum.
    pub arity: i8,
    /// Identifier of the subcommand.
    pub sub: Sub,
}

pub(super) const fn sub(name: &'static str, arity: i8, sub: Sub) -> Subcommand {
    Subcommand { name, arity, sub }
}

/// Metadata of a command.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// Lowercase name.
    pub name: &'static str,
    /// Number of arguments, including the name. A negative value is a minimum.
    pub arity: i8,
    /// Positions of the first key, the last key (negative: from the end) and the step.
    pub keys: (i8, i8, i8),
    /// Flags, separated by spaces.
    pub flags: &'static str,
    /// ACL categories, separated by spaces.
    pub categories: &'static str,
    /// Group in the documentation.
    pub group: &'static str,
    /// Redis version that introduced the command, or the Coracle version for Coracle-specific
    /// commands.
    pub since: &'static str,
    /// Time complexity.
    pub complexity: &'static str,
    /// Short description.
    pub summary: &'static str,
    /// How the command is executed.
    pub handler: Handler,
}

/// The documentation group, the flags and the ACL categories of a command.
pub(super) type Class = (&'static str, &'static str, &'static str);

/// Describes a command. By default, it takes constant time, and a read or write has one key, which
/// is its first argument.
pub(super) const fn spec(
    name: &'static str,
    arity: i8,
    (group, flags, categories): Class,
    handler: Handler,
) -> Spec {
    let keys = match handler {
        Handler::Read(_) | Handler::Write(_) => (1, 1, 1),
        _ => (0, 0, 0),
    };
    let (since, complexity, summary) = ("", "O(1)", "");
    Spec { name, arity, keys, flags, categories, group, since, complexity, summary, handler }
}

fn arity_fits(arity: i8, count: usize) -> bool {
    let wanted = usize::from(arity.unsigned_abs());
    if arity < 0 { count >= wanted } else { count == wanted }
}

impl Spec {
    pub(super) const fn keys(self, first: i8, last: i8, step: i8) -> Self {
        Self { keys: (first, last, step), ..self }
    }

    pub(super) const fn complexity(self, complexity: &'static str) -> Self {
        Self { complexity, ..self }
    }

    pub(super) const fn docs(self, since: &'static str, summary: &'static str) -> Self {
        Self { since, summary, ..self }
    }

    /// Returns whether the command accepts `count` arguments, including its name.
    #[must_use]
    pub fn takes(&self, count: usize) -> bool {
        arity_fits(self.arity, count)
    }

    /// Returns the command's subcommands, if any.
    pub(crate) fn subcommands(&self) -> &'static [Subcommand] {
        match self.handler {
            Handler::Container(subcommands) => subcommands,
            _ => &[],
        }
    }

    /// Returns the ACL categories of one of the command's subcommands.
    pub(crate) fn categories_of(&self, subcommand: &Subcommand) -> &'static str {
        match (self.name, subcommand.name) {
            ("client", "list" | "kill" | "no-evict") => "@admin @slow @dangerous @connection",
            ("client" | "command", _) => "@slow @connection",
            ("object", "help") => "@keyspace @slow",
            (_, "help") | ("acl", "whoami" | "cat") => "@slow",
            ("acl" | "config" | "slowlog" | "latency", _)
            | ("cluster", "replicas" | "slaves" | "count-failure-reports") => {
                "@admin @slow @dangerous"
            }
            ("object", _) => "@keyspace @read @slow",
            ("memory", _) => "@read @slow",
            _ => self.categories,
        }
    }

    /// Returns `false` for the few commands that may run without a login.
    pub(crate) fn needs_login(&self) -> bool {
        !self.flags.contains("no_auth")
    }

    /// Returns the keys among the command's arguments.
    pub fn keys_of<'a>(&self, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let (first, last, step) = self.keys;
        let last = match usize::try_from(last) {
            Ok(last) => last,
            Err(_) => args.len().saturating_sub(usize::from(last.unsigned_abs())),
        };
        let (first, step) = (first.unsigned_abs().into(), usize::from(step.unsigned_abs()).max(1));
        let count = if first == 0 { 0 } else { (last + 1).saturating_sub(first).div_ceil(step) };
        args.from(first).iter().step_by(step).take(count)
    }

    /// Returns the hash slot shared by the command's keys, or `None` if it has no keys.
    ///
    /// # Errors
    /// [`CommandError::CrossSlot`] if the keys have different slots, or
    /// [`CommandError::KeyTooLong`].
    pub fn slot_of(&self, args: Args<'_>) -> Result<Option<u16>, CommandError> {
        let (mut slot, mut is_mixed) = (None, false);
        for key in self.keys_of(args) {
            if key.len() > BULK_BYTES_MAX {
                return Err(CommandError::KeyTooLong(key.len()));
            }
            let own = slot_of(key);
            is_mixed |= *slot.get_or_insert(own) != own;
        }
        if is_mixed { Err(CommandError::CrossSlot) } else { Ok(slot) }
    }
}

impl Subcommand {
    /// Returns whether the subcommand accepts `count` arguments, including both names.
    #[must_use]
    pub fn takes(&self, count: usize) -> bool {
        arity_fits(self.arity, count)
    }
}
