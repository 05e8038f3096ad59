"""Machines on bytes, which every replica replays, and their context."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping

from . import _native
from ._buffer import Buffer
from .versions import Schema, _schema_of


class BytesContext:
    """The time, the timers and the feed of a shard. It works only during the call that receives it.

    Its effects are replicated state, which the node saves beside the machine's snapshot. Those of one command may have
    8 MiB together, and each counts as its size plus 128 bytes. An effect that exceeds a limit raises `EffectError`.
    """

    __slots__ = ()

    @property
    def index(self) -> int:
        """A number that rises with each command, even across a restore. It can serve as an id or a fencing token."""
        return _native.command_index()

    @property
    def now(self) -> float:
        """The leader's `time.time()` when it accepted the command. It needs `Schema(with_time=True)`."""
        return _native.now()

    def after(self, delay: float, command: Buffer) -> int:
        """Apply `command` exactly once after `delay` seconds, even across crashes, and return the id of the timer.

        It needs `Schema(with_time=True)`. A command may have 64 KiB. The manual has the limit on their number.
        """
        return _native.after(delay, command)

    def cancel(self, timer: int) -> bool:
        """Cancel a timer, and return whether it was still pending."""
        return 0 <= timer < 1 << 64 and _native.cancel(timer)

    def emit(self, event: Buffer) -> None:
        """Append an event of up to 1 MiB to the shard's feed."""
        _native.emit(event)


class BytesMachine(ABC):
    """The state of one shard, for large structures in memory. Every replica runs every command, also after a restart.

    One thread of the node calls its methods; they must not block.

    To refuse a request, raise `Refused`. That undoes a command's events and timers, but not its changes to `self`.
    Any other exception in `apply` stops the replica. One in `query` fails that query only.
    A reply is any bytes-like object, or `None` for an empty one.
    For timers, versions, a check of commands and digests, set the attribute `schema` to a `coracle.Schema`.
    """

    @abstractmethod
    def apply(self, cx: BytesContext, command: bytes) -> Buffer | None:
        """Apply a committed command and return the reply. Every replica must come to the same result."""

    @abstractmethod
    def query(self, request: bytes) -> Buffer | None:
        """Answer a read without changing anything."""

    def memory_bytes(self) -> int:
        """Return the approximate size of the state. It is called often, so keep a running total.

        `maxmemory` needs this method. Without it, new timers also wait while the disk is full.
        """
        # An override may add its own total to this result.
        return _native.unknown_size() if type(self).memory_bytes is BytesMachine.memory_bytes else 0

    def frees_space(self, payload: bytes) -> bool:
        """Return whether a payload shrinks the state. Such payloads are accepted at `maxmemory` and on a full disk."""
        return False

    def snapshot(self) -> Buffer:
        """Return the whole state. Without this method the log grows for ever."""
        raise NotImplementedError

    def restore(self, snapshot: bytes) -> None:
        """Replace the state with one that `snapshot` has returned."""
        raise NotImplementedError

    def gauges(self) -> Mapping[str, float]:
        """Return up to 64 numbers with fixed names, for the node's metrics. It is called often, so it must be cheap."""
        return {}


def _parts(made: object, needs_size: bool) -> tuple[BytesMachine, Schema, BytesContext]:
    """Check a new machine, and return the native module's `Instance`."""
    if not isinstance(made, BytesMachine):
        name = type(made).__name__
        raise TypeError(f"{name} is not a subclass of coracle.BytesMachine. For a coracle.Machine, pass its class")
    # Such a machine would delete its log for snapshots that it cannot read.
    if type(made).snapshot is not BytesMachine.snapshot and type(made).restore is BytesMachine.restore:
        raise TypeError(f"{type(made).__name__} has snapshot() but no restore()")
    if needs_size and type(made).memory_bytes is BytesMachine.memory_bytes:
        raise TypeError(f"maxmemory needs {type(made).__name__}.memory_bytes()")
    return made, _schema_of(made), BytesContext()
