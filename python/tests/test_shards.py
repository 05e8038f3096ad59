"""Shards that are created at run time, through both clients."""

import asyncio
from typing import Any

import coracle
import pytest


class Counter(coracle.StateMachine):
    def __init__(self, _shard: int, start: bytes = b"0") -> None:
        self.count = int(start)

    def apply(self, payload: bytes) -> bytes:
        self.count += int(payload)
        return self.query(b"")

    def query(self, request: bytes) -> bytes:
        return str(self.count).encode()


def start(settings: dict[str, Any]) -> coracle.Node:
    return coracle.Node(Counter, kinds={"counter": Counter, "topic": coracle.Log()}, zone="rack-1", **settings)


def test_shards_are_created_survive_a_restart_and_are_deleted(alone: dict[str, Any]) -> None:
    with start(alone) as node, node.client(timeout=120) as client:
        visits = client.create_shard("visits ü", "counter", parameters=b"40")
        orders = client.create_shard("orders", "topic", replicas=1)
        assert client.propose(visits, b"2") == b"42"
        coracle.LogClient(client).append(orders, b"paid")
        with pytest.raises(ValueError, match="counter"):
            client.create_shard("other", "queue")
        with pytest.raises(coracle.CoracleError, match="invalid literal"):
            client.create_shard("other", "counter", parameters=b"many")

    async def read_and_delete(address: str) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=120) as client:
            assert await client.create_shard("orders", "topic", replicas=1) == orders
            assert await client.find_shard("visits ü") == coracle.ShardInfo(visits, "visits ü", "counter", b"40", None)
            assert await client.query(visits, b"") == b"42"
            assert await client.delete_shard("visits ü")
            assert [shard.name for shard in await client.list_shards()] == ["orders"]

    with start(alone) as node, node.client(timeout=120) as client:
        asyncio.run(read_and_delete(node.address))
        assert [entry.payload for entry in coracle.LogClient(client).read(orders)] == [b"paid"]
        assert (client.find_shard("visits ü"), client.delete_shard("visits ü")) == (None, False)
        assert [shard.id for shard in client.list_shards()] == [orders]
        with pytest.raises(coracle.ShardDeleted):
            client.query(visits, b"")
