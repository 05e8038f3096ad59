//! Errors that reject a command before it reaches a shard. The messages match those of Redis.

use thiserror::Error;

use super::acl_error::AclError;
use crate::limits::BULK_BYTES_MAX;

/// A command error. It displays as the error reply, including the error code.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CommandError {
    /// There is no such command.
    #[error("ERR unknown command '{name}', with args beginning with: {args}")]
    Unknown {
        /// The requested command.
        name: String,
        /// The first arguments in quotes.
        args: String,
    },
    /// An ACL error.
    #[error(transparent)]
    Acl(#[from] AclError),
    /// There is no such subcommand.
    #[error("ERR unknown subcommand '{name}'. Try {container} HELP.")]
    UnknownSubcommand {
        /// The requested subcommand.
        name: String,
        /// The command in upper case.
        container: String,
    },
    /// Too few or too many arguments.
    #[error("ERR wrong number of arguments for '{0}' command")]
    WrongArity(String),
    /// The keys belong to different slots.
    #[error("CROSSSLOT Keys in request don't hash to the same slot")]
    CrossSlot,
    /// Unknown or conflicting options.
    #[error("ERR syntax error")]
    Syntax,
    /// An argument should be an integer.
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    /// An argument should be a number.
    #[error("ERR value is not a valid float")]
    NotAFloat,
    /// The result of `INCRBYFLOAT` would not be finite.
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    /// `DECRBY` by the smallest integer.
    #[error("ERR decrement would overflow")]
    DecrementOverflow,
    /// The expiry time is not positive or is too large.
    #[error("ERR invalid expire time in '{0}' command")]
    InvalidExpire(&'static str),
    /// `SETRANGE` at a negative offset.
    #[error("ERR offset is out of range")]
    OffsetOutOfRange,
    /// `EXPIRE` combines `NX` with `XX`, `GT` or `LT`.
    #[error("ERR NX and XX, GT or LT options at the same time are not compatible")]
    ExpireNx,
    /// `EXPIRE` combines `GT` with `LT`.
    #[error("ERR GT and LT options at the same time are not compatible")]
    ExpireGtLt,
    /// Unknown `EXPIRE` option.
    #[error("ERR Unsupported option {0}")]
    UnsupportedOption(String),
    /// `COPY` of a key to itself.
    #[error("ERR source and destination objects are the same")]
    SameObject,
    /// `COPY` to another database.
    #[error("ERR Copying to another database is not allowed in cluster mode")]
    CopyToDatabase,
    /// The cursor was not returned by `SCAN`.
    #[error("ERR invalid cursor")]
    InvalidCursor,
    /// A database other than 0 was selected.
    #[error("ERR SELECT is not allowed in cluster mode")]
    Select,
    /// `AUTH` was called, but no password is required.
    #[error(
        "ERR AUTH <password> called without any password configured for the default user. Are you \
         sure your configuration is correct?"
    )]
    NoPassword,
    /// The credentials are wrong or the user is disabled.
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword,
    /// Unsupported RESP version.
    #[error("NOPROTO unsupported protocol version")]
    NoProtocol,
    /// The RESP version is not an integer.
    #[error("ERR Protocol version is not an integer or out of range")]
    ProtocolNotAnInteger,
    /// Unknown `HELLO` option.
    #[error("ERR Syntax error in HELLO option '{0}'")]
    HelloOption(String),
    /// A name with unprintable characters.
    #[error("ERR Client names cannot contain spaces, newlines or special characters.")]
    ClientName,
    /// A library name or version with unprintable characters.
    #[error("ERR {0} cannot contain spaces, newlines or special characters.")]
    ClientInfo(&'static str),
    /// Unknown `CLIENT SETINFO` attribute.
    #[error("ERR Unrecognized option '{0}'")]
    ClientOption(String),
    /// The client ID is not a positive integer.
    #[error("ERR Invalid client ID")]
    ClientId,
    /// `CLIENT KILL` with an invalid ID.
    #[error("ERR client-id should be greater than 0")]
    KillId,
    /// `CLIENT KILL` with an address that matches no client.
    #[error("ERR No such client")]
    NoSuchClient,
    /// The named user does not exist.
    #[error("ERR No such user '{0}'")]
    NoSuchUser(String),
    /// `SLOWLOG GET` with a count below -1.
    #[error("ERR count should be greater than or equal to -1")]
    SlowCount,
    /// `WAIT` with a negative timeout.
    #[error("ERR timeout is negative")]
    NegativeTimeout,
    /// Unknown client type.
    #[error("ERR Unknown client type '{0}'")]
    ClientType(String),
    /// A slot outside of 0..16384.
    #[error("ERR Invalid slot")]
    InvalidSlot,
    /// Invalid slot or key count.
    #[error("ERR Invalid slot or number of keys")]
    InvalidSlotOrCount,
    /// A cluster node that does not exist.
    #[error("ERR Unknown node {0}")]
    UnknownNode(String),
    /// The cluster node leads no shard.
    #[error("ERR The specified node is not a master")]
    NotAMaster,
    /// The setting is read-only or the value is invalid.
    #[error("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}")]
    ConfigSet {
        /// The setting.
        name: &'static str,
        /// The reason for the failure.
        why: String,
    },
    /// The snapshot could not be requested.
    #[error("ERR Background save failed: {0}")]
    BackgroundSave(String),
    /// A setting that does not exist.
    #[error("ERR Unknown option or number of arguments for CONFIG SET - '{0}'")]
    ConfigUnknown(String),
    /// The session ID was not returned by `SESSION OPEN`.
    #[error("ERR invalid session id: it is what SESSION OPEN answers")]
    InvalidSession,
    /// The session and the key belong to different shards.
    #[error("ERR the session belongs to another shard than the key; SESSION OPEN one for the key")]
    OtherShard,
    /// Invalid session request IDs.
    #[error("ERR request ids count from 1, and the first one that waits is not above the request")]
    InvalidRequest,
    /// `ONCE` wraps a command that is not a write.
    #[error("ERR ONCE takes a command that writes keys of one slot, not '{0}'")]
    NotOnce(String),
    /// `EXEC` outside of a transaction.
    #[error("ERR EXEC without MULTI")]
    ExecWithoutMulti,
    /// `DISCARD` outside of a transaction.
    #[error("ERR DISCARD without MULTI")]
    DiscardWithoutMulti,
    /// `MULTI` in a transaction.
    #[error("ERR MULTI calls can not be nested")]
    NestedMulti,
    /// `WATCH` in a transaction.
    #[error("ERR WATCH inside MULTI is not allowed")]
    WatchInMulti,
    /// `EXEC` after a queued command was rejected.
    #[error("EXECABORT Transaction discarded because of previous errors.")]
    ExecAbort,
    /// A command that can't be queued.
    #[error("ERR '{0}' can't be part of a transaction")]
    NotInTransaction(&'static str),
    /// The queued commands do not fit in one log entry.
    #[error(
        "ERR the commands of the transaction take more than {0} bytes in the log; make smaller transactions"
    )]
    TransactionTooLarge(usize),
    /// A transaction has too many commands with potentially long replies, such as `CLIENT LIST`.
    #[error(
        "ERR a transaction may have at most {0} commands that list clients, commands, nodes or slow commands"
    )]
    TooManyListings(usize),
    /// The queued commands of all connections have reached their limit.
    #[error(
        "TRYAGAIN overloaded: too many commands are queued in transactions on this core; try again later"
    )]
    QueuesFull,
    /// The key is too long. The limit for values may be higher.
    #[error("ERR a key has {0} bytes; keys may have at most {BULK_BYTES_MAX}")]
    KeyTooLong(usize),
    /// There is no configuration file to write settings to.
    #[error("ERR The server is running without a config file")]
    NoConfigFile,
    /// `COMMAND GETKEYS` of an unknown command.
    #[error("ERR Invalid command specified")]
    InvalidCommand,
    /// `COMMAND GETKEYS` of a command with too few or too many arguments.
    #[error("ERR Invalid number of arguments specified for command")]
    InvalidArity,
    /// `COMMAND GETKEYS` of a command without keys.
    #[error("ERR The command has no key arguments")]
    NoKeys,
}

impl CommandError {
    /// Returns whether this error aborts the enclosing transaction. Errors from commands that act
    /// on the transaction itself do not.
    #[must_use]
    pub fn aborts_transaction(&self) -> bool {
        !matches!(self, Self::NestedMulti | Self::WatchInMulti)
    }
}
