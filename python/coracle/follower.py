"""Followers: iterators over the log of a shard that wait for new entries."""

from __future__ import annotations

import asyncio
import threading

from . import _native
from ._asyncio import result
from .client import AsyncClient, Client
from .log_types import LogEntry


class _BaseFollower:
    def __init__(self, follower: _native.Follower, client: Client | AsyncClient) -> None:
        self._follower = follower
        self.__client = client
        client._followers.add(self)

    def _end(self) -> None:
        self._follower.close()

    def _fill(self) -> _native.Call[bool]:
        # This raises if the client is closed, or belongs to the parent process.
        _ = self.__client._client
        return self._follower.fill()


class Follower(_BaseFollower):
    """Iterates over the entries of a shard, and waits for new ones. Made by `LogClient.follow`.

    After `Unavailable` or an interrupted wait, iterate again to continue. A `with` block closes it.
    """

    def __init__(self, follower: _native.Follower, client: Client) -> None:
        super().__init__(follower, client)
        self._lock = threading.Lock()

    def __iter__(self) -> Follower:
        return self

    def __next__(self) -> LogEntry:
        with self._lock:
            while (entry := self._follower.take()) is None:
                if not self._fill().wait():
                    raise StopIteration
            return LogEntry(*entry)

    def close(self) -> None:
        """End the iteration, even if another thread is waiting for an entry. Closing it again does nothing."""
        self._follower.close()

    def __enter__(self) -> Follower:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncFollower(_BaseFollower):
    """`Follower` for asyncio. Cancelling a wait loses no entry. An `async with` block closes it."""

    def __init__(self, follower: _native.Follower, client: AsyncClient) -> None:
        super().__init__(follower, client)
        self._lock = asyncio.Lock()

    def __aiter__(self) -> AsyncFollower:
        return self

    async def __anext__(self) -> LogEntry:
        async with self._lock:
            while (entry := self._follower.take()) is None:
                if not await result(self._fill()):
                    raise StopAsyncIteration
            return LogEntry(*entry)

    async def close(self) -> None:
        """As `Follower.close`."""
        self._follower.close()

    async def __aenter__(self) -> AsyncFollower:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
