"""A directory of backups. `Client.backup` adds to it."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from . import _native


class BackupInfo(NamedTuple):
    """A finished backup. `began` is a Unix time, and `added_bytes` the size of the files that no earlier one has."""

    number: int
    cluster: str
    cluster_uuid: str
    began: float
    shards: int
    bytes: int
    added_bytes: int


class MissingShard(NamedTuple):
    """A shard that a backup could not copy. `copied` is the Unix time of the older copy that it has instead."""

    id: int
    name: str | None
    reason: str
    copied: float | None


class Backups:
    """The backups of one cluster. The methods need no cluster, and block. `number` defaults to the newest backup."""

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        rate_limit: int | None = None,
        token: str | None = None,
        progress: Callable[[int, int, int], object] | None = None,
        allow_incomplete: bool = False,
    ) -> None:
        """`rate_limit` is in bytes per second, and `token` is the admin token of the nodes.

        `progress` is called on any thread with the shards that are done, all shards, and the bytes copied.
        `allow_incomplete` lets a restore accept a backup with `missing` shards.
        """
        self._native = _native.Backups(os.fspath(path), rate_limit or 0, token, progress, allow_incomplete)

    def list(self) -> list[BackupInfo]:
        """Return the finished backups, oldest first."""
        return [BackupInfo(*fields) for fields in self._native.all()]

    def verify(self, *, number: int | None = None) -> BackupInfo:
        """Read a whole backup, and raise `BackupDamaged` if a file is damaged or missing."""
        return BackupInfo(*self._native.verify(number))

    def missing(self, *, number: int | None = None) -> tuple[MissingShard, ...]:
        """Return the shards that a backup could not copy."""
        return tuple(MissingShard(*fields) for fields in self._native.missing(number))

    def prune(self, keep: int) -> int:
        """Verify the newest backup, remove all but the newest `keep`, and return how many were removed."""
        return self._native.prune(keep)

    def restore(
        self,
        into: str | os.PathLike[str],
        *,
        nodes: int,
        cores: int = 1,
        number: int | None = None,
        only: int | None = None,
        cluster_uuid: str | None = None,
    ) -> str:
        """Write the data directories `node-1`, `node-2` and so on of a new cluster, and return its UUID.

        `only` writes that of one node. Begin with node 1, and pass its result as `cluster_uuid` for the others.
        """
        if only is None and cluster_uuid is not None:
            raise ValueError("cluster_uuid needs only")
        node = None if only is None else (only, cluster_uuid)
        return self._native.restore(number, (os.fspath(into), nodes, cores), node)


BackupsOrPath: TypeAlias = "Backups | str | os.PathLike[str]"


def _open(backups: BackupsOrPath) -> _native.Backups:
    return (backups if isinstance(backups, Backups) else Backups(backups))._native
