"""Clients of a cluster, for threads and for asyncio."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable, Mapping
from typing import Protocol

from . import _native
from ._asyncio import result
from ._buffer import Buffer
from .entries import Committed, CommittedBatch
from .errors import CoracleError
from .producer import AsyncProducer, Producer
from .shards import ShardInfo
from .versions import Verification

Tls = Mapping[str, "str | os.PathLike[str]"]

_MAX_IN_FLIGHT = 65536


def _connect(peers: str | Iterable[str], timeout: float | None, tls: Tls | None) -> _native.Call[_native.Client]:
    if tls is not None and not {"cert", "key", "ca"} <= tls.keys():
        raise ValueError("tls needs the files cert, key and ca")
    files = [os.fspath(tls[name]) for name in ("cert", "key", "ca")] if tls else None
    return _native.Client.connect(peers.split(",") if isinstance(peers, str) else list(peers), timeout, files)


class _Reader(Protocol):
    def _end(self) -> None: ...


class _BaseClient:
    def __init__(self, client: _native.Client, sessions: bool | None) -> None:
        self.__client: _native.Client | None = client
        self.__pid = os.getpid()
        self._followers: weakref.WeakSet[_Reader] = weakref.WeakSet()
        self._sessions = True if sessions is None else sessions

    @property
    def _client(self) -> _native.Client:
        # The thread of the client does not exist in a forked process, so a call would wait for ever.
        if os.getpid() != self.__pid:
            raise CoracleError("this client belongs to the parent process: connect only after forking")
        if (client := self.__client) is None:
            raise CoracleError("this client is closed")
        return client

    def _close(self) -> None:
        # The client's thread exits when the last reference is gone and all requests have finished.
        self.__client = None
        for follower in list(self._followers):
            follower._end()

    def _producer(self, shard: int, max_in_flight: int | None) -> _native.Producer:
        return self._client.producer(shard, _MAX_IN_FLIGHT if max_in_flight is None else max_in_flight)

    @property
    def shards(self) -> int:
        """The number of fixed shards of the cluster."""
        return self._client.shards()

    def shard_of(self, key: Buffer | str) -> int:
        """The shard of a key. Keys with the same part in braces share one."""
        return self._client.shard_of(key.encode() if isinstance(key, str) else key)


class Client(_BaseClient):
    """A blocking client that finds leaders and retries. Threads may share it. A `with` block closes it."""

    @classmethod
    def connect(
        cls,
        peers: str | Iterable[str],
        *,
        timeout: float | None = 10,
        sessions: bool | None = True,
        tls: Tls | None = None,
    ) -> Client:
        """Connect through any of these peer addresses.

        `timeout` is in seconds, for this call and each request; `None` selects the default.
        `sessions` must be as on the nodes. `tls` names the PEM files `cert`, `key` and `ca`.
        """
        return cls(_connect(peers, timeout, tls).wait(), sessions)

    def propose(self, shard: int, payload: Buffer) -> bytes:
        """Replicate a payload and return the reply of `apply`. With sessions it is applied exactly once."""
        return self._client.propose(shard, payload, self._sessions).wait()

    def commit(self, shard: int, payload: Buffer) -> Committed:
        """Replicate a payload and return its log index with the reply. It is applied at most once."""
        return self.propose_batch(shard, [payload], replies=True)._single()

    def propose_batch(self, shard: int, commands: Iterable[Buffer], *, replies: bool = False) -> CommittedBatch:
        """Apply commands in order, each at most once, and return their replies if `replies` is true."""
        batch = _native.Commands(commands, self._sessions, replies)
        return CommittedBatch(*self._client.propose_batch(shard, batch).wait())

    def producer(self, shard: int, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> Producer:
        """Create a producer, whose commands are applied exactly once and in order. It needs sessions."""
        return Producer(self._producer(shard, max_in_flight))

    def query(self, shard: int, request: Buffer, *, staleness: float | None = None) -> bytes:
        """Return the reply of `query`: linearizable, or from any replica at most `staleness` seconds old."""
        return self._client.query(shard, request, staleness).wait()

    def verify(self, shard: int) -> Verification:
        """Compare the whole states of a shard's replicas. This raises `Rejected` if the machine gives no digest."""
        return Verification(shard, *self._client.verify(shard).wait())

    def create_shard(self, name: str, kind: str, *, parameters: Buffer = b"", replicas: int | None = None) -> int:
        """Create a shard of one of the `kinds` of the nodes, and return its number once it accepts writes.

        If it exists with the same settings, return its number. The call is safe to repeat after any error.
        """
        return self._client.catalog().create(name, kind, parameters, replicas).wait()

    def find_shard(self, name: str) -> ShardInfo | None:
        """Return the created shard of this name, if there is one."""
        return next((ShardInfo(*shard) for shard in self._client.catalog().find(name).wait()), None)

    def list_shards(self) -> list[ShardInfo]:
        """Return all created shards, ordered by name."""
        return [ShardInfo(*shard) for shard in self._client.catalog().all().wait()]

    def delete_shard(self, name: str) -> bool:
        """Delete a created shard and all its data, and return whether it existed.

        Calling again after an error deletes the shard that has the name by then, which may be a new one.
        """
        return self._client.catalog().delete(name).wait()

    def close(self) -> None:
        """Refuse new requests, and disconnect once the requests in flight and the open producers have finished.

        This does not wait for them. Closing the client again does nothing.
        """
        self._close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncClient(_BaseClient):
    """`Client` for asyncio. Cancelling a proposal does not take it back. An `async with` block closes it."""

    @classmethod
    async def connect(
        cls,
        peers: str | Iterable[str],
        *,
        timeout: float | None = 10,
        sessions: bool | None = True,
        tls: Tls | None = None,
    ) -> AsyncClient:
        """As `Client.connect`."""
        return cls(await result(_connect(peers, timeout, tls)), sessions)

    async def propose(self, shard: int, payload: Buffer) -> bytes:
        """As `Client.propose`."""
        return await result(self._client.propose(shard, payload, self._sessions))

    async def commit(self, shard: int, payload: Buffer) -> Committed:
        """As `Client.commit`."""
        return (await self.propose_batch(shard, [payload], replies=True))._single()

    async def propose_batch(self, shard: int, commands: Iterable[Buffer], *, replies: bool = False) -> CommittedBatch:
        """As `Client.propose_batch`."""
        batch = _native.Commands(commands, self._sessions, replies)
        return CommittedBatch(*await result(self._client.propose_batch(shard, batch)))

    def producer(self, shard: int, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> AsyncProducer:
        """As `Client.producer`."""
        return AsyncProducer(self._producer(shard, max_in_flight))

    async def query(self, shard: int, request: Buffer, *, staleness: float | None = None) -> bytes:
        """As `Client.query`."""
        return await result(self._client.query(shard, request, staleness))

    async def verify(self, shard: int) -> Verification:
        """As `Client.verify`."""
        return Verification(shard, *await result(self._client.verify(shard)))

    async def create_shard(self, name: str, kind: str, *, parameters: Buffer = b"", replicas: int | None = None) -> int:
        """As `Client.create_shard`."""
        return await result(self._client.catalog().create(name, kind, parameters, replicas))

    async def find_shard(self, name: str) -> ShardInfo | None:
        """As `Client.find_shard`."""
        return next((ShardInfo(*shard) for shard in await result(self._client.catalog().find(name))), None)

    async def list_shards(self) -> list[ShardInfo]:
        """As `Client.list_shards`."""
        return [ShardInfo(*shard) for shard in await result(self._client.catalog().all())]

    async def delete_shard(self, name: str) -> bool:
        """As `Client.delete_shard`."""
        return await result(self._client.catalog().delete(name))

    async def close(self) -> None:
        """As `Client.close`."""
        self._close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
