"""Clients that write, read and manage the logs of shards."""

from __future__ import annotations

from typing import Generic, TypeVar

from . import _native
from ._asyncio import result
from ._buffer import Buffer
from .client import AsyncClient, Client
from .follower import AsyncFollower, Follower
from .log_types import LogEntries, LogInfo, Retention, Start, _info, _limits, _start, _unsigned

_C = TypeVar("_C", Client, AsyncClient)

_READ_BYTES = 1 << 20


class _BaseLogClient(Generic[_C]):
    def __init__(self, client: _C, staleness: float | None) -> None:
        self._client: _C = client
        self.__staleness = staleness

    @property
    def _log(self) -> _native.Log:
        # Made for each call, so that closing the client also closes this one.
        return _native.Log(self._client._client, self.__staleness)


class LogClient(_BaseLogClient[Client]):
    """A blocking client of a `Log`. Its calls raise `NoLog` if the shard keeps no log."""

    def __init__(self, client: Client, *, staleness: float | None = None) -> None:
        """Wrap a connected client. `staleness` applies to all reads, as in `Client.query`."""
        super().__init__(client, staleness)

    def append(self, shard: int, payload: Buffer) -> int:
        """Append a payload exactly once, and return its index. A `Producer` is faster, but returns no index."""
        return self._log.append(shard, payload).wait()

    def read(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> LogEntries:
        """Return the entries from `start` on, without waiting for new ones. Raise `Gone` if some were dropped.

        The result is empty only at the end of the log. It exceeds `max_bytes`, or 4 MiB, only if it has one entry.
        """
        return LogEntries(*self._log.read(shard, _start(start), _unsigned("max_bytes", max_bytes)).wait())

    def follow(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> Follower:
        """Return an iterator over the entries from `start` on, including future ones.

        It reads `max_bytes` at a time, and raises `Gone` if entries were dropped before it could read them.
        """
        call = self._log.follow(shard, _start(start), _unsigned("max_bytes", max_bytes))
        return Follower(call.wait(), self._client)

    def info(self, shard: int) -> LogInfo:
        """Return the bounds, the retention and the stored positions of a shard's log."""
        return _info(*self._log.info(shard).wait())

    def trim(self, shard: int, before: int) -> None:
        """Drop the entries before the index `before`, on all replicas."""
        self._log.trim(shard, _unsigned("an index", before)).wait()

    def set_retention(self, shard: int, retention: Retention | None) -> None:
        """Give a shard a retention of its own. With `None`, it returns to that of the nodes."""
        self._log.set_retention(shard, None if retention is None else _limits(retention)).wait()

    def store_position(self, shard: int, name: str, next_index: int) -> None:
        """Store the index at which a reader from `Stored(name)` starts. This does not keep entries from expiring."""
        self._log.store_position(shard, name, _unsigned("an index", next_index)).wait()

    def remove_position(self, shard: int, name: str) -> None:
        """Remove a stored position, if it exists."""
        self._log.remove_position(shard, name).wait()


class AsyncLogClient(_BaseLogClient[AsyncClient]):
    """`LogClient` for asyncio. Cancelling a write does not take it back."""

    def __init__(self, client: AsyncClient, *, staleness: float | None = None) -> None:
        """As for `LogClient`."""
        super().__init__(client, staleness)

    async def append(self, shard: int, payload: Buffer) -> int:
        """As `LogClient.append`."""
        return await result(self._log.append(shard, payload))

    async def read(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> LogEntries:
        """As `LogClient.read`."""
        return LogEntries(*await result(self._log.read(shard, _start(start), _unsigned("max_bytes", max_bytes))))

    async def follow(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> AsyncFollower:
        """As `LogClient.follow`."""
        call = self._log.follow(shard, _start(start), _unsigned("max_bytes", max_bytes))
        return AsyncFollower(await result(call), self._client)

    async def info(self, shard: int) -> LogInfo:
        """As `LogClient.info`."""
        return _info(*await result(self._log.info(shard)))

    async def trim(self, shard: int, before: int) -> None:
        """As `LogClient.trim`."""
        await result(self._log.trim(shard, _unsigned("an index", before)))

    async def set_retention(self, shard: int, retention: Retention | None) -> None:
        """As `LogClient.set_retention`."""
        await result(self._log.set_retention(shard, None if retention is None else _limits(retention)))

    async def store_position(self, shard: int, name: str, next_index: int) -> None:
        """As `LogClient.store_position`."""
        await result(self._log.store_position(shard, name, _unsigned("an index", next_index)))

    async def remove_position(self, shard: int, name: str) -> None:
        """As `LogClient.remove_position`."""
        await result(self._log.remove_position(shard, name))
