"""Descriptions of the members of a cluster and the replicas of a shard."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Member:
    """A current or removed member of the cluster, as one node sees it."""

    id: int
    client_address: str | None
    """`None` for a member of the form `ID=HOST:PORT`."""
    peer_address: str
    up: bool
    """Whether the member is connected to that node. A node always sees itself as up."""
    removed: bool


@dataclass(frozen=True)
class Replicas:
    """The ids of the nodes that store a shard."""

    voters: list[int]
    learners: list[int]
    """Nodes that receive the log but do not vote."""
