"""The log, through both clients."""

import asyncio
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from itertools import islice
from typing import Any

import coracle
import pytest


@pytest.fixture
def node(alone: dict[str, Any]) -> Iterator[coracle.Node]:
    with coracle.Node(coracle.App().fixed("log", coracle.Log(), 1), **alone) as node:
        yield node


@pytest.fixture
def log(node: coracle.Node) -> Iterator[coracle.Shard]:
    with node.client(timeout=120) as client:
        yield client.shard(0)


def values(events: list[coracle.Event]) -> list[bytes]:
    return [event.value for event in events]


def test_the_log_is_read_from_any_start_and_survives_a_restart(alone: dict[str, Any]) -> None:
    retention, sent = coracle.Retention(max_bytes=1 << 30, max_age=3600), [b"a", b"", b"\xe0\xff"]
    app = coracle.App().fixed("log", coracle.Log(retention), 2)
    with coracle.Node(app, **alone) as node, node.client(timeout=120) as client:
        log = client.shard(0)
        indexes = [log.write(bytearray(value)) for value in sent]
        assert log.read_feed() == [coracle.Event(*event) for event in zip(indexes, sent, strict=True)]
        log.store_position("billing", indexes[1])
        starts: list[tuple[coracle.Start, list[bytes]]] = [
            ("last", sent[2:]),
            ("end", []),
            (indexes[1], sent[1:]),
            (datetime.min, sent),
            (datetime.now(timezone.utc) - timedelta(hours=1), sent),
            (coracle.Stored("billing"), sent[1:]),
            (coracle.Stored("unknown"), sent),
        ]
        for start, expected in starts:
            assert values(log.read_feed(start)) == expected, start
        assert client.shard(1).read_feed() == []

    with coracle.Node(app, **alone) as node, node.client(timeout=120) as client:
        log = client.shard(0).with_staleness(0)
        info = log.feed_info()
        assert (info.end, info.retention, info.positions) == (indexes[2] + 1, retention, {"billing": indexes[1]})
        log.remove_position("billing")
        log.trim(indexes[2])
        assert values(log.read_feed(coracle.Stored("billing"))) == sent[2:]
        for read in (lambda: log.read_feed(indexes[0]), lambda: next(log.follow(indexes[0]))):
            with pytest.raises(coracle.Gone) as gone:
                read()
            assert values(log.read_feed(gone.value.first)) == sent[2:]


def test_a_reader_resumes_at_a_position_of_the_same_history(log: coracle.Shard) -> None:
    first, second = (coracle.Event(log.write(value), value) for value in (b"a", b"b"))
    assert log.read_feed(log.read_feed()[0].position) == [second]
    with log.follow("last") as follower:
        assert next(follower) == second
    with log.follow(coracle.FeedPosition(0, second.number)) as follower:
        assert log.read_feed(next(follower).position) == []
    with pytest.raises(coracle.RolledBack) as undone:
        log.follow(coracle.FeedPosition(7, first.number + 1))
    assert undone.value.start == 1


def test_a_follower_continues_after_ctrl_c_and_ends_when_closed(log: coracle.Shard) -> None:
    log.write(b"old")
    with ThreadPoolExecutor() as threads, log.follow("end") as follower:
        ctrl_c = threading.Timer(0.1, signal.raise_signal, [signal.SIGINT])
        # A process that was started in the background ignores SIGINT.
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            with pytest.raises(KeyboardInterrupt):
                ctrl_c.start()
                next(follower)
        finally:
            signal.signal(signal.SIGINT, previous)
        received = threads.submit(lambda: list(islice(follower, 2)))
        indexes = [log.write(value) for value in (b"a", b"b")]
        assert [event.number for event in received.result(120)] == indexes
        rest = threads.submit(lambda: list(follower))
    assert rest.result() == []


def test_closing_the_client_ends_a_waiting_follower(node: coracle.Node) -> None:
    with ThreadPoolExecutor() as threads:
        with node.client(timeout=120) as client:
            log = client.shard(0)
            follower = log.follow()
            rest = threads.submit(lambda: list(follower))
            log.feed_info()
        try:
            # The error is for a thread that had not started to wait yet.
            with suppress(coracle.CoracleError):
                assert rest.result(60) == []
        finally:
            follower.close()


def test_an_async_follower_can_be_cancelled(node: coracle.Node) -> None:
    async def run() -> None:
        async with await coracle.AsyncClient.connect(node.address, timeout=120) as client:
            log = await client.shard(0)
            async with await log.follow() as follower:
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(anext(follower), 0.05)
                sent = [b"%d" % number for number in range(50)]
                async with log.producer() as producer:
                    for value in sent:
                        await producer.send(value)
                    await producer.flush()
                    indexes = [producer.index_of(position) for position in range(len(sent))]
                events = [await anext(follower) for _ in sent]
                assert [event.value for event in events] == sent
                assert [event.number for event in events] == indexes
                waiting = asyncio.ensure_future(anext(follower, None))
                await asyncio.sleep(0)
            assert await asyncio.wait_for(waiting, 120) is None

            index = await log.write(b"new")
            await log.trim(index)
            await log.set_retention(coracle.Retention(max_age=60.5))
            await log.store_position("kept", index)
            await log.store_position("removed", index)
            await log.remove_position("removed")
            info = await log.feed_info()
            assert (info.retention.max_age, info.positions) == (60.5, {"kept": index})
            assert await log.read_feed() == [coracle.Event(index, b"new")]

    asyncio.run(run())


def test_a_full_log_refuses_every_kind_of_write(node: coracle.Node, log: coracle.Shard) -> None:
    log.set_retention(coracle.Retention(max_bytes=100, when_full="refuse"))
    index = log.write(b"x" * 200)
    with node.client(timeout=120) as client:

        def produce() -> None:
            with log.producer() as producer:
                producer.send(b"x")

        for write in (
            lambda: log.write(b"x"),
            lambda: client.propose_batch(0, [b"x"]),
            lambda: node.propose_batch(0, [b"x"]),
            produce,
        ):
            with pytest.raises(coracle.LogFull):
                write()
    log.set_retention(None)
    log.write(b"room")
    assert values(log.read_feed(index + 1)) == [b"room"]


def test_mistakes_are_explained(log: coracle.Shard) -> None:
    for mistake, text in [
        (lambda: log.read_feed("billing"), "Stored"),  # type: ignore[arg-type]
        (lambda: log.read_feed(-1), "an index"),
        (lambda: log.store_position("n" * 256, 1), "at most 255"),
        (lambda: log.remove_position("n" * 256), "at most 255"),
        (lambda: log.read_feed(coracle.Stored("n" * 256)), "at most 255"),
        (lambda: log.follow(coracle.Stored("ü" * 128)), "at most 255"),
        (lambda: log.set_retention(coracle.Retention(max_age=-1)), "seconds"),
        (lambda: coracle.Retention(when_full="block"), "refuse"),  # type: ignore[arg-type]
    ]:
        with pytest.raises(ValueError, match=text):
            mistake()
    with pytest.raises(TypeError, match="encode"):
        log.write("text")  # type: ignore[arg-type]


def test_a_machine_without_sessions_has_no_log(alone: dict[str, Any]) -> None:
    class Silent(coracle.BytesMachine):
        def apply(self, cx: coracle.BytesContext, command: bytes) -> None:
            pass

        def query(self, request: bytes) -> bytes:
            return b""

    app = coracle.App().fixed("silent", coracle.Kind(lambda _: Silent()).without_sessions(), 1)
    with coracle.Node(app, **alone) as node, node.client(timeout=120) as client:
        log = client.shard(0)
        for call in (log.read_feed, log.follow, log.feed_info):
            with pytest.raises(coracle.NoLog):
                call()
