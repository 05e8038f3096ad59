"""Shards that are created at run time, through both clients."""

import asyncio
from typing import Any

import coracle
import pytest


class Counter(coracle.BytesMachine):
    def __init__(self, start: bytes) -> None:
        self.count = int(start)

    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        self.count += int(command)
        return self.query(b"")

    def query(self, request: bytes) -> bytes:
        return str(self.count).encode()


def start(settings: dict[str, Any]) -> coracle.Node:
    counter = coracle.Kind.with_parameters(lambda start: lambda _shard: Counter(start))
    app = coracle.App().kind("counter", counter).kind("topic", coracle.Log())
    return coracle.Node(app, zone="rack-1", **settings)


def test_shards_are_created_survive_a_restart_and_are_deleted(alone: dict[str, Any]) -> None:
    with start(alone) as node, node.client(timeout=120) as client:
        visits = client.create("visits ü", "counter", parameters=b"40")
        orders = client.create("orders", "topic", replicas=1)
        assert visits.write(b"2") == b"42"
        orders.write(b"paid")
        with pytest.raises(ValueError, match="counter"):
            client.create("other", "queue")
        with pytest.raises(coracle.CoracleError, match="invalid literal"):
            client.create("other", "counter", parameters=b"many")

    async def read_and_delete(address: str) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=120) as client:
            assert (await client.create("orders", "topic", replicas=1)).id == orders.id
            found = await client.find_shard("visits ü")
            assert found == coracle.ShardInfo(visits.id, "visits ü", "counter", b"40", None)
            assert await (await client.shard(visits.id)).read() == b"42"
            assert await client.delete_shard("visits ü")
            assert [shard.name for shard in await client.list_shards()] == ["orders"]

    with start(alone) as node, node.client(timeout=120) as client:
        visits = client.shard("visits ü")
        asyncio.run(read_and_delete(node.address))
        assert [event.value for event in client.shard("orders").read_feed()] == [b"paid"]
        assert (client.find_shard("visits ü"), client.delete_shard("visits ü")) == (None, False)
        assert not client.delete_shard(visits.id)
        assert [shard.id for shard in client.list_shards()] == [orders.id]
        with pytest.raises(coracle.ShardDeleted):
            visits.read()


def test_a_write_with_an_id_is_applied_once(alone: dict[str, Any]) -> None:
    with start(alone) as node, node.client(timeout=120) as client, node.client(timeout=120) as other:
        visits, orders = client.create("visits", "counter", parameters=b"40"), client.create("orders", "topic")
        assert visits.write(b"2", id="ü", id_lifetime=3600) == b"42"
        assert other.shard("visits").write(b"2", id="ü".encode()) == b"42"
        assert orders.write(b"paid", id="1") == orders.write(b"paid", id="1")
        with pytest.raises(coracle.IdInUse):
            visits.write(b"3", id="ü")
        with pytest.raises(ValueError, match="1 to 255 bytes"):
            visits.write(b"3", id="")
        assert visits.read() == b"42"
