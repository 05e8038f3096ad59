"""Machine versions, checks of commands, and the comparison of replicas."""

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import coracle
import pytest


class Euros(coracle.BytesMachine):
    def __init__(self, _shard: int) -> None:
        self.total = 0

    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        self.total += int(command)
        return self.query(b"")

    def query(self, request: bytes) -> bytes:
        return b"%d" % self.total


class Cents(Euros):
    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        factor = 100 if coracle.version_in_effect() >= 2 and not command.endswith(b"c") else 1
        return super().apply(cx, b"%d" % (int(command.removesuffix(b"c")) * factor))

    @staticmethod
    def check(command: bytes) -> int:
        int(command.removesuffix(b"c"))
        return 2 if command.endswith(b"c") else 1

    def migrate(self, cx: coracle.BytesContext, version: int) -> None:
        self.total *= 100

    def digest(self) -> bytes:
        return self.query(b"")

    schema = coracle.Schema(2, check=check, migrate=migrate, digest=digest, compare_replies=True)


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_an_upgrade_migrates_and_a_difference_is_found(
    tmp_path: Path, free_members: Callable[[int], list[str]]
) -> None:
    members = free_members(3)
    with socket.create_server(("127.0.0.1", 0)) as server:
        page = f"127.0.0.1:{server.getsockname()[1]}"

    with ExitStack() as stack:

        def start(id: int, machine: Callable[[int], Euros]) -> coracle.Node:
            app = coracle.App().fixed("account", machine, 1)
            settings: dict[str, Any] = {"segment_mib": 16, "metrics": page if id == 1 else None}
            return stack.enter_context(
                coracle.Node(app, id=id, data_dir=tmp_path / str(id), members=members, **settings)
            )

        first, _, third = start(1, Cents), start(2, Cents), start(3, Euros)
        client = stack.enter_context(first.client(timeout=60))
        account = client.shard(0)
        assert account.write(b"3") == b"3"
        third.stop()
        with pytest.raises(coracle.NeedsVersion) as refusal:
            account.write(b"5c")
        assert (refusal.value.needed, refusal.value.in_effect) == (2, 1)
        with pytest.raises(coracle.Rejected, match="invalid literal"):
            client.propose_batch(0, [b"1", b"many"])

        odd = Cents(0)
        start(3, lambda _: odd)
        until(lambda: account.read() == b"300")
        assert [account.write(b"5c"), account.write(b"1")] == [b"305", b"405"]
        until(lambda: account.verify().is_consistent)

        def is_reported() -> bool:
            client.propose_batch(0, [b"1"] * 100)
            connection = HTTPConnection(page)
            connection.request("GET", "/metrics")
            return b'coracle_diverged_index{shard="0",member="3"}' in connection.getresponse().read()

        async def verify() -> coracle.Verification:
            async with await coracle.AsyncClient.connect(first.address, timeout=60) as other:
                return await (await other.shard(0)).verify()

        odd.total += 1
        until(is_reported)
        result = asyncio.run(verify())
        assert (result.equal, result.odd, result.missing) == ([1, 2], [3], [])


def test_common_attribute_names_mean_nothing_without_a_schema(alone: dict[str, Any]) -> None:
    class Document(Euros):
        version = 7
        schema = check = migrate = digest = property(lambda _: 1 / 0)

    app = coracle.App().fixed("account", Document, 1)
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        account = client.shard(0)
        assert account.write(b"3") == b"3"
        with pytest.raises(coracle.Rejected, match="no digest"):
            account.verify()


@pytest.mark.parametrize("fields", [{"version": 0}, {"version": "2"}, {"check": 1}, {"digest": Cents(0).digest}])
def test_a_wrong_schema_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(fields))):
        coracle.Schema(**fields)
