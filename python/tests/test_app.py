"""Applications, their kinds, and the handle of a shard."""

import asyncio
import math
import re
import time
from collections.abc import Callable
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any

import coracle
import pytest
from coracle import App, Event, Kind, Log, Retention, Store


class Text(coracle.BytesMachine):
    """Appends each command to its text, and emits it."""

    def __init__(self, _shard: int, text: bytes = b"") -> None:
        self.text = text

    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        self.text += command
        cx.emit(command)
        return self.text

    def query(self, request: bytes) -> bytes:
        return self.text

    def snapshot(self) -> bytes:
        return self.text

    def restore(self, snapshot: bytes) -> None:
        self.text = snapshot

    def gauges(self) -> dict[str, float]:
        return {"length": len(self.text)}

    schema = coracle.Schema(digest=snapshot)


@pytest.fixture
def settings(alone: dict[str, Any]) -> dict[str, Any]:
    return {**alone, "segment_mib": 16}


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def values(shard: coracle.Shard, start: coracle.Start = "first") -> list[bytes]:
    return [event.value for event in shard.read_feed(start)]


RETENTION = Retention(max_bytes=1 << 20)


def fill_feed(shard: coracle.Shard) -> None:
    with shard.follow() as events:
        reply = shard.write(b"a")
        with shard.producer() as producer:
            producer.send(b"b")
            producer.send(b"\xe1")
        first, second, _ = islice(events, 3)
    assert reply in (b"a", first.number)
    shard.store_position("reader", second.number + 1)
    shard.trim(second.number)
    with pytest.raises(TypeError, match="not a Store"):
        shard.put(b"key", b"value")


def check_feed(shard: coracle.Shard) -> None:
    assert values(shard, coracle.Stored("reader")) == [b"\xe1"]
    with pytest.raises(coracle.Gone) as gone:
        shard.read_feed(1)
    assert values(shard.with_staleness(math.inf), gone.value.first) == [b"b", b"\xe1"]
    assert shard.feed_info().retention == RETENTION
    shard.remove_position("reader")
    shard.set_retention(Retention(max_age=3600))
    assert (shard.feed_info().positions, shard.feed_info().retention) == ({}, Retention(max_age=3600))


def fill_store(shard: coracle.Shard) -> None:
    shard.put(b"a", b"1")
    assert shard.write({b"b": b"", b"c": b"3"}, expected={b"a": b"1"}) is True
    assert shard.write({b"a": None}, expected={b"b": None}) is False
    shard.delete(b"c")
    with pytest.raises(coracle.Refused, match="limit"):
        shard.put(b"k" * 100_000, b"")


def check_store(shard: coracle.Shard) -> None:
    assert [shard.read(key) for key in (b"a", b"b", b"c")] == [b"1", b"", None]
    assert shard.scan(limit=9) == [(b"a", b"1"), (b"b", b"")]
    assert shard.read_feed() == []


KINDS = {
    "machine": (Kind(Text).retention(RETENTION), fill_feed, check_feed),
    "chosen": (Kind.with_parameters(lambda _: Text).retention(RETENTION), fill_feed, check_feed),
    "log": (Kind(Log()).retention(RETENTION), fill_feed, check_feed),
    "store": (Kind(Store(memory_mib=8)), fill_store, check_store),
}


@pytest.mark.parametrize("is_fixed", [True, False])
def test_one_node_runs_every_kind_across_a_restart(settings: dict[str, Any], is_fixed: bool) -> None:
    app = App()
    for name, (kind, _, _) in KINDS.items():
        app = app.fixed(name, kind, 1) if is_fixed else app.kind(name, kind)
    with coracle.Node(app, **settings) as node, node.client(timeout=60) as client:
        assert client.shards == (len(KINDS) if is_fixed else 0)
        for number, (name, (_, fill, _)) in enumerate(KINDS.items()):
            fill(client.shard(number) if is_fixed else client.create(name, name))
    with coracle.Node(app, **settings) as node, node.client(timeout=60) as client:
        for number, (name, (_, _, check)) in enumerate(KINDS.items()):
            shard = client.shard(number if is_fixed else name)
            check(shard)
            assert shard.verify().is_consistent


def test_asyncio_has_the_same_handle(settings: dict[str, Any]) -> None:
    async def run(address: str) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=60) as client:
            text, store = await client.create("text", "text", parameters=b">"), await client.shard(0)
            async with await text.follow("end") as events:
                assert await asyncio.gather(text.write(b"a"), text.write(b"b")) == [b">a", b">ab"]
                assert [await anext(events), await anext(events)] == [Event(1, b"a"), Event(2, b"b")]
            cancelled, wrong = asyncio.create_task(text.read()), asyncio.create_task(text.write("text"))
            cancelled.cancel()
            failures = await asyncio.gather(cancelled, wrong, return_exceptions=True)
            assert [type(failure) for failure in failures] == [asyncio.CancelledError, TypeError]
            without_loop = await asyncio.to_thread(text.read)
            from_thread = asyncio.run_coroutine_threadsafe(without_loop, asyncio.get_running_loop())
            assert await asyncio.wrap_future(from_thread) == await asyncio.wait_for(text.read(), 60) == b">ab"
            await store.put(b"key", await (await client.shard("text")).read())
            assert (await store.read(b"key"), await store.read(b"other")) == (b">ab", None)

    assert dir(coracle.AsyncShard) == dir(coracle.Shard)
    kind = Kind.with_parameters(lambda text: lambda shard: Text(shard, text))
    with coracle.Node(App().kind("text", kind).fixed("store", Store(memory_mib=8), 1), **settings) as node:
        asyncio.run(run(node.address))


class Alarm(Text):
    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        match command.split():
            case [b"after", delay, then]:
                return b"%d" % cx.after(float(delay), then)
            case [b"cancel", timer]:
                return b"%d" % cx.cancel(int(timer))
            case [b"clock"]:
                return b"%d %f" % (cx.index, cx.now)
            case [b"flood", size]:
                try:
                    while True:
                        cx.emit(bytes(int(size)))
                except coracle.EffectError as error:
                    return str(error).encode()
        return super().apply(cx, command)

    def migrate(self, cx: coracle.BytesContext, version: int) -> None:
        cx.after(0, b"migrated")

    schema = coracle.Schema(2, migrate=migrate, with_time=True)


@pytest.mark.parametrize("takes_snapshot", [True, False])
def test_timers_and_events_survive_a_restart(settings: dict[str, Any], takes_snapshot: bool) -> None:
    app = App().kind("alarm", Alarm)
    with coracle.Node(app, **settings) as node, node.client(timeout=60) as client:
        alarm = client.create("mine", "alarm")
        until(lambda: values(alarm) == [b"migrated"])
        before, committed = time.time(), client.commit(alarm.id, b"clock")
        index, now = committed.reply.split()
        assert before - 1 < float(now) < time.time() + 1
        # A created shard counts from a base, above the numbers of any shard that had its name.
        base = int(index) - committed.index
        again = client.commit(alarm.id, b"clock")
        assert base > 2**60 and int(again.reply.split()[0]) == base + again.index
        distant = alarm.write(b"after 3600 never")
        alarm.write(b"after 0.5 ring")
        if takes_snapshot:
            node.snapshot(alarm.id)
    with coracle.Node(app, **settings) as node, node.client(timeout=60) as client:
        alarm = client.shard("mine")
        until(lambda: alarm.read() == b"migratedring")
        assert [alarm.write(b"cancel " + timer) for timer in (distant, distant, b"-1")] == [b"1", b"0", b"0"]
        assert alarm.read_feed() == [Event(1, b"migrated"), Event(2, b"ring")]
        assert b"an event has" in alarm.write(b"flood 2000000")
        assert b"the sum" in alarm.write(b"flood 1000000")


def test_gauges_reach_the_metrics(settings: dict[str, Any], free_members: Callable[[int], list[str]]) -> None:
    page = free_members(1)[0].split("=")[1]

    def is_reported() -> bool:
        connection = HTTPConnection(page)
        connection.request("GET", "/metrics")
        return b'name="length"} 3\n' in connection.getresponse().read()

    with coracle.Node(App().kind("text", Text), metrics=page, **settings) as node, node.client(timeout=60) as client:
        client.create("mine", "text").write(b"abc")
        until(is_reported)


def test_batches_reach_kinds_with_and_without_sessions(settings: dict[str, Any]) -> None:
    app = App().fixed("text", Text, 1).kind("plain", Kind(Text).without_sessions())
    with coracle.Node(app, **settings) as node, node.client(timeout=60) as client:
        plain = client.create("mine", "plain")
        for number in (0, plain.id):
            assert client.commit(number, b"a").reply == b"a"
            assert node.propose_batch(number, [b"\xe1"], replies=True) == [b"a\xe1"]
        with pytest.raises(coracle.NotApplied, match="no sessions"):
            plain.write(b"")


def test_mistakes_are_explained(settings: dict[str, Any]) -> None:
    class Timeless(Alarm):
        schema = coracle.Schema()

    app = App().fixed("timeless", Kind(Timeless).without_sessions(), 1).kind("topic", Log())
    app.kind("broken", Kind.with_parameters(int))
    with coracle.Node(app, **settings) as node, node.client(timeout=60) as client:
        for mistake, error, text in [
            (lambda: coracle.Node(Text, **settings), TypeError, "needs a coracle.App"),
            (lambda: coracle.Node(App(), **settings), ValueError, "no shards"),
            (lambda: coracle.Node(app, shards=9, **settings), ValueError, "defines its shards"),
            (lambda: coracle.Node(app, sessions=False, **settings), ValueError, "remove `sessions`"),
            (lambda: coracle.Node(App().fixed("many", Text, 1 << 30), **settings), ValueError, "shards"),
            (lambda: App().kind("", Text), ValueError, "1 to 255"),
            (lambda: App().kind("topic", Log), TypeError, "instance"),
            (lambda: Kind(Log()).without_sessions(), ValueError, "always"),
            (lambda: coracle.BytesContext().emit(b""), coracle.CoracleError, "only while"),
            (lambda: client.shard("missing"), coracle.NotApplied, "create it first"),
            (lambda: client.shard(1), ValueError, "no shard 1"),
            (lambda: client.commit(1, b""), ValueError, "no shard 1"),
            (lambda: client.shard(-1), ValueError, "no shard -1"),
            (lambda: client.create("mine", "broken"), coracle.NotApplied, "invalid literal"),
            (lambda: client.create("orders", "topic").read(), TypeError, "read_feed"),
            (lambda: client.commit(0, b"clock"), coracle.Unknown, "with_time"),
        ]:
            with pytest.raises(error, match=text):
                mistake()


def test_the_manual_shows_a_working_lease(settings: dict[str, Any]) -> None:
    manual = (Path(__file__).parents[2] / "docs" / "python-bytes.md").read_text()
    names: dict[str, Any] = {"coracle": coracle}
    exec(re.findall(r"(class Lease.*?)```", manual, re.DOTALL)[0], names)
    with coracle.Node(App().kind("lease", names["Lease"]), **settings) as node, node.client(timeout=60) as client:
        lease = client.create("printer", "lease")
        assert [bool(lease.write(owner)) for owner in (b"ada", b"bob", b"", b"bob")] == [True, False, True, True]
        assert values(lease) == [b"ada", b"", b"bob"]


def test_a_given_protocol_must_fit_the_shard(settings: dict[str, Any]) -> None:
    with coracle.Node(App().fixed("keys", Store(), 1), **settings) as node, node.client() as client:
        client.shard(0, protocol="store").put(b"key", b"value")
        with pytest.raises(coracle.NotApplied, match="is a store and not a log"):
            client.shard(0, protocol="log")
