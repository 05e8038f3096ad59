"""The superseded names and forms, and a check that no other test or example uses them."""

import asyncio
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import coracle
import pytest
from coracle import App, Event, Kind, Log, Retention, Store
from test_app import Text, until
from test_package import Counter

# Each pattern has an example. They match text, so that they also cover the programs in strings.
SUPERSEDED = {
    r"\b(StateMachine|(Async)?(LogClient|Follower)|Log(Entry|Entries|Info)|OutcomeUnknown)\b": "coracle.LogInfo",
    r"\bcoracle\.(compat|follower|log|log_types)\b": "from coracle.log_types import Log",
    r"\.(propose|create_shard)\b": "client.propose(0, command)",
    r"client\.(query|producer|verify)\b|\.(query|producer|verify)\(\d": "other.verify(0)",
    r"\bNode\((?!\s*(app|APP|(coracle\.)?App))": "coracle.Node(Counter)",
}


@pytest.mark.parametrize(("pattern", "example"), SUPERSEDED.items())
def test_no_other_file_uses_a_superseded_name(pattern: str, example: str) -> None:
    assert re.search(pattern, example)
    root = Path(__file__).parents[1]
    for path in {*root.glob("tests/*.py"), *root.glob("examples/*.py")} - {Path(__file__)}:
        found = re.search(f".*({pattern}).*", path.read_text())
        assert not found, f"{path.name}: use `Machine`, `Shard`, and an `App` named `app`, in: {found[0].strip()}"


@pytest.fixture
def alone(alone: dict[str, Any], free_members: Callable[[int], list[str]]) -> dict[str, Any]:
    """Settings with a number of shards, and a member with two addresses."""
    client, peer = (member.split("=")[1] for member in free_members(2))
    return {**alone, "members": [f"1={client},{peer}"], "shards": 2}


class OldText(coracle.StateMachine):
    __init__, query, snapshot, restore = Text.__init__, Text.query, Text.snapshot, Text.restore

    def apply(self, payload: bytes) -> None:
        self.text += payload


class UpgradedText(Text):
    def apply(self, cx: coracle.Context, command: bytes) -> Any:
        return super().apply(cx, command) if coracle.version_in_effect() >= 2 else OldText.apply(self, command)

    def query(self, request: bytes) -> bytes:
        return b"%d" % coracle.version_in_effect()

    schema = coracle.Schema(2)


@pytest.mark.parametrize(
    ("sessions", "kind"),
    [
        (True, Kind(UpgradedText)),
        (False, Kind(UpgradedText).sessions_since(2)),
        ("over_old_log", Kind(UpgradedText).sessions_since(1)),
    ],
)
def test_old_machines_gain_sessions_and_events(alone: dict[str, Any], sessions: Any, kind: Kind) -> None:
    old = coracle.Node(machine=OldText, sessions=sessions, kinds={"text": OldText}, **alone)
    with old as node, node.client(timeout=60) as client:
        for number in (1, client.create_shard("mine", "text")):
            client.propose(number, b"a")
            node.snapshot(number)
            client.propose(number, b"b")
    app = App().fixed("text", kind, 2).kind("text", kind)
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        for shard in (client.shard(1), client.shard("mine")):
            until(lambda shard=shard: shard.read() == b"2")
            assert (shard.write(b"c"), shard.read_feed()) == (b"abc", [Event(1, b"c")])


def test_old_stores_and_logs_open(alone: dict[str, Any]) -> None:
    store = Store(memory_mib=8)
    with coracle.Node(store, kinds={"topic": Log()}, **alone) as node, node.client(timeout=60) as client:
        coracle.store.StoreClient(client).put(b"key", b"value")
        index = coracle.log.LogClient(client).append(client.create_shard("orders", "topic"), b"paid")
    app = App().fixed("store", store, 2).kind("topic", Log())
    with coracle.Node(app, **alone) as node, node.client(timeout=60) as client:
        assert client.shard(client.shard_of(b"key")).read(b"key") == b"value"
        assert client.shard("orders").read_feed() == [Event(index, b"paid")]
        with client.shard("orders").follow(coracle.FeedPosition(0, index)) as follower:
            assert client.shard("orders").read_feed(next(follower).position) == []
        with pytest.raises(coracle.RolledBack) as undone:
            client.shard("orders").follow(coracle.FeedPosition(7, index + 1))
        assert undone.value.start == 1


def test_sessions_must_fit_the_data_and_the_nodes(alone: dict[str, Any], tmp_path: Path) -> None:
    with coracle.Node(Counter, sessions=False, **alone) as node:
        with pytest.raises(coracle.Rejected, match="no sessions"):
            coracle.Client.connect(node.address, timeout=60).propose(0, b"")
        assert node.client(timeout=60).propose(0, b"") == b"1"
        assert node.client(timeout=60).propose(1, b"\xe1") == b"1"
    with pytest.raises(coracle.CoracleError, match="sessions_since"):
        coracle.Node(Counter, **alone)
    with coracle.Node(Counter, sessions="over_old_log", **alone) as node:
        assert node.client(timeout=60).propose(0, b"") == b"2"
    with coracle.Node(Counter, **{**alone, "data_dir": tmp_path / "new"}) as node:
        client = coracle.Client.connect(node.address, timeout=60, sessions=False)
        for payload in (b"+1", b"\xe1"):
            with pytest.raises(coracle.Rejected, match="sessions=True"):
                client.propose(0, payload)


@pytest.mark.parametrize("sessions", [True, False, None])
def test_a_client_proposes_and_queries(alone: dict[str, Any], sessions: bool | None) -> None:
    with coracle.Node(OldText, sessions=sessions, **alone) as node, node.client(timeout=60) as client:
        assert [client.propose(0, payload) for payload in (bytearray(b"a"), b"\xe1")] == [b"", b""]
        assert [client.query(0, b"", staleness=age) for age in (None, 0.5, math.inf)] == [b"a\xe1"] * 3
        assert [f"1={member.client_address},{member.peer_address}" for member in node.members()] == alone["members"]
        for send in (client.propose, client.query):
            with pytest.raises(ValueError, match="no shard 2"):
                send(2, b"")
            with pytest.raises(TypeError, match="bytes-like"):
                send(0, "text")


def test_both_clients_create_produce_and_verify(alone: dict[str, Any]) -> None:
    async def use(address: str, shard: int) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=60) as client:
            assert await client.create_shard("mine", "text", parameters=b">", replicas=1) == shard
            async with client.producer(shard, max_in_flight=2) as producer:
                await producer.send(b"b")
            assert await client.propose(shard, b"c") == await client.query(shard, b"") == b">abc"
            assert (await client.verify(shard)).is_consistent

    with coracle.Node(Text, kinds={"text": Text}, **alone) as node, node.client(timeout=60) as client:
        shard = client.create_shard("mine", "text", parameters=b">", replicas=1)
        with client.producer(shard, max_in_flight=None) as producer:
            producer.send(b"a")
        assert client.verify(shard).is_consistent
        asyncio.run(use(node.address, shard))


def test_a_state_machine_migrates_without_a_context(alone: dict[str, Any]) -> None:
    class Migrating(OldText):
        def migrate(self, version: int) -> None:
            self.text = b"version %d" % version

        schema = coracle.Schema(2, migrate=migrate)

    with coracle.Node(Migrating, **alone) as node, node.client(timeout=60) as client:
        client.propose(0, b"")
        until(lambda: client.query(0, b"") == b"version 2")


def test_an_exception_leaves_the_outcome_of_a_proposal_unknown(alone: dict[str, Any]) -> None:
    class Fragile(OldText):
        def apply(self, payload: bytes) -> None:
            raise ValueError(payload)

    with coracle.Node(Fragile, sessions=False, **alone) as node, node.client(timeout=60) as client:
        with pytest.raises(coracle.OutcomeUnknown, match="ValueError"):
            client.propose(0, b"a")


def test_a_log_client_reads_and_manages_a_log(alone: dict[str, Any]) -> None:
    with coracle.Node(Log(), **alone) as node, node.client(timeout=60) as client:
        log = coracle.LogClient(client)
        first, second = (coracle.LogEntry(log.append(0, payload), payload) for payload in (b"a", b"b"))
        batch = log.read(0, max_bytes=1)
        assert (batch, log.read(0, batch.next_index), log.read(0, batch.position)) == ([first], [second], [second])
        with log.follow(0, "last") as follower:
            assert next(follower) == second
        log.set_retention(0, Retention(max_age=3600))
        log.store_position(0, "kept", second.index)
        log.store_position(0, "removed", second.index)
        log.remove_position(0, "removed")
        info = coracle.LogClient(client, staleness=0).info(0)
        assert isinstance(info, coracle.LogInfo)
        assert (info.retention.max_age, info.positions) == (3600, {"kept": second.index})
        log.trim(0, second.index)
        assert (log.read(0), log.read(1)) == ([second], [])
        with pytest.raises(ValueError, match="no shard 9"):
            log.follow(9)
        log.set_retention(1, Retention(max_bytes=100, when_full="refuse"))
        log.append(1, b"x" * 200)
        with pytest.raises(coracle.LogFull):
            client.propose(1, b"x")


def test_an_async_log_client_reads_and_manages_a_log(alone: dict[str, Any]) -> None:
    async def use(address: str) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=60) as client:
            log = coracle.AsyncLogClient(client)
            first, second = [coracle.LogEntry(await log.append(0, payload), payload) for payload in (b"a", b"b")]
            async with await log.follow(0, max_bytes=1) as follower:
                assert [await anext(follower), await anext(follower)] == [first, second]
            await log.trim(0, second.index)
            await log.set_retention(0, Retention(max_age=3600))
            await log.store_position(0, "kept", second.index)
            await log.store_position(0, "removed", second.index)
            await log.remove_position(0, "removed")
            info = await log.info(0)
            assert (info.retention.max_age, info.positions) == (3600, {"kept": second.index})
            assert await log.read(0) == [second]

    with coracle.Node(Log(), **alone) as node:
        asyncio.run(use(node.address))


def test_mistakes_are_explained(alone: dict[str, Any]) -> None:
    for mistake, error, text in [
        (lambda: coracle.Node(Log(), sessions=False, **alone), ValueError, "neither"),
        (lambda: coracle.Node(OldText, maxmemory=1000, **alone), TypeError, "memory_bytes"),
        (lambda: coracle.Node(str, **alone), TypeError, "not a subclass"),
        (lambda: coracle.Node(lambda shard: OldText(1 // shard), **alone), ZeroDivisionError, "zero"),
    ]:
        with pytest.raises(error, match=text):
            mistake()
