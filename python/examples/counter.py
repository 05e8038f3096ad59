"""A replicated counter on bytes.

python counter.py node ID DIR MEMBER...     one node of a cluster
python counter.py add COUNT PEER...         a client that increments COUNT times
"""

import asyncio
import sys

import coracle


class Counter(coracle.BytesMachine):
    def __init__(self, shard: int) -> None:
        self.total = 0

    def apply(self, cx: coracle.BytesContext, command: bytes) -> bytes:
        self.total += 1
        return b"%d" % self.total

    def query(self, request: bytes) -> bytes:
        return b"%d" % self.total

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, snapshot: bytes) -> None:
        self.total = int(snapshot)


async def add(count: int, peers: list[str]) -> None:
    async with await coracle.AsyncClient.connect(peers, timeout=60) as client:
        counter = await client.shard(0)
        for left in range(count, 0, -500):
            await asyncio.gather(*(counter.write(b"+1") for _ in range(min(left, 500))))
        print("the counter is", int(await counter.read()))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["node", node_id, data_dir, *members]:
            app = coracle.App().fixed("counter", Counter, shards=1)
            coracle.Node(app, id=int(node_id), data_dir=data_dir, members=members).serve_forever()
        case ["add", count, *peers]:
            asyncio.run(add(int(count), peers))
        case _:
            sys.exit(__doc__)
