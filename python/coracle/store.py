"""The ordered key-value store on disk, and its clients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from . import _native
from ._asyncio import result
from ._buffer import Buffer
from .client import AsyncClient, Client

Values = Mapping[bytes, "Buffer | None"]


@dataclass(frozen=True)
class Store:
    """The key-value store. Pass it to `Node` in place of a function that makes state machines."""

    memory_mib: int = 128
    """The memory for the write buffers and the cache of all shards of the node."""


class _BaseStoreClient:
    def __init__(self, client: Client | AsyncClient, staleness: float | None) -> None:
        self.__client = client
        self.__staleness = staleness

    @property
    def _store(self) -> _native.Store:
        # Made for each call, so that closing the client also closes this one.
        return _native.Store(self.__client._client, self.__staleness)

    def _write(self, writes: Values, expected: Values | None) -> _native.Call[bool]:
        return self._store.write(list(writes.items()), list((expected or {}).items()))


class StoreClient(_BaseStoreClient):
    """A blocking client of a `Store`. Each write is applied exactly once."""

    def __init__(self, client: Client, *, staleness: float | None = None) -> None:
        """Wrap a connected client. `staleness` applies to all reads, as in `Client.query`."""
        super().__init__(client, staleness)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or `None` if it does not exist."""
        return next(iter(self._store.get(key).wait()), None)

    def put(self, key: bytes, value: Buffer) -> None:
        """Set a key."""
        self.write({key: memoryview(value)})

    def delete(self, key: bytes) -> None:
        """Remove a key, if it exists."""
        self.write({key: None})

    def compare_and_set(self, key: bytes, expected: Buffer | None, new: Buffer | None) -> bool:
        """Set a key to `new` if it has the `expected` value, and return whether it had. `None` means absent."""
        return self.write({key: new}, expected={key: expected})

    def write(self, writes: Values, *, expected: Values | None = None) -> bool:
        """Apply all `writes` atomically if all keys in `expected` have those values, and return whether they had.

        `None` stands for an absent key. All keys must be in one shard, as those with the same `{tag}` are.
        """
        return self._write(writes, expected).wait()

    def scan(self, start: bytes = b"", end: bytes | None = None, *, limit: int) -> list[tuple[bytes, bytes]]:
        """Return the first `limit` pairs from `start` up to, but not including, `end`. A scan is not atomic."""
        return self._store.scan(start, end, limit).wait()


class AsyncStoreClient(_BaseStoreClient):
    """`StoreClient` for asyncio."""

    def __init__(self, client: AsyncClient, *, staleness: float | None = None) -> None:
        """As for `StoreClient`."""
        super().__init__(client, staleness)

    async def get(self, key: bytes) -> bytes | None:
        """As `StoreClient.get`."""
        return next(iter(await result(self._store.get(key))), None)

    async def put(self, key: bytes, value: Buffer) -> None:
        """As `StoreClient.put`."""
        await self.write({key: memoryview(value)})

    async def delete(self, key: bytes) -> None:
        """As `StoreClient.delete`."""
        await self.write({key: None})

    async def compare_and_set(self, key: bytes, expected: Buffer | None, new: Buffer | None) -> bool:
        """As `StoreClient.compare_and_set`."""
        return await self.write({key: new}, expected={key: expected})

    async def write(self, writes: Values, *, expected: Values | None = None) -> bool:
        """As `StoreClient.write`."""
        return await result(self._write(writes, expected))

    async def scan(self, start: bytes = b"", end: bytes | None = None, *, limit: int) -> list[tuple[bytes, bytes]]:
        """As `StoreClient.scan`."""
        return await result(self._store.scan(start, end, limit))
