"""A node of a cluster."""

from __future__ import annotations

import atexit
import json
import os
import signal
import time
from collections.abc import Iterable
from functools import lru_cache

from . import _native
from ._buffer import Buffer
from .app import App
from .client import Client
from .entries import CommittedBatch
from .errors import Rejected
from .members import Member, Replicas

# Seconds between two checks for a request to stop.
_STOP_INTERVAL = 0.1
# The number of shards for which a node remembers whether they have sessions and types.
_CACHED_SHARDS_MAX = 4096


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
        app: App,
        *,
        id: int,
        data_dir: str | os.PathLike[str],
        members: Iterable[str],
        maxmemory: int | str | None = None,
        zone: str | None = None,
        **settings: object,
    ) -> None:
        """Start a node that runs `app`. An exception from making a fixed shard's machine reaches the caller.

        Each member is `ID=HOST:PORT`. `settings` are keys of the configuration file, and
        `None` leaves a key unset. `zone` is the node's rack or availability zone.
        Writes that add data raise `OutOfMemory` before the process runs out of memory. With `maxmemory`, in
        bytes or as `"4gb"`, they do so once the machines report that size, and with 0 never.
        """
        if not isinstance(app, App):
            raise TypeError(f"a node needs a coracle.App, not {type(app).__name__}")
        limit = None if maxmemory is None else str(maxmemory)
        settings = _without_none({**settings, "maxmemory": limit, "zone": zone})
        app._configure(settings)
        self._sessions = app._common_sessions()
        config = {"id": id, "data_dir": os.fspath(data_dir), "members": list(members), "admin": "off", **settings}
        toml = "\n".join(f"{key} = {_toml(value)}" for key, value in config.items())
        self._node = node = _native.Node(toml, app._describe(needs_size=bool(maxmemory)))
        self._has_sessions = lru_cache(_CACHED_SHARDS_MAX)(
            lambda shard: node.client(None).wait().has_sessions(shard).wait()
        )
        self._may_be_typed = app._may_be_typed()
        self._is_typed = lru_cache(_CACHED_SHARDS_MAX)(
            lambda shard: isinstance(node.client(None).wait().protocol(shard, None).wait(), _native.Typed)
        )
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
        if self._may_be_typed and self._is_typed(shard):
            raise Rejected(f"shard {shard} has a typed machine: use `Shard.write` or a producer")
        sessions = self._has_sessions(shard) if self._sessions is None else self._sessions
        batch = _native.Commands(commands, replies)
        return CommittedBatch(*self._node.propose_batch(shard, batch, sessions).wait())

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
        """Add `ID=HOST:PORT` to the cluster, or change the addresses of that member.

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
