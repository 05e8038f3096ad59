"""Closing, log indexes, bytes-like values, `None`, membership and signals."""

import array
import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import coracle
import pytest


class Echo(coracle.BytesMachine):
    def __init__(self, shard: int) -> None:
        pass

    def apply(self, cx: coracle.BytesContext, command: bytes) -> Any:
        return self.query(command)

    def query(self, request: bytes) -> Any:
        return request


APP = coracle.App().fixed("echo", Echo, 2)


def until(condition: Callable[[], object]) -> None:
    """Wait until `condition` returns a true value. `Unavailable` counts as false."""
    deadline = time.monotonic() + 60
    while True:
        try:
            if last := condition():
                return
        except coracle.Unavailable as error:
            last = error
        assert time.monotonic() < deadline, last
        time.sleep(0.02)


def client_threads() -> set[str]:
    found = set()
    for task in Path("/proc/self/task").iterdir():
        try:
            if (task / "comm").read_text() == "coracle-client\n":
                found.add(task.name)
        except OSError:
            pass  # The thread has just exited.
    return found


def test_closing_a_client_and_its_producer_ends_its_thread(alone: dict[str, Any]) -> None:
    with coracle.Node(APP, **alone) as node:
        # Clients share threads, so those of earlier tests must be gone.
        gc.collect()
        until(lambda: not client_threads())
        with node.client(timeout=60) as client, client.shard(0).producer() as producer:
            echo = client.shard(0)
            assert echo.write(b"a") == b"a"
            producer.send(b"b")
            own = client_threads()
            assert own
        assert producer.acknowledged == 1
        until(lambda: not own & client_threads())
        client.close()
        producer.close()
        with pytest.raises(coracle.CoracleError, match="client is closed"):
            echo.write(b"")
        with pytest.raises(coracle.CoracleError, match="producer is closed"):
            producer.send(b"")


def test_an_async_client_finishes_its_requests_after_it_is_closed(alone: dict[str, Any]) -> None:
    async def use(address: str) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=60) as client:
            echo = await client.shard(0)
            async with echo.producer() as producer:
                await producer.send(bytearray(b"a"))
            assert producer.acknowledged == 1
            assert (await client.commit(0, b"b")).reply == b"b"
            in_flight = asyncio.create_task(echo.write(b"c"))
            await asyncio.sleep(0)  # Lets the task submit its request.
        assert await in_flight == b"c"
        with pytest.raises(coracle.CoracleError, match="client is closed"):
            await echo.read()

    with coracle.Node(APP, **alone) as node:
        asyncio.run(use(node.address))


@pytest.mark.parametrize("sessions", [True, False])
def test_the_proposer_and_apply_see_the_same_index(alone: dict[str, Any], sessions: bool) -> None:
    class Position(Echo):
        def query(self, request: bytes) -> bytes:
            entry = coracle.current_entry()
            return b"%d %d %d" % (entry.shard, entry.index, entry.term)

    kind = coracle.Kind(Position) if sessions else coracle.Kind(Position).without_sessions()
    with coracle.Node(coracle.App().fixed("test", kind, 2), **alone) as node, node.client(timeout=60) as client:
        first = client.commit(1, b"")
        assert first.reply == b"1 %d %d" % (first.index, first.term)
        for propose_batch in (client.propose_batch, node.propose_batch):
            batch = propose_batch(1, [b"", b""], replies=True)
            assert batch.first_index > first.index
            assert batch == [b"1 %d %d" % (batch.first_index + n, batch.term) for n in range(2)]
        reply = client.shard(1).write(b"") if sessions else client.commit(1, b"").reply
        assert int(reply.split()[1]) > batch.first_index + 1
        with pytest.raises(coracle.Rejected, match="only while"):
            client.shard(1).read()
    with pytest.raises(coracle.CoracleError, match="only while"):
        coracle.current_entry()


def test_payloads_are_bytes_like(alone: dict[str, Any]) -> None:
    def reusing_a_buffer() -> Iterator[bytearray]:
        buffer = bytearray(1)
        for byte in b"ab":
            buffer[0] = byte
            yield buffer

    with coracle.Node(APP, **alone) as node, node.client(timeout=60) as client, client.shard(0).producer() as producer:
        echo = client.shard(0)
        for value in (bytearray(b"ab"), memoryview(b"a-b-")[::2], array.array("H", b"ab")):
            assert echo.write(value) == echo.read(value) == client.commit(0, value).reply == b"ab"
            assert client.shard_of(value) == client.shard_of("ab")
            producer.send(value)
        assert client.propose_batch(0, reusing_a_buffer(), replies=True) == [b"a", b"b"]
        for send in (echo.write, echo.read, lambda value: client.commit(0, value), producer.send):
            with pytest.raises(TypeError, match="bytes-like, not str: call .encode"):
                send("text")
            for wrong in (None, 3, [1, 2]):
                with pytest.raises(TypeError, match="bytes-like"):
                    send(wrong)
        with pytest.raises(TypeError, match="bytes-like, not int"):
            client.propose_batch(0, b"not a list")


@pytest.mark.parametrize("sessions", [True, False])
def test_replies_are_bytes_like_or_none(alone: dict[str, Any], sessions: bool) -> None:
    class Replies(Echo):
        state: Any = None

        def query(self, request: bytes) -> Any:
            return {b"none": None, b"array": bytearray(b"a"), b"view": memoryview(b"v"), b"text": "t"}[request]

        def snapshot(self) -> Any:
            return self.state

        def restore(self, snapshot: bytes) -> None:
            pass

    kind = coracle.Kind(Replies) if sessions else coracle.Kind(Replies).without_sessions()
    with coracle.Node(coracle.App().fixed("test", kind, 2), **alone) as node, node.client(timeout=60) as client:
        shard = client.shard(0)
        write = shard.write if sessions else lambda command: client.commit(0, command).reply
        for send in (write, shard.read):
            assert [send(command) for command in (b"none", b"array", b"view")] == [b"", b"a", b"v"]
        with pytest.raises(coracle.Rejected, match="bytes-like, not str"):
            shard.read(b"text")
        # A forgotten `return` must not replace the log with an empty snapshot.
        with pytest.raises(coracle.CoracleError, match="bytes-like, not NoneType"):
            node.snapshot(0)
        Replies.state = memoryview(b"state")
        client.commit(1, b"none")
        assert node.snapshot(1) > 0


def test_none_leaves_an_option_unset(alone: dict[str, Any]) -> None:
    unset = dict.fromkeys(["admin", "cores", "join", "listen", "maxmemory", "shards", "tls"])
    with coracle.Node(APP, **alone, **unset) as node, node.client(timeout=60) as client:
        with client.shard(0).producer(max_in_flight=None) as producer:
            producer.send(b"")
        node.client(timeout=None).close()
        coracle.Client.connect(node.address, timeout=None, tls=None).close()
        with coracle.Client.connect(node.address, timeout=60, sessions=None) as other:
            assert other.shard(0).write(b"a") == b"a"


def test_a_member_may_have_two_addresses(alone: dict[str, Any], free_members: Callable[[int], list[str]]) -> None:
    client, peer = (member.split("=")[1] for member in free_members(2))
    with coracle.Node(APP, **{**alone, "members": [f"1={client},{peer}"]}) as node:
        assert node.client(timeout=60).shard(0).write(b"a") == b"a"
        assert [(member.client_address, member.peer_address) for member in node.members()] == [(client, peer)]


def test_a_member_joins_votes_and_leaves(tmp_path: Path, free_members: Callable[[int], list[str]]) -> None:
    app, members = coracle.App().fixed("echo", Echo, 1), free_members(2)

    def start(id: int, join: str | None) -> coracle.Node:
        own = [members[id - 1]]
        return coracle.Node(app, id=id, data_dir=tmp_path / str(id), members=own, join=join, segment_mib=16)

    with start(1, None) as first, first.client(timeout=60) as client:
        client.shard(0).write(b"")
        assert first.replicas(0) == coracle.Replicas(voters=[1], learners=[])
        with start(2, first.address) as second:
            first.add_member(members[1])
            until(lambda: [(member.id, member.up) for member in first.members()] == [(1, True), (2, True)])
            joined = first.members()[1]
            assert (joined.client_address, joined.peer_address) == (None, second.address)
            until(lambda: first.reconfigure(0, learners=[2]) is None)
            assert first.replicas(0) == coracle.Replicas(voters=[1], learners=[2])
            until(lambda: first.reconfigure(0, voters=[2]) is None)
            until(lambda: second.replicas(0).voters == [1, 2])
            with pytest.raises(coracle.CoracleError, match="still belongs"):
                first.remove_member(2)

            # Either node may lead by now.
            def remove_replica() -> bool:
                (first if first.leader(0) == 1 else second).reconfigure(0, remove=[2])
                return True

            until(remove_replica)
            until(lambda: first.replicas(0).voters == [1])
            assert client.shard(0).write(b"alone") == b"alone"
            first.remove_member(2)
            until(lambda: [member.removed for member in first.members()] == [False, True])
        for mistake in (lambda: first.add_member("3=db3"), lambda: first.remove_member(9), lambda: first.replicas(1)):
            with pytest.raises(ValueError):
                mistake()
    with pytest.raises(coracle.Unavailable):
        first.members()


SERVER = """
import coracle, signal, sys, threading, time

class Echo(coracle.BytesMachine):
    def apply(self, cx, command): return command
    def query(self, request): return request

def announce():
    while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL or signal.getsignal(signal.SIGINT) == interrupt:
        time.sleep(0.01)
    print("serving", flush=True)

signal.signal(signal.SIGTERM, signal.SIG_DFL)
interrupt = signal.getsignal(signal.SIGINT)
app = coracle.App().fixed("echo", lambda shard: Echo(), 1)
node = coracle.Node(app, id=1, data_dir="data", members=sys.argv[1:], segment_mib=16)
assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
threading.Thread(target=announce, daemon=True).start()
node.serve_forever()
assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)) == (signal.SIG_DFL, interrupt)
try:
    node.members()
except coracle.Unavailable:
    print("stopped")
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_a_serving_node(tmp_path: Path, free_members: Callable[[int], list[str]], number: int) -> None:
    command = [sys.executable, "-c", SERVER, *free_members(1)]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout and process.stdout.readline() == b"serving\n"
            os.kill(process.pid, number)
            assert process.wait(timeout=120) == 0
            assert process.stdout.read() == b"stopped\n"
        finally:
            process.kill()


def test_another_thread_stops_a_serving_node(alone: dict[str, Any]) -> None:
    node = coracle.Node(APP, **alone)
    stopper = threading.Thread(target=node.stop)
    stopper.start()
    node.serve_forever()
    stopper.join()
