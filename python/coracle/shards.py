"""The handle through which a client writes, reads and follows a shard of any kind."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from . import _native
from ._asyncio import result
from ._buffer import Buffer
from ._connection import Connection
from .feed import AsyncEvents, Event, Events, FeedInfo, Retention, Start, _info, _limits, _start, _unsigned
from .keys import Values, _AsyncKeys, _BaseKeys, _batch, _Keys
from .producer import _MAX_IN_FLIGHT, AsyncProducer, Producer
from .versions import Verification

Protocol = Literal["bytes", "log", "store"]
"""The requests that a shard understands: those of a machine, a `Log` or a `Store`."""


@dataclass(frozen=True)
class ShardInfo:
    """A shard that was created by name."""

    id: int
    """The number of the shard, which no other shard of the cluster will ever have."""
    name: str
    kind: str
    parameters: bytes
    replicas: int | None
    """The replication factor, or `None` if the shard follows that of the cluster."""


class _BaseShard(_BaseKeys):
    # A handle makes its native objects for each call, so that closing the client also closes the handle.
    def __init__(self, connection: Connection, id: int, protocol: Protocol, staleness: float | None = None) -> None:
        self.id = id
        """The number of the shard, which no other shard of the cluster will ever have."""
        self._connection = connection
        self._protocol = protocol
        self._staleness = staleness

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}: {self._protocol}>"

    @property
    def _feed(self) -> _native.Feed:
        return _native.Feed(self._connection._client, self.id, self._staleness)

    @property
    def _store(self) -> _native.Store:
        if self._protocol != "store":
            raise TypeError(f"shard {self.id} is not a Store, so it has no keys")
        return _native.Store(self._connection._client, self.id, self._staleness)

    def _write(
        self,
        command: Any,
        expected: Values | None = None,
        id: str | Buffer | None = None,
        id_lifetime: float | None = None,
    ) -> _native.Call[Any]:
        if id is None and id_lifetime is not None:
            raise TypeError("id_lifetime needs an id")
        request = None if id is None else (id.encode() if isinstance(id, str) else id, id_lifetime)
        if self._protocol == "store" or expected is not None:
            store, batch = self._store, _batch(command, expected)
            return store.write(batch) if request is None else store.write_with_id(request, batch)
        client = self._connection._client
        return (client.append if self._protocol == "log" else client.write)(self.id, command, request)

    def _query(self, query: Buffer) -> _native.Call[bytes]:
        if self._protocol == "log":
            raise TypeError(f"shard {self.id} is a Log: use read_feed or follow")
        return self._connection._client.query(self.id, query, self._staleness)

    def _producer(self, max_in_flight: int | None) -> _native.Producer:
        if self._protocol == "store":
            raise TypeError(f"shard {self.id} is a Store, which has no producer: write many keys at once")
        return self._connection._client.producer(self.id, _MAX_IN_FLIGHT if max_in_flight is None else max_in_flight)


class Shard(_BaseShard, _Keys):
    """A blocking handle to one shard, from `Client.create` or `Client.shard`. Threads may share it."""

    def with_staleness(self, staleness: float | None) -> Shard:
        """Return a handle that reads and follows on any replica that is at most `staleness` seconds behind.

        `math.inf` accepts any age. With `None`, the default, a read sees every write that was acknowledged before it.
        """
        return Shard(self._connection, self.id, self._protocol, staleness)

    def write(
        self,
        command: Buffer | Values,
        *,
        expected: Values | None = None,
        id: str | Buffer | None = None,
        id_lifetime: float | None = None,
    ) -> Any:
        """Apply a command exactly once. A client's writes to one shard are applied in the order of the calls.

        A machine returns its reply as `bytes`, and a log returns the number of the record. A store applies a mapping of
        keys to values atomically if all keys in `expected` have those values, and returns whether they had.

        If any process repeats a call with the same `id`, of 1 to 255 bytes, it gets the first result. The id is
        remembered for `id_lifetime` seconds, by default a day. With another command, it raises `IdInUse`.
        """
        return self._write(command, expected, id, id_lifetime).wait()

    def read(self, query: Buffer = b"") -> Any:
        """Return a machine's answer to `query` as `bytes`. A store returns the value of this key, or `None`."""
        if self._protocol == "store":
            return next(iter(self._store.get(query).wait()), None)
        return self._query(query).wait()

    def producer(self, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> Producer:
        """Create a producer for a machine or a log. It writes exactly once and in order, and drops the replies."""
        return Producer(self._producer(max_in_flight))

    def verify(self) -> Verification:
        """Compare the whole states of the replicas. This raises `Rejected` if the machine gives no digest."""
        return Verification(self.id, *self._connection._client.verify(self.id).wait())

    def follow(self, start: Start = "first") -> Events:
        """Return an iterator over the events from `start` on, including future ones, without a gap or a duplicate.

        It raises `Gone` if events were dropped before it could read them, and `RolledBack` if events before a
        `FeedPosition` were undone.
        """
        return Events(self._feed.follow(_start(start)).wait(), self._connection)

    def read_feed(self, start: Start = "first") -> list[Event]:
        """Return about 1 MiB of events from `start` on, without waiting. The list is empty only at the end."""
        events, history = self._feed.read(_start(start)).wait()
        return [Event(*event, history) for event in events]

    def feed_info(self) -> FeedInfo:
        """Return the bounds, the retention and the stored positions of the feed."""
        return _info(*self._feed.info().wait())

    def store_position(self, name: str, next: int) -> None:
        """Store the number at which a reader from `Stored(name)` starts. This does not keep events from expiring."""
        self._feed.store_position(name, _unsigned("an index", next)).wait()

    def remove_position(self, name: str) -> None:
        """Remove a stored position, if it exists."""
        self._feed.remove_position(name).wait()

    def trim(self, before: int) -> None:
        """Drop the events before the number `before`, on all replicas."""
        self._feed.trim(_unsigned("an index", before)).wait()

    def set_retention(self, retention: Retention | None) -> None:
        """Give the shard a retention of its own. With `None`, it returns to that of its kind."""
        self._feed.set_retention(None if retention is None else _limits(retention)).wait()


class AsyncShard(_BaseShard, _AsyncKeys):
    """`Shard` for asyncio. Cancelling a write does not take it back."""

    def with_staleness(self, staleness: float | None) -> AsyncShard:
        """As `Shard.with_staleness`."""
        return AsyncShard(self._connection, self.id, self._protocol, staleness)

    async def write(
        self,
        command: Buffer | Values,
        *,
        expected: Values | None = None,
        id: str | Buffer | None = None,
        id_lifetime: float | None = None,
    ) -> Any:
        """As `Shard.write`."""
        return await result(self._write(command, expected, id, id_lifetime))

    async def read(self, query: Buffer = b"") -> Any:
        """As `Shard.read`."""
        if self._protocol == "store":
            return next(iter(await result(self._store.get(query))), None)
        return await result(self._query(query))

    def producer(self, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> AsyncProducer:
        """As `Shard.producer`."""
        return AsyncProducer(self._producer(max_in_flight))

    async def verify(self) -> Verification:
        """As `Shard.verify`."""
        return Verification(self.id, *await result(self._connection._client.verify(self.id)))

    async def follow(self, start: Start = "first") -> AsyncEvents:
        """As `Shard.follow`."""
        return AsyncEvents(await result(self._feed.follow(_start(start))), self._connection)

    async def read_feed(self, start: Start = "first") -> list[Event]:
        """As `Shard.read_feed`."""
        events, history = await result(self._feed.read(_start(start)))
        return [Event(*event, history) for event in events]

    async def feed_info(self) -> FeedInfo:
        """As `Shard.feed_info`."""
        return _info(*await result(self._feed.info()))

    async def store_position(self, name: str, next: int) -> None:
        """As `Shard.store_position`."""
        await result(self._feed.store_position(name, _unsigned("an index", next)))

    async def remove_position(self, name: str) -> None:
        """As `Shard.remove_position`."""
        await result(self._feed.remove_position(name))

    async def trim(self, before: int) -> None:
        """As `Shard.trim`."""
        await result(self._feed.trim(_unsigned("an index", before)))

    async def set_retention(self, retention: Retention | None) -> None:
        """As `Shard.set_retention`."""
        await result(self._feed.set_retention(None if retention is None else _limits(retention)))
