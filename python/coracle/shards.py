"""Shards that are created while the cluster runs."""

from __future__ import annotations

from dataclasses import dataclass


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
