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


class Echo(coracle.StateMachine):
    def __init__(self, shard: int) -> None:
        pass

    def apply(self, payload: bytes) -> Any:
        return payload

    def query(self, request: bytes) -> Any:
        return request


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
    with coracle.Node(Echo, **alone) as node:
        # Clients share threads, so those of earlier tests must be gone.
        gc.collect()
        until(lambda: not client_threads())
        with node.client(timeout=60) as client, client.producer(0) as producer:
            assert client.propose(0, b"a") == b"a"
            producer.send(b"b")
            own = client_threads()
            assert own
        assert producer.acknowledged == 1
        until(lambda: not own & client_threads())
        client.close()
        producer.close()
        with pytest.raises(coracle.CoracleError, match="client is closed"):
            client.propose(0, b"")
        with pytest.raises(coracle.CoracleError, match="producer is closed"):
            producer.send(b"")


def test_an_async_client_finishes_its_requests_after_it_is_closed(alone: dict[str, Any]) -> None:
    async def use(address: str) -> None:
        async with await coracle.AsyncClient.connect(address, timeout=60) as client:
            async with client.producer(0) as producer:
                await producer.send(bytearray(b"a"))
            assert producer.acknowledged == 1
            assert (await client.commit(0, b"b")).reply == b"b"
            in_flight = asyncio.create_task(client.propose(0, b"c"))
            await asyncio.sleep(0)  # Lets the task submit its request.
        assert await in_flight == b"c"
        with pytest.raises(coracle.CoracleError, match="client is closed"):
            await client.query(0, b"")

    with coracle.Node(Echo, **alone) as node:
        asyncio.run(use(node.address))


@pytest.mark.parametrize("sessions", [True, False])
def test_the_proposer_and_apply_see_the_same_index(alone: dict[str, Any], sessions: bool) -> None:
    class Position(Echo):
        def apply(self, payload: bytes) -> bytes:
            entry = coracle.current_entry()
            return b"%d %d %d" % (entry.shard, entry.index, entry.term)

        def query(self, request: bytes) -> bytes:
            return self.apply(request)

    with coracle.Node(Position, sessions=sessions, **alone) as node, node.client(timeout=60) as client:
        first = client.commit(1, b"")
        assert first.reply == b"1 %d %d" % (first.index, first.term)
        for propose_batch in (client.propose_batch, node.propose_batch):
            batch = propose_batch(1, [b"", b""], replies=True)
            assert batch.first_index > first.index
            assert batch == [b"1 %d %d" % (batch.first_index + n, batch.term) for n in range(2)]
        assert int(client.propose(1, b"").split()[1]) > batch.first_index + 1
        with pytest.raises(coracle.Rejected, match="only while"):
            client.query(1, b"")
    with pytest.raises(coracle.CoracleError, match="only while"):
        coracle.current_entry()


def test_payloads_are_bytes_like(alone: dict[str, Any]) -> None:
    def reusing_a_buffer() -> Iterator[bytearray]:
        buffer = bytearray(1)
        for byte in b"ab":
            buffer[0] = byte
            yield buffer

    with coracle.Node(Echo, **alone) as node, node.client(timeout=60) as client, client.producer(0) as producer:
        for value in (bytearray(b"ab"), memoryview(b"a-b-")[::2], array.array("H", b"ab")):
            assert client.propose(0, value) == client.query(0, value) == client.commit(0, value).reply == b"ab"
            assert client.shard_of(value) == client.shard_of("ab")
            producer.send(value)
        assert client.propose_batch(0, reusing_a_buffer(), replies=True) == [b"a", b"b"]
        for send in (client.propose, client.query, client.commit, lambda shard, value: producer.send(value)):
            with pytest.raises(TypeError, match="bytes-like, not str: call .encode"):
                send(0, "text")
            for wrong in (None, 3, [1, 2]):
                with pytest.raises(TypeError, match="bytes-like"):
                    send(0, wrong)
        with pytest.raises(TypeError, match="bytes-like, not int"):
            client.propose_batch(0, b"not a list")


@pytest.mark.parametrize("sessions", [True, False])
def test_replies_are_bytes_like_or_none(alone: dict[str, Any], sessions: bool) -> None:
    class Replies(Echo):
        state: Any = None

        def apply(self, payload: bytes) -> Any:
            return {b"none": None, b"array": bytearray(b"a"), b"view": memoryview(b"v"), b"text": "t"}[payload]

        query = apply

        def snapshot(self) -> Any:
            return self.state

        def restore(self, snapshot: bytes) -> None:
            pass

    with coracle.Node(Replies, sessions=sessions, **alone) as node, node.client(timeout=60) as client:
        for send in (client.propose, client.query):
            assert [send(0, payload) for payload in (b"none", b"array", b"view")] == [b"", b"a", b"v"]
        with pytest.raises(coracle.Rejected, match="bytes-like, not str"):
            client.query(0, b"text")
        # A forgotten `return` must not replace the log with an empty snapshot.
        with pytest.raises(coracle.CoracleError, match="bytes-like, not NoneType"):
            node.snapshot(0)
        Replies.state = memoryview(b"state")
        client.propose(1, b"none")
        assert node.snapshot(1) > 0


def test_none_leaves_an_option_unset(alone: dict[str, Any]) -> None:
    unset = dict.fromkeys(["admin", "cores", "join", "listen", "maxmemory", "sessions", "tls"])
    with coracle.Node(Echo, **alone, **unset) as node, node.client(timeout=60) as client:
        with client.producer(0, max_in_flight=None) as producer:
            producer.send(b"")
        node.client(timeout=None).close()
        coracle.Client.connect(node.address, timeout=None, tls=None).close()
        with coracle.Client.connect(node.address, timeout=60, sessions=None) as other:
            assert other.propose(0, b"a") == b"a"


def test_a_member_joins_votes_and_leaves(tmp_path: Path, free_members: Callable[[int], list[str]]) -> None:
    members = free_members(2)

    def start(id: int, join: str | None) -> coracle.Node:
        own = [members[id - 1]]
        return coracle.Node(Echo, id=id, data_dir=tmp_path / str(id), members=own, join=join, shards=1, segment_mib=16)

    with start(1, None) as first, first.client(timeout=60) as client:
        client.propose(0, b"")
        assert first.replicas(0) == coracle.Replicas(voters=[1], learners=[])
        with start(2, first.address) as second:
            first.add_member(members[1])
            until(lambda: [(member.id, member.up) for member in first.members()] == [(1, True), (2, True)])
            assert first.members()[1].peer_address == second.address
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
            assert client.propose(0, b"alone") == b"alone"
            first.remove_member(2)
            until(lambda: [member.removed for member in first.members()] == [False, True])
        for mistake in (lambda: first.add_member("3=db3"), lambda: first.remove_member(9), lambda: first.replicas(1)):
            with pytest.raises(ValueError):
                mistake()
    with pytest.raises(coracle.Unavailable):
        first.members()


SERVER = """
import coracle, signal, sys, threading, time

class Echo(coracle.StateMachine):
    def apply(self, payload): return payload
    def query(self, request): return request

def announce():
    while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL or signal.getsignal(signal.SIGINT) == interrupt:
        time.sleep(0.01)
    print("serving", flush=True)

signal.signal(signal.SIGTERM, signal.SIG_DFL)
interrupt = signal.getsignal(signal.SIGINT)
node = coracle.Node(lambda shard: Echo(), id=1, data_dir="data", members=sys.argv[1:], shards=1, segment_mib=16)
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
    node = coracle.Node(Echo, **alone)
    stopper = threading.Thread(target=node.stop)
    stopper.start()
    node.serve_forever()
    stopper.join()
