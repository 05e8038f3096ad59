"""The log positions of commands, for proposers and for state machines."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from . import _native
from .errors import CoracleError, Refused


@dataclass(frozen=True)
class Entry:
    """The position of an entry in the log of a shard. It is the same on all replicas."""

    shard: int
    index: int
    """Increases from one entry to the next. Entries that Coracle writes for itself leave gaps."""
    term: int


def current_entry() -> Entry:
    """Return the entry that is being applied. Call this only inside `BytesMachine.apply`."""
    if (entry := _native.current_entry()) is None:
        raise CoracleError("current_entry() works only while a node calls apply()")
    return Entry(*entry)


@dataclass(frozen=True)
class Committed:
    """The result of `Client.commit`: the position of the entry, and the reply of `apply`."""

    index: int
    term: int
    reply: bytes


class CommittedBatch(list[bytes]):
    """The replies to a batch. Its commands have consecutive log indexes, starting at `first_index`."""

    def __init__(
        self, first_index: int, term: int, replies: Iterable[bytes], refusals: Iterable[tuple[int, str]] = ()
    ) -> None:
        super().__init__(replies)
        self.first_index = first_index
        self.term = term
        self.refusals = {position: Refused(message) for position, message in refusals}
        """The machine's refusals by position, if replies were requested. The reply at such a position is empty."""

    def _single(self) -> Committed:
        if self.refusals:
            raise self.refusals[0]
        if not self:
            raise CoracleError(f"entry {self.first_index} was applied, but its reply is too large to return")
        return Committed(self.first_index, self.term, self[0])
