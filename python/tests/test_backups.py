"""Backups and restores, through both clients."""

import asyncio
from pathlib import Path
from typing import Any

import coracle
import pytest


def test_a_backup_restores_a_shard_and_a_cluster(alone: dict[str, Any], tmp_path: Path) -> None:
    app, reports = coracle.App().kind("store", coracle.Store()), []
    backups = coracle.Backups(tmp_path / "backups", progress=lambda *numbers: reports.append(numbers))

    async def restore_and_back_up(address: str) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=120) as client:
            await client.restore_shard(backups, "shop", "copy")
            assert (await client.backup(tmp_path / "backups")).shards == 2

    with coracle.Node(app, **alone) as node, node.client(timeout=120) as client:
        client.create("shop", "store").put(b"order", b"paid")
        first = client.backup(backups)
        assert reports[-1][:2] == (1, 1)
        assert reports[-1][2] > first.bytes  # the list of shards is copied too
        with pytest.raises(coracle.NotApplied, match="exists"):
            client.restore_shard(backups, "shop")
        asyncio.run(restore_and_back_up(node.address))

    assert backups.verify(number=1) == first
    assert (backups.prune(1), [backup.number for backup in backups.list()]) == (1, [2])
    backups.restore(tmp_path / "new", nodes=1)
    alone["data_dir"] = tmp_path / "new/node-1"
    with coracle.Node(app, **alone) as node, node.client(timeout=120) as client:
        assert client.shard("copy").get(b"order") == b"paid"

    (pack := next(tmp_path.glob("backups/packs/*"))).unlink()
    with pytest.raises(coracle.BackupDamaged, match=pack.name):
        backups.verify()
