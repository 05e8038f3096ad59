"""Clients of a cluster, for threads and for asyncio."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

from . import _native
from ._asyncio import result
from .errors import CoracleError
from .producer import AsyncProducer, Producer

Tls = Mapping[str, "str | os.PathLike[str]"]


def _connect(peers: str | Iterable[str], timeout: float, tls: Tls | None) -> _native.Call[_native.Client]:
    if tls is not None and not {"cert", "key", "ca"} <= tls.keys():
        raise ValueError("tls needs the files cert, key and ca")
    files = [os.fspath(tls[name]) for name in ("cert", "key", "ca")] if tls else None
    return _native.Client.connect(peers.split(",") if isinstance(peers, str) else list(peers), timeout, files)


class _BaseClient:
    def __init__(self, client: _native.Client, sessions: bool) -> None:
        self.__client = client
        self.__pid = os.getpid()
        self._sessions = sessions

    @property
    def _client(self) -> _native.Client:
        # The thread of the client does not exist in a forked process, so a call would wait for ever.
        if os.getpid() != self.__pid:
            raise CoracleError("this client belongs to the parent process: connect only after forking")
        return self.__client

    @property
    def shards(self) -> int:
        """The number of shards of the cluster."""
        return self._client.shards()

    def shard_of(self, key: bytes | str) -> int:
        """The shard of a key. Keys with the same part in braces share one."""
        return self._client.shard_of(key.encode() if isinstance(key, str) else key)


class Client(_BaseClient):
    """A blocking client that finds leaders and retries. Threads may share it."""

    @classmethod
    def connect(
        cls, peers: str | Iterable[str], *, timeout: float = 10, sessions: bool = True, tls: Tls | None = None
    ) -> Client:
        """Connect through any of these peer addresses.

        `timeout` is in seconds, for this call and each request. `sessions` must be as on the nodes.
        `tls` names the PEM files `cert`, `key` and `ca`.
        """
        return cls(_connect(peers, timeout, tls).wait(), sessions)

    def propose(self, shard: int, payload: bytes) -> bytes:
        """Replicate a payload and return the reply of `apply`. With sessions it is applied exactly once."""
        return self._client.propose(shard, payload, self._sessions).wait()

    def propose_batch(self, shard: int, commands: Iterable[bytes], *, replies: bool = False) -> list[bytes]:
        """Apply commands in order, each at most once, and return their replies if `replies` is true."""
        return self._client.propose_batch(shard, _native.Commands(list(commands), self._sessions, replies)).wait()

    def producer(self, shard: int, *, max_in_flight: int = 65536) -> Producer:
        """Create a producer, whose commands are applied exactly once and in order. It needs sessions."""
        return Producer(self._client.producer(shard, max_in_flight))

    def query(self, shard: int, request: bytes, *, staleness: float | None = None) -> bytes:
        """Return the reply of `query`: linearizable, or from any replica at most `staleness` seconds old."""
        return self._client.query(shard, request, staleness).wait()


class AsyncClient(_BaseClient):
    """`Client` for asyncio. Cancelling a proposal does not take it back."""

    @classmethod
    async def connect(
        cls, peers: str | Iterable[str], *, timeout: float = 10, sessions: bool = True, tls: Tls | None = None
    ) -> AsyncClient:
        """As `Client.connect`."""
        return cls(await result(_connect(peers, timeout, tls)), sessions)

    async def propose(self, shard: int, payload: bytes) -> bytes:
        """As `Client.propose`."""
        return await result(self._client.propose(shard, payload, self._sessions))

    async def propose_batch(self, shard: int, commands: Iterable[bytes], *, replies: bool = False) -> list[bytes]:
        """As `Client.propose_batch`."""
        batch = _native.Commands(list(commands), self._sessions, replies)
        return await result(self._client.propose_batch(shard, batch))

    def producer(self, shard: int, *, max_in_flight: int = 65536) -> AsyncProducer:
        """As `Client.producer`."""
        return AsyncProducer(self._client.producer(shard, max_in_flight))

    async def query(self, shard: int, request: bytes, *, staleness: float | None = None) -> bytes:
        """As `Client.query`."""
        return await result(self._client.query(shard, request, staleness))
