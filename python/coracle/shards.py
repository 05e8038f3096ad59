"""The handle through which a client writes, reads and follows a shard of any kind."""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar

from . import _native
from ._asyncio import later, result, started
from ._buffer import Buffer
from ._connection import Connection
from .feed import AsyncEvents, Event, Events, FeedInfo, Retention, Start, _info, _limits, _start, _unsigned
from .keys import Values, _AsyncKeys, _BaseKeys, _batch, _Keys
from .producer import _MAX_IN_FLIGHT, AsyncProducer, Producer
from .versions import Verification

Protocol = Literal["typed", "bytes", "log", "store"]
"""The requests that a shard understands: those of a `Machine`, a `BytesMachine`, a `Log` or a `Store`."""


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
    def __init__(
        self, connection: Connection, id: int, protocol: Protocol | _native.Typed, staleness: float | None = None
    ) -> None:
        self.id = id
        """The number of the shard, which no other shard of the cluster will ever have."""
        self._connection = connection
        self._protocol = protocol
        self._typed = protocol if isinstance(protocol, _native.Typed) else None
        self._staleness = staleness

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}: {'typed' if self._typed else self._protocol}>"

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
        if self._typed and expected is None:
            return self._typed.write(self._connection._client, self.id, command, request)
        if self._protocol == "store" or expected is not None:
            store, batch = self._store, _batch(command, expected)
            return store.write(batch) if request is None else store.write_with_id(request, batch)
        client = self._connection._client
        return (client.append if self._protocol == "log" else client.write)(self.id, command, request)

    def _query(self, query: Any) -> _native.Call[Any]:
        if self._typed:
            return self._typed.read(self._connection._client, self.id, None if query is ... else query, self._staleness)
        if self._protocol == "log":
            raise TypeError(f"shard {self.id} is a Log: use read_feed or follow")
        return self._connection._client.query(self.id, b"" if query is ... else query, self._staleness)

    def _producer(self, max_in_flight: int | None) -> tuple[_native.Producer, _native.Typed | None]:
        if self._protocol == "store":
            raise TypeError(f"shard {self.id} is a Store, which has no producer: write many keys at once")
        client, limit = self._connection._client, _MAX_IN_FLIGHT if max_in_flight is None else max_in_flight
        producer = self._typed.producer(client, self.id, limit) if self._typed else client.producer(self.id, limit)
        return producer, self._typed

    def _event(self, number: int, value: bytes, history: int) -> Event:
        return Event(number, self._typed.decode_event(number, value) if self._typed else value, history)


class Shard(_BaseShard, _Keys):
    """A blocking handle to one shard, from `Client.create` or `Client.shard`. Threads may share it."""

    def with_staleness(self, staleness: float | None) -> Shard:
        """Return a handle that reads and follows on any replica that is at most `staleness` seconds behind.

        `math.inf` accepts any age. With `None`, the default, a read sees every write that was acknowledged before it.
        """
        return Shard(self._connection, self.id, self._protocol, staleness)

    def write(
        self,
        command: object,
        *,
        expected: Values | None = None,
        id: str | Buffer | None = None,
        id_lifetime: float | None = None,
    ) -> Any:
        """Apply a command exactly once. A client's writes to one shard are applied in the order of the calls.

        A typed machine takes plain values or dataclasses, and returns plain values. A machine on bytes takes and
        returns bytes, and a log returns the number of the record. A store applies a mapping of keys to values
        atomically if all keys in `expected` have those values, and returns whether they had.

        If any process repeats a call with the same `id`, of 1 to 255 bytes, it gets the first result. The id is
        remembered for `id_lifetime` seconds, by default a day. With another command, it raises `IdInUse`.
        """
        return self._write(command, expected, id, id_lifetime).wait()

    def read(self, query: Any = ...) -> Any:
        """Return a machine's answer to `query`, by default `None` or empty bytes.

        A store returns the value of this key, or `None`.
        """
        return self._read_key(query) if self._protocol == "store" else self._query(query).wait()

    def _read_key(self, key: Any) -> bytes | None:
        return next(iter(self._store.get(b"" if key is ... else key).wait()), None)

    def producer(self, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> Producer:
        """Create a producer for a machine or a log. It writes exactly once and in order, and drops the replies."""
        return Producer(*self._producer(max_in_flight))

    def verify(self) -> Verification:
        """Compare the whole states of the replicas. This raises `Rejected` if the machine gives no digest."""
        return Verification(self.id, *self._connection._client.verify(self.id).wait())

    def follow(self, start: Start = "first") -> Events:
        """Return an iterator over the events from `start` on, including future ones, without a gap or a duplicate.

        It raises `Gone` if events were dropped before it could read them, and `RolledBack` if events before a
        `FeedPosition` were undone.
        """
        return Events(self._feed.follow(_start(start)).wait(), self._connection, self._event)

    def read_feed(self, start: Start = "first") -> list[Event]:
        """Return about 1 MiB of events from `start` on, without waiting. The list is empty only at the end."""
        events, history = self._feed.read(_start(start)).wait()
        return [self._event(*event, history) for event in events]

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

    def write(
        self,
        command: object,
        *,
        expected: Values | None = None,
        id: str | Buffer | None = None,
        id_lifetime: float | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """As `Shard.write`. Within a running loop, a write to a machine or a log starts at once, awaited or not."""
        # The other calls of a store start when they are awaited, and this one must not overtake them.
        start = later if self._protocol == "store" else started
        return start(self._write, command, expected, id, id_lifetime)

    def read(self, query: Any = ...) -> Coroutine[Any, Any, Any]:
        """As `Shard.read`."""
        return self._read_key(query) if self._protocol == "store" else started(self._query, query)

    async def _read_key(self, key: Any) -> bytes | None:
        return next(iter(await result(self._store.get(b"" if key is ... else key))), None)

    def producer(self, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> AsyncProducer:
        """As `Shard.producer`."""
        return AsyncProducer(*self._producer(max_in_flight))

    async def verify(self) -> Verification:
        """As `Shard.verify`."""
        return Verification(self.id, *await result(self._connection._client.verify(self.id)))

    async def follow(self, start: Start = "first") -> AsyncEvents:
        """As `Shard.follow`."""
        return AsyncEvents(await result(self._feed.follow(_start(start))), self._connection, self._event)

    async def read_feed(self, start: Start = "first") -> list[Event]:
        """As `Shard.read_feed`."""
        events, history = await result(self._feed.read(_start(start)))
        return [self._event(*event, history) for event in events]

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


_S = TypeVar("_S", Shard, AsyncShard)


class ShardGroup(Generic[_S]):
    """The handles of the shards among which a key chooses, from `Client.group` or `Client.create_group`."""

    def __init__(self, shards: list[_S]) -> None:
        self.shards: list[_S] = shards
        """All its shards, always in the same order."""

    def by_key(self, key: str | Buffer) -> _S:
        """Return the shard that owns `key`, as in all languages. If a key has a tag in braces, only the tag counts."""
        return self.shards[_native.position_of(len(self.shards), key.encode() if isinstance(key, str) else key)]
