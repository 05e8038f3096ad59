"""The calls that a `Shard` of a store and a `StoreClient` have in common."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from . import _native
from ._asyncio import result
from ._buffer import Buffer
from ._connection import Connection
from .feed import Retention, _AsyncFollower, _Follower, _limits, _unsigned

Values = Mapping[bytes, "Buffer | None"]
"""Keys of a store, each with its value or with `None` for an absent key."""


class Item(NamedTuple):
    """A value with its revision and its deadline."""

    value: bytes
    revision: int
    """The revision of the key's last write. Each later write to the same shard has a higher one."""
    expires_at: float | None
    """The Unix time after which the key is removed."""


class Change(NamedTuple):
    """A change of a key, from a `Watch`."""

    key: bytes
    value: bytes | None
    """The new value, or `None` if the key was removed."""
    revision: int
    is_expired: bool


class Scan(_Follower[tuple[bytes, bytes]]):
    """Iterates over keys with their values. After `Unavailable`, iterate again to continue."""

    _item = staticmethod(lambda key, value: (key, value))


class AsyncScan(_AsyncFollower[tuple[bytes, bytes]]):
    """`Scan` for asyncio."""

    _item = staticmethod(lambda key, value: (key, value))


class Watch(_Follower[Change]):
    """Iterates over changes, and waits for new ones. It has each change once, and those of one shard in order.

    It raises `Gone` instead of skipping any. After `Unavailable`, iterate again to continue. A `with` block closes it.
    """

    _item = Change
    _follower: _native.Items

    @property
    def position(self) -> bytes:
        """The position after the changes that were returned, for `resume_watch`."""
        return self._follower.position()


class AsyncWatch(_AsyncFollower[Change]):
    """`Watch` for asyncio. Cancelling a wait loses no change."""

    _item = Change
    _follower: _native.Items

    @property
    def position(self) -> bytes:
        """As `Watch.position`."""
        return self._follower.position()


def _batch(
    writes: Values,
    expected: Values | None = None,
    revisions: Mapping[bytes, int] | None = None,
    ttl: float | None = None,
) -> _native._Batch:
    if not hasattr(writes, "items"):
        raise TypeError(f"a Store takes a mapping of keys to values, not {type(writes).__name__}")
    numbers = [(key, _unsigned("a revision", revision)) for key, revision in (revisions or {}).items()]
    return list(writes.items()), list((expected or {}).items()), numbers, ttl


def _watched(key: bytes | None, prefix: bytes | None) -> _native._Bounds:
    if key is not None and prefix is None:
        return b"", key, bytes(memoryview(key)) + b"\0"
    if key is None and prefix is not None:
        return prefix, b"", None
    raise TypeError("watch takes either a key or a prefix")


def _deleted(start: bytes | None, end: bytes | None, prefix: bytes | None) -> _native._Bounds:
    if start is None and end is None and prefix is None:
        raise TypeError('delete_range needs a start, an end or a prefix; prefix=b"" deletes all keys')
    return b"" if prefix is None else prefix, b"" if start is None else start, end


class _BaseKeys:
    _connection: Connection

    @property
    def _store(self) -> _native.Store:
        raise NotImplementedError


class _Keys(_BaseKeys):
    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key of a store."""
        return next(iter(self._store.get(key).wait()), None)

    def get_item(self, key: bytes) -> Item | None:
        """Return the value of a key with its revision and its deadline."""
        item = Item(*self._store.get_item(key).wait())
        return item if item.revision else None

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """Return the values of `keys`, in the same order."""
        return self._store.get_many(list(keys)).wait()

    def put(self, key: bytes, value: Buffer, *, ttl: float | None = None) -> None:
        """Set a key of a store. With a `ttl`, it is removed after that many seconds unless it is written again."""
        self._store.write(_batch({key: memoryview(value)}, ttl=ttl)).wait()

    def delete(self, key: bytes) -> None:
        """Remove a key of a store, if it exists."""
        self._store.write(_batch({key: None})).wait()

    def delete_range(self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None) -> int:
        """Remove the keys that `range` would return, and return their number. A large range is removed in steps."""
        return self._store.delete_range(_deleted(start, end, prefix)).wait()

    def compare_and_set(self, key: bytes, expected: Buffer | None, new: Buffer | None) -> bool:
        """Set `key` to `new` if its value is `expected`, and return whether it was. `None` stands for an absent key."""
        return self._store.write(_batch({key: new}, {key: expected})).wait()

    def commit(
        self,
        writes: Values,
        *,
        expected: Values | None = None,
        revisions: Mapping[bytes, int] | None = None,
        ttl: float | None = None,
    ) -> int | None:
        """Write atomically if keys have the `expected` values and `revisions`. Return the new revision, or `None`.

        An absent key has revision 0. With a `ttl`, the keys that are set expire after that many seconds.
        """
        return self._store.commit(_batch(writes, expected, revisions, ttl)).wait() or None

    def range(
        self, start: bytes = b"", end: bytes | None = None, *, prefix: bytes = b"", reverse: bool = False
    ) -> Scan:
        """Iterate over the pairs with `prefix`, from `start` up to, but not including, `end`. This is not atomic."""
        return Scan(self._store.range((prefix, start, end), reverse), self._connection)

    def scan(
        self, start: bytes = b"", end: bytes | None = None, *, prefix: bytes = b"", reverse: bool = False, limit: int
    ) -> list[tuple[bytes, bytes]]:
        """Return the first `limit` pairs of `range`."""
        return self._store.scan((prefix, start, end), reverse, _unsigned("limit", limit)).wait()

    def watch(self, key: bytes | None = None, *, prefix: bytes | None = None) -> Watch:
        """Watch a key or a prefix from now on. The store records these changes until `stop_watches`."""
        return Watch(self._store.watch(_watched(key, prefix)).wait(), self._connection)

    def resume_watch(self, position: bytes) -> Watch:
        """Continue a watch from its `position`, in any process."""
        return Watch(self._store.resume_watch(position).wait(), self._connection)

    def keep_changes(self, retention: Retention | None) -> None:
        """Set how many changes each shard keeps for watches. `None` restores the retention of its kind."""
        self._store.keep_changes(None if retention is None else _limits(retention)).wait()

    def stop_watches(self) -> None:
        """Stop recording changes. The watches of all clients end with `Gone`."""
        self._store.stop_watches().wait()


class _AsyncKeys(_BaseKeys):
    async def get(self, key: bytes) -> bytes | None:
        """As `Shard.get`."""
        return next(iter(await result(self._store.get(key))), None)

    async def get_item(self, key: bytes) -> Item | None:
        """As `Shard.get_item`."""
        item = Item(*await result(self._store.get_item(key)))
        return item if item.revision else None

    async def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """As `Shard.get_many`."""
        return await result(self._store.get_many(list(keys)))

    async def put(self, key: bytes, value: Buffer, *, ttl: float | None = None) -> None:
        """As `Shard.put`."""
        await result(self._store.write(_batch({key: memoryview(value)}, ttl=ttl)))

    async def delete(self, key: bytes) -> None:
        """As `Shard.delete`."""
        await result(self._store.write(_batch({key: None})))

    async def delete_range(
        self, start: bytes | None = None, end: bytes | None = None, *, prefix: bytes | None = None
    ) -> int:
        """As `Shard.delete_range`."""
        return await result(self._store.delete_range(_deleted(start, end, prefix)))

    async def compare_and_set(self, key: bytes, expected: Buffer | None, new: Buffer | None) -> bool:
        """As `Shard.compare_and_set`."""
        return await result(self._store.write(_batch({key: new}, {key: expected})))

    async def commit(
        self,
        writes: Values,
        *,
        expected: Values | None = None,
        revisions: Mapping[bytes, int] | None = None,
        ttl: float | None = None,
    ) -> int | None:
        """As `Shard.commit`."""
        return await result(self._store.commit(_batch(writes, expected, revisions, ttl))) or None

    def range(
        self, start: bytes = b"", end: bytes | None = None, *, prefix: bytes = b"", reverse: bool = False
    ) -> AsyncScan:
        """As `Shard.range`."""
        return AsyncScan(self._store.range((prefix, start, end), reverse), self._connection)

    async def scan(
        self, start: bytes = b"", end: bytes | None = None, *, prefix: bytes = b"", reverse: bool = False, limit: int
    ) -> list[tuple[bytes, bytes]]:
        """As `Shard.scan`."""
        return await result(self._store.scan((prefix, start, end), reverse, _unsigned("limit", limit)))

    async def watch(self, key: bytes | None = None, *, prefix: bytes | None = None) -> AsyncWatch:
        """As `Shard.watch`."""
        return AsyncWatch(await result(self._store.watch(_watched(key, prefix))), self._connection)

    async def resume_watch(self, position: bytes) -> AsyncWatch:
        """As `Shard.resume_watch`."""
        return AsyncWatch(await result(self._store.resume_watch(position)), self._connection)

    async def keep_changes(self, retention: Retention | None) -> None:
        """As `Shard.keep_changes`."""
        await result(self._store.keep_changes(None if retention is None else _limits(retention)))

    async def stop_watches(self) -> None:
        """As `Shard.stop_watches`."""
        await result(self._store.stop_watches())
