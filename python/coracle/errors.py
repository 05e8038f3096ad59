"""The exceptions of this package. Wrong arguments raise `ValueError` or `TypeError` instead."""

from typing import Any


class CoracleError(Exception):
    """An operation failed; the message says why."""

    is_retryable: bool = False
    """Whether the same call may succeed later, and cannot apply a write twice."""


class NotApplied(CoracleError):
    """This call had no effect, and never will. The subclasses name common causes."""


class Unavailable(NotApplied):
    """Nothing was done, and the same call may succeed later."""

    is_retryable = True


class OutOfMemory(Unavailable):
    """A node has reached its memory limit. Nothing was done; delete data or raise the limit."""


class LogFull(Unavailable):
    """A feed has reached the size at which it refuses writes. Nothing was done; trim it or raise the limit."""


class Rejected(NotApplied):
    """The machine raised an exception or cannot read the request, or the call does not suit the shard.

    Repeating the call does not help.
    """


class IdInUse(NotApplied):
    """The request id belongs to another command."""


class NeedsVersion(NotApplied):
    """The command was not applied. It needs a version that takes effect once all members of the shard support it."""

    needed: int = 0
    in_effect: int = 0


class NoLog(NotApplied):
    """The shard has no feed."""


class ShardDeleted(NotApplied):
    """The shard was deleted. One that is created with the same name has another number."""


class BackupIncomplete(CoracleError):
    """A backup could not copy some shards, but has the others. `Backups.missing` lists them."""


class BackupDamaged(NotApplied):
    """A file of a backup is damaged or missing. The message names it."""


class Unknown(CoracleError):
    """The write may or may not be applied. Repeat it with its request id, or read first with the same client."""

    applied: int = 0
    """After `propose_batch`, the number of commands at the start of the batch that are known to be applied."""


class ReplyLost(CoracleError):
    """The shard did run the request, but its result is not available. Do not repeat a write."""


class Refused(CoracleError):
    """A machine refused the request, or a store refused a key, a value or a batch that exceeds its limits.

    Raise it in `apply` or `query`. The caller gets a `Refused` with the same `error`, even if you raise a subclass.
    """

    @property
    def error(self) -> Any:
        """The argument. A typed machine can pass any value, and a machine on bytes a message."""
        return self.args[0] if len(self.args) == 1 else str(self)


class Gone(CoracleError):
    """Events that the reader has not seen may have been trimmed, or dropped by the retention."""

    first: int = 0
    """The lowest number from which the feed can be read."""


class RolledBack(CoracleError):
    """A restore or a recovery has undone events that the reader has seen."""

    start: int = 0
    """The lowest number that may now belong to another event. Discard the events from there on, and read again."""


class EffectError(CoracleError):
    """A row, an event, a timer or a message exceeds a limit. A `Machine` that does not catch it refuses the command."""
