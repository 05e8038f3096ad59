"""The clients that spread keys over the fixed shards."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from . import _native
from ._asyncio import result
from ._connection import Connection
from .keys import Values, _AsyncKeys, _BaseKeys, _batch, _Keys

if TYPE_CHECKING:
    from typing_extensions import Self


class _FixedStores(_BaseKeys):
    def __init__(self, client: Connection, *, staleness: float | None = None) -> None:
        self._connection = client
        self.__staleness = staleness
        self.__opened: _native.Store | None = None

    def _using(self, opened: _native.Store) -> Self:
        self.__opened = opened
        self._connection._followers.add(self)
        return self

    def _end(self) -> None:
        self.__opened = None

    @property
    def _store(self) -> _native.Store:
        # This raises if the client is closed, or belongs to the parent process.
        opened, client = self.__opened, self._connection._client
        return opened or _native.Store(client, None, self.__staleness)


class StoreClient(_FixedStores, _Keys):
    """Spreads keys over the fixed shards, which must all be stores. The constructor places keys by their hash.

    All keys of a write must be in one shard, as hashed keys with the same `{tag}` are.
    """

    @classmethod
    def open(cls, client: Connection, *, staleness: float | None = None) -> Self:
        """Return a client that uses the store's boundaries, or hashes if it has none."""
        return cls(client)._using(_native.Store.open(client._client, None, staleness).wait())

    @classmethod
    def create_ranged(cls, client: Connection, boundaries: Iterable[bytes]) -> Self:
        """Make an empty store place its keys by range, permanently. It is safe to repeat with the same boundaries.

        Each boundary is the first key of the next shard, so there is one fewer than there are shards.
        """
        return cls(client)._using(_native.Store.open(client._client, list(boundaries), None).wait())

    def write(self, writes: Values, *, expected: Values | None = None) -> bool:
        """Write atomically if all keys in `expected` have those values, and return whether they had."""
        return self._store.write(_batch(writes, expected)).wait()


class AsyncStoreClient(_FixedStores, _AsyncKeys):
    """`StoreClient` for asyncio."""

    @classmethod
    async def open(cls, client: Connection, *, staleness: float | None = None) -> Self:
        """As `StoreClient.open`."""
        return cls(client)._using(await result(_native.Store.open(client._client, None, staleness)))

    @classmethod
    async def create_ranged(cls, client: Connection, boundaries: Iterable[bytes]) -> Self:
        """As `StoreClient.create_ranged`."""
        return cls(client)._using(await result(_native.Store.open(client._client, list(boundaries), None)))

    async def write(self, writes: Values, *, expected: Values | None = None) -> bool:
        """As `StoreClient.write`."""
        return await result(self._store.write(_batch(writes, expected)))
