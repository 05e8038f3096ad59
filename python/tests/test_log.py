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
    with coracle.Node(coracle.Log(), **alone) as node:
        yield node


@pytest.fixture
def log(node: coracle.Node) -> Iterator[coracle.LogClient]:
    with node.client(timeout=120) as client:
        yield coracle.LogClient(client)


def payloads(entries: list[coracle.LogEntry]) -> list[bytes]:
    return [entry.payload for entry in entries]


def test_the_log_is_read_from_any_start_and_survives_a_restart(alone: dict[str, Any]) -> None:
    retention, sent = coracle.Retention(max_bytes=1 << 30, max_age=3600), [b"a", b"", b"\xe0\xff"]
    with coracle.Node(coracle.Log(retention), **alone) as node, node.client(timeout=120) as client:
        log = coracle.LogClient(client)
        indexes = [log.append(0, bytearray(payload)) for payload in sent]
        assert log.read(0) == [coracle.LogEntry(*entry) for entry in zip(indexes, sent, strict=True)]
        log.store_position(0, "billing", indexes[1])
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
            assert payloads(log.read(0, start)) == expected, start
        batch = log.read(0, max_bytes=1)
        assert (payloads(batch), payloads(log.read(0, batch.next_index))) == (sent[:1], sent[1:])
        assert log.read(1) == []

    with coracle.Node(coracle.Log(retention), **alone) as node, node.client(timeout=120) as client:
        log = coracle.LogClient(client, staleness=0)
        info = log.info(0)
        assert (info.end, info.retention, info.positions) == (indexes[2] + 1, retention, {"billing": indexes[1]})
        log.remove_position(0, "billing")
        log.trim(0, indexes[2])
        assert payloads(log.read(0, coracle.Stored("billing"))) == sent[2:]
        for read in (lambda: log.read(0, indexes[0]), lambda: next(log.follow(0, indexes[0]))):
            with pytest.raises(coracle.Gone) as gone:
                read()
            assert payloads(log.read(0, gone.value.first)) == sent[2:]


def test_a_follower_continues_after_ctrl_c_and_ends_when_closed(log: coracle.LogClient) -> None:
    log.append(0, b"old")
    with ThreadPoolExecutor() as threads, log.follow(0, "end") as follower:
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
        indexes = [log.append(0, payload) for payload in (b"a", b"b")]
        assert [entry.index for entry in received.result(120)] == indexes
        rest = threads.submit(lambda: list(follower))
    assert rest.result() == []


def test_closing_the_client_ends_a_waiting_follower(node: coracle.Node) -> None:
    with ThreadPoolExecutor() as threads:
        with node.client(timeout=120) as client:
            log = coracle.LogClient(client)
            follower = log.follow(0)
            rest = threads.submit(lambda: list(follower))
            log.info(0)
        try:
            # The error is for a thread that had not started to wait yet.
            with suppress(coracle.CoracleError):
                assert rest.result(60) == []
        finally:
            follower.close()


def test_an_async_follower_can_be_cancelled(node: coracle.Node) -> None:
    async def run() -> None:
        async with await coracle.AsyncClient.connect(node.address, timeout=120) as client:
            log = coracle.AsyncLogClient(client)
            async with await log.follow(0, max_bytes=100) as follower:
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(anext(follower), 0.05)
                sent = [b"%d" % number for number in range(50)]
                async with client.producer(0) as producer:
                    for payload in sent:
                        await producer.send(payload)
                    await producer.flush()
                    indexes = [producer.index_of(position) for position in range(len(sent))]
                entries = [await anext(follower) for _ in sent]
                assert [entry.payload for entry in entries] == sent
                assert [entry.index for entry in entries] == indexes
                waiting = asyncio.ensure_future(anext(follower, None))
                await asyncio.sleep(0)
            assert await asyncio.wait_for(waiting, 120) is None

            index = await log.append(0, b"new")
            await log.trim(0, index)
            await log.set_retention(0, coracle.Retention(max_age=60.5))
            await log.store_position(0, "kept", index)
            await log.store_position(0, "removed", index)
            await log.remove_position(0, "removed")
            info = await log.info(0)
            assert (info.retention.max_age, info.positions) == (60.5, {"kept": index})
            assert await log.read(0) == [coracle.LogEntry(index, b"new")]

    asyncio.run(run())


def test_a_full_log_refuses_every_kind_of_write(node: coracle.Node, log: coracle.LogClient) -> None:
    log.set_retention(0, coracle.Retention(max_bytes=100, when_full="refuse"))
    index = log.append(0, b"x" * 200)
    with node.client(timeout=120) as client:

        def produce() -> None:
            with client.producer(0) as producer:
                producer.send(b"x")

        for write in (
            lambda: log.append(0, b"x"),
            lambda: client.propose(0, b"x"),
            lambda: client.propose_batch(0, [b"x"]),
            lambda: node.propose_batch(0, [b"x"]),
            produce,
        ):
            with pytest.raises(coracle.LogFull):
                write()
    log.set_retention(0, None)
    log.append(0, b"room")
    assert payloads(log.read(0, index + 1)) == [b"room"]


def test_mistakes_are_explained(log: coracle.LogClient, alone: dict[str, Any]) -> None:
    for mistake, text in [
        (lambda: log.read(0, "billing"), "Stored"),  # type: ignore[arg-type]
        (lambda: log.read(0, -1), "an index"),
        (lambda: log.follow(9), "no shard 9"),
        (lambda: log.store_position(0, "n" * 256, 1), "at most 255"),
        (lambda: log.set_retention(0, coracle.Retention(max_age=-1)), "seconds"),
        (lambda: coracle.Retention(when_full="block"), "refuse"),  # type: ignore[arg-type]
        (lambda: coracle.Node(coracle.Log(), sessions=False, **alone), "neither"),
    ]:
        with pytest.raises(ValueError, match=text):
            mistake()
    with pytest.raises(TypeError, match="encode"):
        log.append(0, "text")  # type: ignore[arg-type]


def test_a_machine_without_sessions_has_no_log(alone: dict[str, Any]) -> None:
    class Silent(coracle.StateMachine):
        def apply(self, payload: bytes) -> None:
            pass

        def query(self, request: bytes) -> bytes:
            return b""

    with coracle.Node(lambda _: Silent(), sessions=False, **alone) as node, node.client(timeout=120) as client:
        log = coracle.LogClient(client)
        for call in (log.read, log.follow, log.info):
            with pytest.raises(coracle.NoLog):
                call(0)
