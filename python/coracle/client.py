"""Clients of a cluster, for threads and for asyncio."""

from __future__ import annotations

import operator
import os
from collections.abc import Iterable, Mapping

from . import _native
from ._asyncio import result
from ._buffer import Buffer
from ._connection import Connection
from .backups import BackupInfo, BackupsOrPath, _open
from .entries import Committed, CommittedBatch
from .errors import NotApplied
from .shards import AsyncShard, Protocol, Shard, ShardGroup, ShardInfo

Tls = Mapping[str, "str | os.PathLike[str]"]


def _connect(peers: str | Iterable[str], timeout: float | None, tls: Tls | None) -> _native.Call[_native.Client]:
    if tls is not None and not {"cert", "key", "ca"} <= tls.keys():
        raise ValueError("tls needs the files cert, key and ca")
    files = [os.fspath(tls[name]) for name in ("cert", "key", "ca")] if tls else None
    return _native.Client.connect(peers.split(",") if isinstance(peers, str) else list(peers), timeout, files)


def _number(shard: str | int, found: ShardInfo | None) -> int:
    if found:
        return found.id
    if isinstance(shard, str):
        raise NotApplied(f"there is no shard named {shard!r}: create it first")
    if not 0 <= operator.index(shard) < 1 << 32:
        raise ValueError(f"there is no shard {shard}")
    return shard


class Client(Connection):
    """A blocking client that finds leaders and retries. Threads may share it. A `with` block closes it."""

    @classmethod
    def connect(
        cls,
        peers: str | Iterable[str],
        *,
        timeout: float | None = 10,
        sessions: bool | None = None,
        tls: Tls | None = None,
    ) -> Client:
        """Connect through any of these peer addresses.

        `timeout` is in seconds, for this call and each request; `None` selects the default.
        `tls` names the PEM files `cert`, `key` and `ca`. `sessions=False` sends batches as they are, without first
        asking whether the shard has sessions.
        """
        return cls(_connect(peers, timeout, tls).wait(), sessions)

    def create(
        self,
        name: str,
        kind: str,
        *,
        parameters: Buffer = b"",
        replicas: int | None = None,
        protocol: Protocol | None = None,
    ) -> Shard:
        """Create a shard of an `App.kind` unless it exists, and return a handle once the shard accepts writes.

        This raises `NotApplied` if the shard exists with other settings. It is safe to repeat after any error.
        """
        number = self._client.catalog().create(name, kind, parameters, replicas).wait()
        return self.shard(number, protocol=protocol)

    def shard(self, shard: str | int, *, protocol: Protocol | None = None) -> Shard:
        """Return a handle to the shard with this name or number. This asks the cluster, so keep the handle.

        An unknown name raises `NotApplied`. The `protocol` is detected. Set it only if Rust code wraps the machine or
        the store, or for a machine with its own files that has gained its sessions later.
        """
        number = _number(shard, self.find_shard(shard) if isinstance(shard, str) else None)
        return Shard(self, number, self._client.protocol(number, protocol).wait())

    def group(self, name: str) -> ShardGroup[Shard]:
        """Return handles to all shards of an `App.fixed` or an `App.group`. This asks the cluster, so keep them."""
        return self._group(name, creates=False)

    def create_group(self, name: str) -> ShardGroup[Shard]:
        """Like `group`, but first create the shards that do not exist. It is safe to repeat after any error."""
        return self._group(name, creates=True)

    def _group(self, name: str, creates: bool) -> ShardGroup[Shard]:
        numbers = self._client.group(name, creates).wait()
        protocol = self._client.protocol(numbers[0], None).wait()
        return ShardGroup([Shard(self, number, protocol) for number in numbers])

    def commit(self, shard: int, payload: Buffer) -> Committed:
        """Replicate a payload for a machine on bytes, at most once, and return its log index with the reply."""
        return self.propose_batch(shard, [payload], replies=True)._single()

    def propose_batch(self, shard: int, commands: Iterable[Buffer], *, replies: bool = False) -> CommittedBatch:
        """Apply commands in order, each at most once, and return their replies if `replies` is true."""
        batch = _native.Commands(commands, replies)
        return CommittedBatch(*self._client.propose_batch(shard, batch, self._sessions).wait())

    def find_shard(self, name: str) -> ShardInfo | None:
        """Return the created shard of this name, if there is one."""
        return next((ShardInfo(*shard) for shard in self._client.catalog().find(name).wait()), None)

    def list_shards(self) -> list[ShardInfo]:
        """Return all created shards, ordered by name."""
        return [ShardInfo(*shard) for shard in self._client.catalog().all().wait()]

    def delete_shard(self, name: str | int, *, force: bool = False) -> bool:
        """Delete the created shard with this name or id, and all its data. Return whether it existed.

        After a timeout, this client can repeat the call for an hour: it fails if a new shard has taken the name.
        With an id, any process can repeat it at any time.
        Without `force`, a shard that may have undelivered messages is not deleted.
        """
        return self._client.catalog().delete(name, force).wait()

    def backup(self, backups: BackupsOrPath, *, full: bool = False) -> BackupInfo:
        """Add a backup of the cluster to a directory. Unless it is `full`, it copies only what the directory lacks.

        It has every write that was acknowledged before the call. After an error, the next call resumes it.
        """
        return BackupInfo(*_open(backups).take(self._client.catalog(), full).wait())

    def restore_shard(
        self, backups: BackupsOrPath, name: str, new_name: str | None = None, *, number: int | None = None
    ) -> int:
        """Create a shard with the state that `name` has in a backup, and return its id. The new name must be free."""
        return _open(backups).restore_shard(self._client.catalog(), number, name, new_name or name).wait()

    def close(self) -> None:
        """Refuse new requests, and disconnect once the requests in flight and the open producers have finished.

        This does not wait for them. Closing the client again does nothing.
        """
        self._close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncClient(Connection):
    """`Client` for asyncio. Cancelling a proposal does not take it back. An `async with` block closes it."""

    @classmethod
    async def connect(
        cls,
        peers: str | Iterable[str],
        *,
        timeout: float | None = 10,
        sessions: bool | None = None,
        tls: Tls | None = None,
    ) -> AsyncClient:
        """As `Client.connect`."""
        return cls(await result(_connect(peers, timeout, tls)), sessions)

    async def create(
        self,
        name: str,
        kind: str,
        *,
        parameters: Buffer = b"",
        replicas: int | None = None,
        protocol: Protocol | None = None,
    ) -> AsyncShard:
        """As `Client.create`."""
        number = await result(self._client.catalog().create(name, kind, parameters, replicas))
        return await self.shard(number, protocol=protocol)

    async def shard(self, shard: str | int, *, protocol: Protocol | None = None) -> AsyncShard:
        """As `Client.shard`."""
        number = _number(shard, await self.find_shard(shard) if isinstance(shard, str) else None)
        return AsyncShard(self, number, await result(self._client.protocol(number, protocol)))

    async def group(self, name: str) -> ShardGroup[AsyncShard]:
        """As `Client.group`."""
        return await self._group(name, creates=False)

    async def create_group(self, name: str) -> ShardGroup[AsyncShard]:
        """As `Client.create_group`."""
        return await self._group(name, creates=True)

    async def _group(self, name: str, creates: bool) -> ShardGroup[AsyncShard]:
        numbers = await result(self._client.group(name, creates))
        protocol = await result(self._client.protocol(numbers[0], None))
        return ShardGroup([AsyncShard(self, number, protocol) for number in numbers])

    async def commit(self, shard: int, payload: Buffer) -> Committed:
        """As `Client.commit`."""
        return (await self.propose_batch(shard, [payload], replies=True))._single()

    async def propose_batch(self, shard: int, commands: Iterable[Buffer], *, replies: bool = False) -> CommittedBatch:
        """As `Client.propose_batch`."""
        batch = _native.Commands(commands, replies)
        return CommittedBatch(*await result(self._client.propose_batch(shard, batch, self._sessions)))

    async def find_shard(self, name: str) -> ShardInfo | None:
        """As `Client.find_shard`."""
        return next((ShardInfo(*shard) for shard in await result(self._client.catalog().find(name))), None)

    async def list_shards(self) -> list[ShardInfo]:
        """As `Client.list_shards`."""
        return [ShardInfo(*shard) for shard in await result(self._client.catalog().all())]

    async def delete_shard(self, name: str | int, *, force: bool = False) -> bool:
        """As `Client.delete_shard`."""
        return await result(self._client.catalog().delete(name, force))

    async def backup(self, backups: BackupsOrPath, *, full: bool = False) -> BackupInfo:
        """As `Client.backup`."""
        return BackupInfo(*await result(_open(backups).take(self._client.catalog(), full)))

    async def restore_shard(
        self, backups: BackupsOrPath, name: str, new_name: str | None = None, *, number: int | None = None
    ) -> int:
        """As `Client.restore_shard`."""
        return await result(_open(backups).restore_shard(self._client.catalog(), number, name, new_name or name))

    async def close(self) -> None:
        """As `Client.close`."""
        self._close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
