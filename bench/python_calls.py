"""Measures the processor time of a Python machine on its leader, and of calls through asyncio.

Install the package first: pip install ./python
"""

import asyncio
import multiprocessing
import socket
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection

import coracle

ROUNDS = 7
IN_FLIGHT = 1000


@dataclass
class Line:
    product: str
    count: int


@dataclass
class Counter(coracle.Machine):
    total: int = 0

    def apply(self, cx: coracle.Context, command: int) -> int:
        self.total += command
        return self.total

    def query(self, tables: coracle.Tables, query: None) -> int:
        return self.total


@dataclass
class Till(coracle.Machine):
    total: int = 0

    def apply(self, cx: coracle.Context, command: list[Line]) -> int:
        self.total += sum(line.count for line in command)
        return self.total

    def query(self, tables: coracle.Tables, query: None) -> int:
        return self.total


def run_node(pipe: Connection, data_dir: str, address: str) -> None:
    """Run the only node, and report its processor time whenever the pipe asks."""
    app = coracle.App().fixed("counter", Counter, 1).fixed("till", Till, 1)
    with coracle.Node(app, id=1, data_dir=data_dir, members=[f"1={address}"]):
        while pipe.recv():
            pipe.send(time.process_time())


def leader_time(pipe: Connection, shard: coracle.Shard, command: object, count: int) -> float:
    pipe.send(True)
    before: float = pipe.recv()
    with shard.producer() as producer:
        for _ in range(count):
            producer.send(command)
    pipe.send(True)
    after: float = pipe.recv()
    return (after - before) / count


async def loop_time(call: Callable[[], Awaitable[object]], batches: int) -> float:
    before = time.thread_time()
    for _ in range(batches):
        await asyncio.gather(*(call() for _ in range(IN_FLIGHT)))
    return (time.thread_time() - before) / (batches * IN_FLIGHT)


async def empty() -> None:
    pass


async def compare_with_empty(address: str, shard: int, command: object, batches: int) -> str:
    async with await coracle.AsyncClient.connect(address, timeout=60) as client:
        handle = await client.shard(shard)
        rounds = []
        for _ in range(ROUNDS):
            rounds.append((await loop_time(lambda: handle.write(command), batches), await loop_time(empty, 20)))
    calls, floor = (statistics.median(times) * 1e6 for times in zip(*rounds, strict=True))
    return f"{calls:.1f} us for a call through asyncio, and {floor:.1f} us for an empty one"


def main() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    pipe, other_end = multiprocessing.Pipe()
    order = [Line(f"product-{at}", 1) for at in range(100)]
    with tempfile.TemporaryDirectory() as data_dir:
        node = multiprocessing.Process(target=run_node, args=(other_end, data_dir, address))
        node.start()
        try:
            client = coracle.Client.connect(address, timeout=60)
            for shard, (name, command, batches) in enumerate([("a number", 1, 20), ("100 dataclasses", order, 1)]):
                times = [leader_time(pipe, client.shard(shard), command, 5000 * batches) for _ in range(ROUNDS)]
                print(f"{name}: {statistics.median(times) * 1e6:.1f} us on the leader")
                print(f"{name}: {asyncio.run(compare_with_empty(address, shard, command, batches))}")
        finally:
            pipe.send(False)
            node.join()


if __name__ == "__main__":
    main()
