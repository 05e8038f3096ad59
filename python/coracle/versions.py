"""Versions of a state machine, and the comparison of its replicas."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any

from . import _native
from ._buffer import Buffer


def _check_version(version: int) -> None:
    if not isinstance(version, int):
        raise TypeError(f"version must be an int, not {type(version).__name__}")
    if not 1 <= version < 2**32:
        raise ValueError(f"version must be from 1 to {2**32 - 1}, not {version}")


@dataclass(frozen=True)
class Schema:
    """The version, command check, digests and time of a `BytesMachine`, which has it as its attribute `schema`."""

    version: int = 1
    """The newest version that this program supports. A shard switches to it once all its members do."""
    _: KW_ONLY
    check: Callable[[bytes], int] | None = None
    """Returns the version that a command needs, or raises if it cannot be read. It must depend only on the command.

    A leader refuses a command that fails. A replica on which a committed command fails is suspended, so later releases
    must keep accepting it.
    """
    migrate: Callable[..., object] | None = None
    """A method `(self, cx, version)` that converts the state, once for each version from 2 on, even in a new shard."""
    digest: Callable[[Any], Buffer] | None = None
    """A method that returns the same bytes for equal states, such as a hash, for `Shard.verify`."""
    compare_replies: bool = False
    """Whether the replicas continuously compare a sample of the replies of `apply`."""
    with_time: bool = False
    """Whether the machine uses `cx.now` or `cx.after`. The leader then adds its time to the log."""

    def __post_init__(self) -> None:
        _check_version(self.version)
        for name in ("compare_replies", "with_time"):
            if not isinstance(getattr(self, name), bool):
                raise TypeError(f"{name} must be True or False")
        for name in ("check", "migrate", "digest"):
            if (function := getattr(self, name)) is not None and not callable(function):
                raise TypeError(f"{name} must be a function, not {type(function).__name__}")
            if name != "check" and inspect.ismethod(function):
                raise TypeError(f"{name} gets the machine as an argument: pass a method of the class, unbound")


_DEFAULT = Schema()


def _schema_of(machine: object) -> Schema:
    # A machine may use this name for something else, so run none of its properties.
    found = (inspect.getattr_static(owner, "schema", None) for owner in (machine, type(machine)))
    return next((schema for schema in found if isinstance(schema, Schema)), _DEFAULT)


def version_in_effect() -> int:
    """Return the version in effect in the shard whose machine is being called, and 1 outside such a call.

    In `restore`, this is the version of the snapshot.
    """
    return _native.version_in_effect()


@dataclass(frozen=True)
class Verification:
    """The result of `Shard.verify`."""

    shard: int
    index: int
    """The log index at which the states were compared."""
    equal: list[int]
    """The nodes that have the most common state. Empty if no state is more common than all others."""
    odd: list[int]
    """The nodes that have another state."""
    missing: list[int]
    """The members that are down, suspended or too slow, or have another version than the leader."""

    @property
    def is_consistent(self) -> bool:
        """Whether all members were compared, and have the same state."""
        return not self.odd and not self.missing
