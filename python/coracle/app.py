"""The definition of an application: its kinds of shards."""

from __future__ import annotations

import operator
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from typing import Literal

from .bytes_machine import BytesMachine, _parts
from .feed import Retention, _limits, _unsigned
from .machine import Machine, _program_of
from .versions import _check_version

_NAME_BYTES_MAX = 255


@dataclass(frozen=True)
class Store:
    """The kind of shard that holds ordered keys and values on disk."""

    memory_mib: int | None = None
    """The memory for the write buffers and the cache that all stores of a node share. The largest value applies.

    By default, the node derives it from the memory that it may use.
    """


@dataclass(frozen=True)
class Log:
    """The kind of shard whose feed holds all the records that are written to it, on disk."""

    retention: Retention = Retention()
    """The retention of the shards that have none of their own."""


@dataclass(frozen=True)
class _ByParameters:
    choose: Callable[[bytes], Kind | _State]


_State = type[Machine] | Callable[[int], BytesMachine] | Store | Log
_BUILT_IN: tuple[object, ...] = (Store, Log)


class Kind:
    """A kind of shard. It applies each write exactly once. Its methods return a changed copy."""

    def __init__(self, state: _State | _ByParameters) -> None:
        """`state` is the class of a `Machine`, whose tables are then in memory, a `Store` or a `Log`.

        For a `BytesMachine`, it is a function that makes an empty one from the number of a shard.
        """
        if any(state is built_in for built_in in _BUILT_IN):
            raise TypeError("a kind needs an instance: write Store() or Log()")
        if not (isinstance(state, Store | Log | _ByParameters) or callable(state)):
            raise TypeError(f"a kind is the class of a machine, a Store or a Log, not {type(state).__name__}")
        self._state: Callable[..., object] | Store | Log | _ByParameters = state
        self._program = _program_of(state) if isinstance(state, type) and issubclass(state, Machine) else None
        self._is_on_disk = False
        self._has_messages = True
        self._retention: Retention | None = None
        self._sessions: int | Literal["never"] | None = None
        """The version from which there are sessions, or `None` for the default."""

    @staticmethod
    def on_disk(machine: type[Machine]) -> Kind:
        """Describe a machine whose tables, timers and feed are on disk. A shard cannot move there later."""
        kind = Kind(machine)
        if kind._program is None:
            raise TypeError("only the class of a coracle.Machine can be on disk")
        kind._is_on_disk = True
        return kind

    @staticmethod
    def with_parameters(choose: Callable[[bytes], Kind | _State]) -> Kind:
        """Describe a kind that depends on the `parameters` of `Client.create`, which are empty for a fixed shard.

        The same parameters must always give the same kind. An exception in `choose` makes `create` fail.
        """
        return Kind(_ByParameters(choose))

    def retention(self, retention: Retention) -> Kind:
        """Set how much of its feed a shard keeps. The default is 16 MiB in memory, 64 MiB in a store, or all."""
        _limits(retention)
        kind = copy(self)
        kind._retention = retention
        return kind

    def without_messages(self) -> Kind:
        """Make `Context.send` fail. A certificate that is limited to a prefix can then write to its shards."""
        kind = copy(self)
        kind._has_messages = False
        return kind

    def without_sessions(self) -> Kind:
        """Add no sessions. A `Shard` then cannot write: use `Client.commit` or `Client.propose_batch`."""
        return self._with_sessions("never")

    def sessions_since(self, version: int) -> Kind:
        """Add sessions to shards that have run without. They start when this `Schema.version` takes effect.

        This release must introduce the version, and all later ones must keep this call. From this release on, a payload
        that is proposed without a session must not begin with a byte from 0xE0 to 0xEF.
        """
        _check_version(version)
        return self._with_sessions(version)

    def _with_sessions(self, sessions: int | Literal["never"]) -> Kind:
        if isinstance(self._state, Store | Log) or self._program:
            raise ValueError("a Machine, a Store and a Log always have sessions")
        kind = copy(self)
        kind._sessions = sessions
        return kind

    def _describe(self, needs_size: bool) -> dict[str, object]:
        """Return the native module's `Description`."""
        state, limits = self._state, self._retention and _limits(self._retention)
        if self._program:
            choices = {"is_on_disk": self._is_on_disk, "has_messages": self._has_messages}
            return {"program": self._program, "limits": limits, **choices}
        if isinstance(state, Store):
            mib = None if state.memory_mib is None else _unsigned("memory_mib", state.memory_mib)
            return {"memory_mib": mib, "limits": limits}
        if isinstance(state, Log):
            return {"limits": _limits(self._retention or state.retention)}
        if isinstance(state, _ByParameters):
            return {"choose": lambda parameters: self._inherited_by(state.choose(parameters))._describe(needs_size)}
        has_sessions = self._sessions != "never"
        services = {
            "has_sessions": has_sessions,
            "sessions_since": self._sessions if has_sessions else None,
            "limits": limits,
        }
        return {"make": lambda shard: _parts(state(shard), needs_size), "services": services}

    def _inherited_by(self, chosen: Kind | _State) -> Kind:
        kind = copy(_as_kind(chosen))
        if isinstance(kind._state, _ByParameters):
            raise TypeError("Kind.with_parameters cannot be nested")
        kind._retention = kind._retention or self._retention
        kind._sessions = kind._sessions or self._sessions
        kind._has_messages = kind._has_messages and self._has_messages
        return kind


def _as_kind(kind: Kind | _State) -> Kind:
    return kind if isinstance(kind, Kind) else Kind(kind)


def _check_name(name: str) -> None:
    if not isinstance(name, str):
        raise TypeError(f"the name of a kind must be a str, not {type(name).__name__}")
    if not 1 <= len(name.encode()) <= _NAME_BYTES_MAX:
        raise ValueError(f"the name of a kind has 1 to {_NAME_BYTES_MAX} bytes, not {len(name.encode())}")


def _shard_count(shards: int) -> int:
    if not 0 <= operator.index(shards) < 1 << 32:
        raise ValueError(f"{shards} is not a number of shards")
    return shards


class App:
    """The kinds of shards of an application. All nodes of a cluster need the same definition."""

    def __init__(self) -> None:
        self._kinds: dict[str, Kind] = {}
        self._groups: dict[str, int] = {}
        self._fixed: list[tuple[str, Kind, int]] = []

    def kind(self, name: str, kind: Kind | _State) -> App:
        """Add a kind whose shards clients create by name, and return this app. Keep a kind while it has shards."""
        _check_name(name)
        self._kinds[name] = _as_kind(kind)
        self._groups.pop(name, None)
        return self

    def group(self, name: str, kind: Kind | _State, shards: int) -> App:
        """Add a kind with 1 to 4,096 shards among which a key chooses, and return this app.

        `Client.create_group` creates them. Any release can add a group, but its size cannot change.
        """
        self.kind(name, kind)._groups[name] = _shard_count(shards)
        return self

    def fixed(self, name: str, kind: Kind | _State, shards: int) -> App:
        """Add shards that are created with the cluster, and return this app.

        They are numbered from 0, in the order of the calls. Neither their numbers nor `name` can change later.
        """
        _check_name(name)
        self._fixed.append((name, _as_kind(kind), _shard_count(shards)))
        return self

    def _describe(self, needs_size: bool) -> dict[str, object]:
        """Return the native module's `Definition`."""
        fixed = [(name, kind._describe(needs_size), shards) for name, kind, shards in self._fixed]
        kinds = [(name, kind._describe(needs_size), self._groups.get(name)) for name, kind in self._kinds.items()]
        return {"fixed": fixed, "kinds": kinds}

    def _configure(self, settings: dict[str, object]) -> None:
        """Add the number of fixed shards to the settings of a node."""
        shards = sum(count for _, _, count in self._fixed)
        if not shards and not self._kinds:
            raise ValueError("the application has no shards: call App.kind or App.fixed")
        if settings.setdefault("shards", shards) != shards:
            raise ValueError("the application defines its shards: remove the setting `shards`")
        if old := sorted(settings.keys() & {"kinds", "machine", "sessions"}):
            raise ValueError(f"the application defines its kinds and their sessions: remove `{old[0]}`")

    def _all_kinds(self) -> list[Kind]:
        return [*self._kinds.values(), *(kind for _, kind, _ in self._fixed)]

    def _may_be_typed(self) -> bool:
        return any(kind._program or isinstance(kind._state, _ByParameters) for kind in self._all_kinds())

    def _common_sessions(self) -> bool | None:
        """Return whether the shards have sessions, or `None` if that depends on the shard."""
        kinds = self._all_kinds()
        found = {None if isinstance(kind._state, _ByParameters) else kind._sessions != "never" for kind in kinds}
        return found.pop() if len(found) == 1 else None
