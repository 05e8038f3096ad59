"""The exceptions of this package. Wrong arguments raise `ValueError` or `TypeError` instead."""


class CoracleError(Exception):
    """An operation failed; the message says why."""


class Unavailable(CoracleError):
    """Nothing was done, and the same call may succeed later."""


class OutOfMemory(Unavailable):
    """A node has reached `maxmemory`. Nothing was done; delete data or raise the limit."""


class LogFull(Unavailable):
    """A log has reached the size at which it refuses proposals. Nothing was done; trim it or raise the limit."""


class OutcomeUnknown(CoracleError):
    """The proposal may or may not be applied. Read before you repeat it."""

    applied: int = 0
    """After `propose_batch`, the number of commands at the start of the batch that are known to be applied."""


class Rejected(CoracleError):
    """`query` or `Schema.check` raised an exception, or `sessions` does not match the nodes. Do not repeat the call."""


class NeedsVersion(CoracleError):
    """The command was not applied. It needs a version that takes effect once all members of the shard support it."""

    needed: int = 0
    in_effect: int = 0


class Gone(CoracleError):
    """Entries that the reader has not seen may have been trimmed, or dropped by the retention."""

    first: int = 0
    """The lowest index from which the log can be read."""


class NoLog(CoracleError):
    """The shard keeps no log for readers, because its nodes do not run a `Log`."""


class ShardDeleted(CoracleError):
    """The shard was deleted. One that is created with the same name has another number."""
