"""The installed wheel, used as a program would use it."""

import asyncio
import math
import os
import runpy
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import coracle
import pytest

EXAMPLE = Path(__file__).parents[1] / "examples" / "counter.py"
Counter = runpy.run_path(str(EXAMPLE))["Counter"]


def app_of(machine: Callable[[int], Any], *, sessions: bool = True) -> coracle.App:
    kind = coracle.Kind(machine)
    return coracle.App().fixed("test", kind if sessions else kind.without_sessions(), 2)


@pytest.mark.parametrize("sessions", [True, False])
def test_state_comes_back_from_snapshot_and_log(alone: dict[str, Any], sessions: bool) -> None:
    restored = []

    class Watched(Counter):
        def restore(self, snapshot: bytes) -> None:
            restored.append(snapshot)
            super().restore(snapshot)

    with coracle.Node(app_of(Watched, sessions=sessions), **alone) as node:
        client = node.client(timeout=60)
        counter = client.shard(0)
        write = counter.write if sessions else lambda command: client.commit(0, command).reply
        assert write(b"") == b"1"
        assert (node.leader(0), client.shards, client.shard_of("foo")) == (1, 2, 1)
        node.snapshot(0)
        assert write(b"") == b"2"
    with coracle.Node(app_of(Watched, sessions=sessions), **alone):
        assert [counter.with_staleness(age).read() for age in (None, 0.5, math.inf)] == [b"2"] * 3
    assert restored == [b"1"]


def test_an_exception_stops_its_shard_only(alone: dict[str, Any]) -> None:
    class Fragile(coracle.BytesMachine):
        def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
            return b"%d" % int(command)

        def query(self, request: bytes) -> bytes:
            return b""

    with coracle.Node(app_of(lambda shard: Fragile(), sessions=False), **alone) as node:
        client = node.client(timeout=60)
        with pytest.raises(coracle.Unknown, match="ValueError"):
            client.commit(0, b"no number")
        assert client.commit(1, b"7").reply == b"7"
        with pytest.raises(coracle.CoracleError, match="takes no snapshots"):
            node.snapshot(1)


def test_an_exception_in_a_query_fails_that_query_only(
    alone: dict[str, Any], capfd: pytest.CaptureFixture[str]
) -> None:
    class Fragile(Counter):
        def query(self, request: bytes) -> bytes:
            raise KeyError(request)

    with coracle.Node(app_of(Fragile), **alone) as node:
        counter = node.client(timeout=60).shard(0)
        for _ in range(200):
            with pytest.raises(coracle.Rejected, match="KeyError"):
                counter.read(b"missing")
        assert counter.write(b"") == b"1"
    assert 0 < capfd.readouterr().err.count("KeyError:") <= 16


def test_sessions_must_fit_the_data(alone: dict[str, Any]) -> None:
    with coracle.Node(app_of(Counter, sessions=False), **alone) as node:
        client = node.client(timeout=60)
        with pytest.raises(coracle.Rejected, match="no sessions"):
            client.shard(0).write(b"")
        assert client.commit(0, b"+1").reply == b"1"
    with pytest.raises(coracle.CoracleError, match="sessions_since"):
        coracle.Node(app_of(Counter), **alone)
    with coracle.Node(coracle.App().fixed("test", coracle.Kind(Counter).sessions_since(1), 2), **alone) as node:
        assert node.client(timeout=60).shard(0).write(b"") == b"2"


def test_the_sessions_of_a_client_must_fit_the_shard(alone: dict[str, Any]) -> None:
    with coracle.Node(app_of(Counter), **alone) as node:
        client = coracle.Client.connect(node.address, timeout=60, sessions=False)
        with pytest.raises(coracle.Rejected, match="sessions=True"):
            client.commit(0, b"+1")
        with pytest.raises(coracle.Rejected, match="`sessions` option does not match shard 0"):
            client.commit(0, b"\xe1")
        assert client.shard(0).read() == b"0"


def test_only_deletes_are_accepted_at_the_memory_limit(alone: dict[str, Any]) -> None:
    class Buffer(coracle.BytesMachine):
        data = b""

        def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
            self.data = self.data + command if command else b""
            return b""

        def query(self, request: bytes) -> bytes:
            return self.data

        def memory_bytes(self) -> int:
            return len(self.data)

        def frees_space(self, command: bytes) -> bool:
            return not command

    with pytest.raises(TypeError, match="memory_bytes"):
        coracle.Node(app_of(Counter), maxmemory=1000, **alone)
    with pytest.raises(ValueError, match="maxmemory"):
        coracle.Node(app_of(lambda shard: Buffer()), maxmemory=-1, **alone)
    with coracle.Node(app_of(lambda shard: Buffer()), maxmemory="1k", **alone) as node:
        client = node.client(timeout=60)
        first, second = client.shard(0), client.shard(1)
        first.write(bytes(1000))
        with pytest.raises(coracle.OutOfMemory, match="out of memory"):
            second.write(b"x")
        first.write(b"")
        second.write(b"x")


@pytest.mark.parametrize("wraps", [False, True])
def test_a_size_is_unknown_if_a_machine_does_not_override_it(
    alone: dict[str, Any], capfd: pytest.CaptureFixture[str], wraps: bool
) -> None:
    class Measured(Counter):
        def memory_bytes(self) -> int:
            return coracle.BytesMachine.memory_bytes(Counter() if wraps else self) + 100

    with coracle.Node(app_of(Measured), maxmemory="1m", **alone) as node:
        node.client(timeout=60).shard(0).write(b"")
    assert ("does not cover this state machine" in capfd.readouterr().err) == wraps


def test_nodes_and_clients_use_tls(alone: dict[str, Any], tmp_path: Path) -> None:
    request = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=node"
    extensions = " -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    subprocess.run((request + extensions).split(), cwd=tmp_path, check=True)
    tls = {"cert": tmp_path / "cert", "key": tmp_path / "key", "ca": tmp_path / "cert"}
    with coracle.Node(app_of(Counter), tls=tls, **alone) as node:
        assert node.client(timeout=60).shard(0).write(b"") == b"1"
        assert coracle.Client.connect(node.address, timeout=60, tls=tls).shard(0).read() == b"1"
        with pytest.raises(coracle.Unavailable):
            coracle.Client.connect(node.address, timeout=1)


def test_mistakes_are_named(alone: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="shrads"):
        coracle.Node(app_of(Counter), shrads=4, **alone)
    with pytest.raises(TypeError, match="not a subclass"):
        coracle.Node(app_of(str), **alone)
    with pytest.raises(ZeroDivisionError):
        coracle.Node(app_of(lambda shard: Counter(1 // shard)), **alone)
    with pytest.raises(TypeError, match="no restore"):
        coracle.Node(app_of(type("Half", (Counter,), {"restore": coracle.BytesMachine.restore})), **alone)
    with pytest.raises(ValueError, match="HOST:PORT"):
        coracle.Client.connect("db1")
    with coracle.Node(app_of(Counter), **alone) as node:
        client = node.client(timeout=60)
        with pytest.raises(ValueError, match="no shard 2"):
            client.shard(2)
        counter = client.shard(0)
    with pytest.raises(coracle.Unavailable):
        node.client(timeout=0.1)
    monkeypatch.setattr(os, "getpid", lambda: 0)
    with pytest.raises(coracle.CoracleError, match="after forking"):
        counter.read()


def test_the_interpreter_and_a_fork_exit_with_a_running_node(
    tmp_path: Path, free_members: Callable[[int], list[str]]
) -> None:
    program = f"""
import coracle, os, runpy
app = coracle.App().fixed("counter", runpy.run_path({str(EXAMPLE)!r})["Counter"], 1)
node = coracle.Node(app, id=1, data_dir="data", members={free_members(1)})
node.client(timeout=60).shard(0).write(b"")
if os.fork():
    assert os.wait()[1] == 0
"""
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=120).returncode == 0


def test_the_example_counts_exactly_while_each_process_is_killed(
    tmp_path: Path, free_members: Callable[[int], list[str]]
) -> None:
    members = free_members(3)
    peers = [member.split("=")[1] for member in members]

    def start(at: int) -> subprocess.Popen[bytes]:
        command = [sys.executable, EXAMPLE, "node", str(at + 1), str(at), *members]
        process = processes.enter_context(subprocess.Popen(command, cwd=tmp_path))
        processes.callback(process.kill)
        return process

    async def load() -> list[bytes]:
        nodes = [start(at) for at in range(3)]
        client = await coracle.AsyncClient.connect(peers, timeout=120)
        counter = await client.shard(0)
        # A node that was late for the founding votes only after it has caught up.
        replies = [await counter.write(b"") for _ in range(900)]
        for at, node in enumerate(nodes):
            batch = [asyncio.create_task(counter.write(b"")) for _ in range(2700)]
            await batch[100]
            node.kill()
            replies += await asyncio.gather(*batch)
            node.wait()
            start(at)
        return replies

    with ExitStack() as processes:
        assert sorted(map(int, asyncio.run(load()))) == list(range(1, 9001))
        assert subprocess.check_output([sys.executable, EXAMPLE, "add", "1000", *peers]) == b"the counter is 10000\n"


def test_batches_producers_and_writes_keep_their_order(alone: dict[str, Any]) -> None:
    async def produce(address: str) -> list[bytes]:
        client = await coracle.AsyncClient.connect(address, timeout=60)
        counter = await client.shard(0)
        producer = counter.producer(max_in_flight=2)
        await asyncio.gather(*(producer.send(b"") for _ in range(10)))
        await producer.flush()
        replies = await client.propose_batch(0, [b""], replies=True)
        return replies + await asyncio.gather(*(counter.write(b"") for _ in range(500)))

    with coracle.Node(app_of(Counter), **alone) as node:
        client = node.client(timeout=60)
        assert client.propose_batch(0, [b"", b""], replies=True) == [b"1", b"2"]
        assert node.propose_batch(0, [b""]) == []
        with pytest.raises(ValueError, match="empty"):
            client.propose_batch(0, [])
        producer = client.shard(0).producer()
        producer.send(b"")
        producer.flush()
        assert producer.acknowledged == 1
        assert [int(reply) for reply in asyncio.run(produce(node.address))] == list(range(15, 516))


def test_an_interrupted_batch_reports_its_applied_commands(alone: dict[str, Any]) -> None:
    class Fragile(coracle.BytesMachine):
        def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
            return b"%d" % int(command)

        def query(self, request: bytes) -> bytes:
            return b""

    with coracle.Node(app_of(lambda shard: Fragile(), sessions=False), **alone) as node:
        client = node.client(timeout=60)
        for shard, propose_batch in enumerate([client.propose_batch, node.propose_batch]):
            client.shard(shard).read()  # waits until the node leads
            with pytest.raises(coracle.Unknown, match="ValueError") as raised:
                propose_batch(shard, [b"1", b"2", b"no number", b"4"], replies=True)
            assert raised.value.applied == 2
    assert coracle.Unknown("no batch").applied == 0
