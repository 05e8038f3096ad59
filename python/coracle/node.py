"""A node of a cluster, and the state machines that it replicates."""

from __future__ import annotations

import atexit
import json
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from typing import Literal

from . import _native
from ._buffer import Buffer
from .client import Client
from .entries import CommittedBatch
from .log_types import Log, _limits
from .members import Member, Replicas
from .store import Store

# Seconds between two checks for a request to stop.
_STOP_INTERVAL = 0.1


class StateMachine(ABC):
    """The state of one shard. One thread of the node calls its methods; they must not block.

    An exception in `apply` stops the replica, so report bad input in the reply. One in `query` fails that query only.
    A reply is any bytes-like object, or `None` for an empty one.
    For versions, a check of commands and digests, set the attribute `schema` to a `coracle.Schema`.
    """

    @abstractmethod
    def apply(self, payload: bytes) -> Buffer | None:
        """Apply a committed payload and return the reply. Every replica must come to the same result.

        `coracle.current_entry()` returns the log index of the payload.
        """

    @abstractmethod
    def query(self, request: bytes) -> Buffer | None:
        """Answer a read without changing anything."""

    def memory_bytes(self) -> int:
        """Return the approximate size of the state, for `maxmemory`. It is called often, so keep a running total."""
        return 0

    def frees_space(self, payload: bytes) -> bool:
        """Return whether a payload shrinks the state. Such payloads are accepted at `maxmemory` and on a full disk."""
        return False

    def snapshot(self) -> Buffer:
        """Return the whole state. Without this method the log grows for ever."""
        raise NotImplementedError

    def restore(self, snapshot: bytes) -> None:
        """Replace the state with one that `snapshot` has returned."""
        raise NotImplementedError


_Kind = Callable[[int, bytes], StateMachine] | Log


def _checked(made: object, needs_size: bool) -> StateMachine:
    if not isinstance(made, StateMachine):
        raise TypeError(f"{type(made).__name__} is not a subclass of coracle.StateMachine")
    # Such a machine would give up its log for snapshots that it cannot read.
    if type(made).snapshot is not StateMachine.snapshot and type(made).restore is StateMachine.restore:
        raise TypeError(f"{type(made).__name__} has snapshot() but no restore()")
    if needs_size and type(made).memory_bytes is StateMachine.memory_bytes:
        raise TypeError(f"maxmemory needs {type(made).__name__}.memory_bytes()")
    return made


def _without_none(settings: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in settings.items() if value is not None}


def _toml(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_toml(key)} = {_toml(item)}" for key, item in _without_none(value).items()) + "}"
    # JSON writes numbers, strings and lists as TOML does.
    return json.dumps(value, ensure_ascii=False, default=os.fspath)


class Node:
    """A running node. It stops with `stop`, at the end of a `with` block, or when the interpreter exits."""

    def __init__(
        self,
        machine: Callable[[int], StateMachine] | Store | Log,
        *,
        id: int,
        data_dir: str | os.PathLike[str],
        members: Iterable[str],
        sessions: bool | Literal["over_old_log"] | None = True,
        maxmemory: int | str | None = None,
        kinds: Mapping[str, _Kind] | None = None,
        zone: str | None = None,
        **settings: object,
    ) -> None:
        """Start a node; `machine` makes the state machine for the number of a shard, or is a `Store` or a `Log`.

        Each member is `ID=CLIENT_HOST:PORT,PEER_HOST:PORT`. `settings` are keys of the configuration file, and
        `None` leaves a key unset.
        `sessions` must be the same on all nodes and at every start, except that `"over_old_log"` adds sessions to data
        that was written without them. An exception in `machine` reaches the caller.
        With `maxmemory`, in bytes or as `"4gb"`, proposals that add data raise `OutOfMemory` once the state machines
        report that size.
        `kinds` names the kinds of shards that clients can create. Each is a `Log`, or a function that makes a state
        machine from the number of a shard and its parameters. `zone` is the node's rack or availability zone.
        """
        if sessions is None:
            sessions = True
        if isinstance(sessions, str) and sessions != "over_old_log":
            raise ValueError(f'sessions must be True, False or "over_old_log", not {sessions!r}')
        built_in: int | _native._Limits | None = None
        if isinstance(machine, Store):
            if maxmemory or sessions is not True:
                raise ValueError("a Store takes neither sessions nor maxmemory; use Store(memory_mib=...)")
            built_in = machine.memory_mib
        elif isinstance(machine, Log):
            if maxmemory or sessions is not True:
                raise ValueError("a Log takes neither sessions nor maxmemory; use Log(Retention(max_bytes=...))")
            built_in = _limits(machine.retention)

        def make_fixed(shard: int) -> StateMachine:
            assert not isinstance(machine, Store | Log)
            return _checked(machine(shard), bool(maxmemory))

        def describe(kind: _Kind) -> Callable[[int, bytes], object] | _native._Limits:
            if isinstance(kind, Log):
                return _limits(kind.retention)
            if not callable(kind):
                raise TypeError(f"a kind is a function or a Log, not {type(kind).__name__}")
            return lambda shard, parameters: _checked(kind(shard, parameters), bool(maxmemory))

        settings = _without_none({**settings, "maxmemory": str(maxmemory) if maxmemory else None, "zone": zone})
        config = {"id": id, "data_dir": os.fspath(data_dir), "members": list(members), "admin": "off", **settings}
        toml = "\n".join(f"{key} = {_toml(value)}" for key, value in config.items())
        layers = (bool(sessions), sessions == "over_old_log")
        makers = {name: describe(kind) for name, kind in (kinds or {}).items()}
        self._node = _native.Node(toml, make_fixed, layers, built_in, makers)
        self._sessions = bool(sessions)
        self._is_stopping = False
        atexit.register(self.stop)

    @property
    def address(self) -> str:
        """The peer address, to which clients connect."""
        return self._node.address

    def client(self, *, timeout: float | None = 10) -> Client:
        """Connect a client of this node's cluster."""
        return Client(self._node.client(timeout).wait(), self._sessions)

    def propose_batch(self, shard: int, commands: Iterable[Buffer], *, replies: bool = False) -> CommittedBatch:
        """As `Client.propose_batch`, but raises `Unavailable` unless this node leads the shard."""
        batch = _native.Commands(commands, self._sessions, replies)
        return CommittedBatch(*self._node.propose_batch(shard, batch).wait())

    def leader(self, shard: int) -> int | None:
        """The id of the node that leads a shard, as far as this node knows."""
        return self._node.leader(shard).wait()

    def snapshot(self, shard: int) -> int:
        """Take a snapshot of a shard now, and return the log index that it reaches."""
        return self._node.snapshot(shard).wait()

    def members(self) -> list[Member]:
        """Return the members of the cluster, including removed ones, ordered by id."""
        return [Member(*member) for member in self._node.membership().members().wait()]

    def add_member(self, member: str) -> None:
        """Add `ID=CLIENT_HOST:PORT,PEER_HOST:PORT` to the cluster, or change the addresses of that member.

        A new member stores no shard until `reconfigure` adds it to one.
        """
        self._node.membership().add(member).wait()

    def remove_member(self, id: int, *, force: bool = False) -> None:
        """Remove a member from the cluster. This fails while the member stores a shard.

        With `force` it succeeds, and the leaders then remove the member from each shard that has other voters.
        """
        self._node.membership().remove(id, force).wait()

    def replicas(self, shard: int) -> Replicas:
        """Return the voters and learners of a shard, as far as this node knows."""
        return Replicas(*self._node.membership().replicas(shard).wait())

    def reconfigure(
        self, shard: int, *, voters: Iterable[int] = (), learners: Iterable[int] = (), remove: Iterable[int] = ()
    ) -> None:
        """Make members voters or learners of a shard, or remove them from it, atomically. Other replicas stay.

        Add a member as a learner first. This raises `Unavailable` if this node does not lead the shard, or if a new
        voter has not caught up yet.
        """
        self._node.membership().reconfigure(shard, list(voters), list(learners), list(remove)).wait()

    def serve_forever(self) -> None:
        """Wait for SIGTERM, SIGINT or a call of `stop`, then stop the node and return.

        Call this from the main thread. It replaces the handlers of both signals until it returns.
        """

        # A handler may interrupt code that holds a lock, so it only sets a flag.
        def request_stop(*_: object) -> None:
            self._is_stopping = True

        previous = {number: signal.signal(number, request_stop) for number in (signal.SIGTERM, signal.SIGINT)}
        try:
            while not self._is_stopping:
                time.sleep(_STOP_INTERVAL)
            self.stop()
        finally:
            for number, handler in previous.items():
                # `None` stands for a handler that was installed outside Python, which cannot be restored.
                signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def stop(self) -> None:
        """Hand over leadership, finish what is in flight, and stop."""
        self._is_stopping = True
        self._node.stop()
        atexit.unregister(self.stop)

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()
