"""The key-value store, through both clients."""

import asyncio
import time
from typing import Any

import coracle
import pytest

APP = coracle.App().fixed("keys", coracle.Store(memory_mib=8), 2)


def test_the_store_keeps_its_keys_across_a_restart(alone: dict[str, Any]) -> None:
    with coracle.Node(APP, **alone) as node, node.client(timeout=120) as client:
        store = coracle.StoreClient(client)
        for key in (b"a", b"b", b"c", b"d"):
            store.put(key, bytearray(key * 2))
        store.put(b"empty", b"")
        store.delete(b"c")
        assert (store.get(b"a"), store.get(b"empty"), store.get(b"c")) == (b"aa", b"", None)
        assert not store.compare_and_set(b"a", None, b"new")
        assert store.compare_and_set(b"a", b"aa", b"new")
        assert not store.write({b"{t}1": b"x", b"{t}2": b"y"}, expected={b"{t}3": b"z"})
        assert store.scan(b"b", b"empty", limit=10) == [(b"b", b"bb"), (b"d", b"dd")]
        with pytest.raises(ValueError, match="limit"):
            store.put(b"k" * 100_000, b"")
        with pytest.raises(ValueError, match="same tag"):
            store.write({bytes([key]): b"" for key in range(20)})
        with pytest.raises(TypeError):
            store.put(b"a", None)  # type: ignore[arg-type]

    async def read(address: str) -> tuple[bool, bytes | None, list[tuple[bytes, bytes]]]:
        async with await coracle.AsyncClient.connect(address, timeout=120) as client:
            store = coracle.AsyncStoreClient(client)
            await store.put(b"b", b"2")
            await store.delete(b"d")
            return await store.compare_and_set(b"d", b"dd", b""), await store.get(b"{t}1"), await store.scan(limit=9)

    with coracle.Node(coracle.App().fixed("keys", coracle.Store(), 2), **alone) as node:
        assert asyncio.run(read(node.address)) == (False, None, [(b"a", b"new"), (b"b", b"2"), (b"empty", b"")])


def test_ranges_revisions_expiry_and_watches(alone: dict[str, Any]) -> None:
    with coracle.Node(APP, **alone) as node, node.client(timeout=120) as client:
        store = coracle.StoreClient.create_ranged(client, [b"m"])
        with pytest.raises(ValueError, match="outside the range"):
            coracle.StoreClient(client).put(b"a", b"")
        with store.watch(prefix=b"a") as changes:
            revision = store.commit({b"a1": b"1", b"a2": b"2"}, revisions={b"a1": 0})
            assert next(changes) == (b"a1", b"1", revision, False)
        assert (store.get_item(b"a1"), store.get_item(b"b")) == ((b"1", revision, None), None)
        assert store.commit({b"a1": None}, revisions={b"a1": 0}) is None
        store.put(b"z", b"3", ttl=3600)
        assert (item := store.get_item(b"z")) and item.expires_at == pytest.approx(time.time() + 3600, abs=600)
        assert store.get_many([b"z", b"b", b"a1"]) == [b"3", None, b"1"]
        assert list(store.range(b"a2", reverse=True)) == [(b"z", b"3"), (b"a2", b"2")]
        assert store.scan(prefix=b"a", reverse=True, limit=1) == [(b"a2", b"2")]
        with pytest.raises(TypeError, match="needs a start"):
            store.delete_range()
        store.keep_changes(coracle.Retention(max_age=3600))
        assert client.shard(1).feed_info().retention.max_age == 3600

        async def resume() -> None:
            async with await coracle.AsyncClient.connect(node.address, timeout=120) as client:
                store, last = await coracle.AsyncStoreClient.open(client), await client.shard(1)
                resumed, single = await store.resume_watch(changes.position), await last.watch(b"z")
                assert (await anext(resumed)).key == b"a2"
                await store.put(b"z", b"", ttl=0)
                assert [(await anext(single)).is_expired for _ in range(2)] == [False, True]
                await store.keep_changes(None)
                assert (await last.feed_info()).retention.max_age is None
                await store.stop_watches()
                for watch in (resumed, single):
                    with pytest.raises(coracle.Gone):
                        await anext(watch)
                assert await store.delete_range(b"a2") == 1
                assert [pair async for pair in store.range()] == [(b"a1", b"1")]

        asyncio.run(resume())
    with pytest.raises(coracle.CoracleError, match="closed"):
        store.get(b"a1")
