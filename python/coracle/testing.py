"""A whole cluster in memory, for unit tests."""

from __future__ import annotations

import atexit

from . import _native
from .app import App
from .client import AsyncClient, Client


class MemoryCluster:
    """Runs the real engine without sockets. Its nodes are numbered from 1. A `with` block closes it.

    Kinds on disk get a temporary directory. A call that fails raises `CoracleError`, with the reason.
    """

    def __init__(self, app: App, *, nodes: int = 3) -> None:
        self._cluster = _native.Cluster(app._describe(needs_size=False), nodes)
        self.nodes = list(range(1, nodes + 1))
        """The ids of all nodes, including stopped ones."""
        atexit.register(self.close)

    def client(self, *, timeout: float = 10) -> Client:
        """Return a client that reaches every running node."""
        return Client(self._cluster.client(timeout), None)

    def async_client(self, *, timeout: float = 10) -> AsyncClient:
        """Like `client`, for asyncio."""
        return AsyncClient(self._cluster.client(timeout), None)

    def leader(self, shard: int) -> int:
        """Wait until the shard with this number has a leader, and return that node."""
        return self._cluster.leader(shard)

    def stop(self, node: int) -> None:
        """Crash a node, as in a power failure."""
        self._cluster.stop(node)

    def restart(self, node: int) -> None:
        """Start a node from what its disk has. If it is running, crash it first."""
        self._cluster.restart(node)

    def upgrade(self, node: int, app: App) -> None:
        """Restart a node with another program, which it keeps at later restarts."""
        self._cluster.upgrade(node, app._describe(needs_size=False))

    def partition(self, *nodes: int) -> None:
        """Disconnect these nodes from all others, until `heal`. Clients still reach them."""
        self._cluster.partition(list(nodes))

    def heal(self) -> None:
        """Remove all partitions."""
        self._cluster.heal()

    def snapshot(self, shard: int) -> None:
        """Take a snapshot of the shard with this number on every running node."""
        self._cluster.snapshot(shard)

    def pause_time(self) -> None:
        """Stop `cx.now` and the timers, so that only `advance` moves them."""
        self._cluster.pause_time()

    def advance(self, seconds: float) -> None:
        """Move the time forward without waiting, and fire the timers that are then due."""
        self._cluster.advance(seconds)

    def deliver(self) -> None:
        """Wait until all messages between shards have been applied or have returned."""
        self._cluster.deliver()

    def close(self) -> None:
        """Stop all nodes. Closing it again does nothing."""
        self._cluster.close()
        atexit.unregister(self.close)

    def __enter__(self) -> MemoryCluster:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
