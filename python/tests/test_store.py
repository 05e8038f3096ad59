"""The key-value store, through both clients."""

import asyncio
from typing import Any

import coracle
import pytest


def test_the_store_keeps_its_keys_across_a_restart(alone: dict[str, Any]) -> None:
    with coracle.Node(coracle.Store(memory_mib=8), **alone) as node, node.client(timeout=120) as client:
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

    with coracle.Node(coracle.Store(), **alone) as node:
        assert asyncio.run(read(node.address)) == (False, None, [(b"a", b"new"), (b"b", b"2"), (b"empty", b"")])
