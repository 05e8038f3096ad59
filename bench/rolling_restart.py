#!/usr/bin/env python3
"""Measures the longest pause of writes during a rolling restart that follows the manual.

Three nodes run in their own network namespaces, on links of limited bandwidth. Each node stays down
until the others have discarded the log that it lacks, so it has to receive all data again.

Run it as root, after `cargo build --release`. It needs `ip`, `tc` and `unshare`.
"""

import argparse
import binascii
import itertools
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

NODES = (1, 2, 3)
SHARDS = 16
VALUE_BYTES = 4096


def host(node: int) -> str:
    return f"10.77.0.{node}"


def run(line: str) -> None:
    subprocess.run(line.split(), check=True)


def tag_of(shard: int) -> str:
    """Returns a hash tag whose slot belongs to `shard`."""
    tags = (f"t{number}" for number in itertools.count())
    return next(t for t in tags if binascii.crc_hqx(t.encode(), 0) % 16384 * SHARDS >> 14 == shard)


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)


class Client:
    """A client of one shard, which follows redirects and retries."""

    def __init__(self) -> None:
        self.hosts = itertools.cycle(map(host, NODES))
        self.socket: socket.socket | None = None

    def call(self, commands: list[bytes]) -> bytes:
        """Repeats `commands` until all succeed, and returns the last reply."""
        leader = None
        while True:
            try:
                if self.socket is None:
                    self.socket = socket.create_connection((leader or next(self.hosts), 7001), 5)
                    self.input = self.socket.makefile("rb")
                self.socket.sendall(b"".join(commands))
                replies = [self.reply() for _ in commands]
                errors = [reply for reply in replies if not reply or reply.startswith(b"-")]
                if not errors:
                    return replies[-1]
                moved = errors[0].startswith(b"-MOVED")
                leader = errors[0].split()[2].split(b":")[0].decode() if moved else None
            except OSError:
                leader = None
            self.socket = None
            time.sleep(0.002)

    def reply(self) -> bytes:
        line = self.input.readline()
        return (self.input.readline() if line[:1] == b"$" and line[1:2] != b"-" else line).strip()


class Writer(threading.Thread):
    """Writes to one shard, and records the longest time between two acknowledgements."""

    def __init__(self, shard: int) -> None:
        super().__init__(daemon=True)
        self.tag, self.writes, self.pause, self.is_stopping = tag_of(shard), 0, 0.0, False
        self.start()

    def run(self) -> None:
        client, last = Client(), time.monotonic()
        while not self.is_stopping:
            key = f"{{{self.tag}}}w{self.writes}".encode()
            client.call([encode(b"SET", key, key.ljust(256, b"."))])
            self.writes += 1
            self.pause, last = max(self.pause, time.monotonic() - last), time.monotonic()
            time.sleep(0.005)

    def count_lost(self) -> int:
        keys = [f"{{{self.tag}}}w{number}".encode() for number in range(self.writes)]
        client, parts = Client(), (keys[at : at + 500] for at in range(0, len(keys), 500))
        return len(keys) - sum(int(client.call([encode(b"EXISTS", *it)])[1:]) for it in parts)


class Cluster:
    def __init__(self, programs: Path, directory: Path) -> None:
        self.programs, self.directory = programs, directory
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        run("mount -t tmpfs none /run")
        run("ip link add hub up type bridge")
        run(f"ip address add {host(254)}/24 dev hub")
        for node in NODES:
            run(f"ip netns add n{node}")
            run(f"ip link add v{node} master hub up type veth peer name eth0 netns n{node}")
            run(f"ip -n n{node} address add {host(node)}/24 dev eth0")
            run(f"ip -n n{node} link set eth0 up")
            run(f"ip -n n{node} link set lo up")

    def throttle(self, mbit: int) -> None:
        """Limits what each node sends and what it receives."""
        limit = f"root tbf rate {mbit}mbit burst 256kb latency 20ms"
        for node in NODES:
            run(f"tc qdisc add dev v{node} {limit}")
            run(f"tc -n n{node} qdisc add dev eth0 {limit}")

    def start(self, node: int) -> None:
        line = (
            f"ip netns exec n{node} {self.programs}/coracle serve --id {node} --shards {SHARDS} "
            f"--data-dir {self.directory}/{node} --admin {host(node)}:9001 --maxmemory 0 "
            "--keep-log-s 0 --keep-log-mib 0 --log-memory-mib 1 --insecure"
        )
        members = [f"--member={it}={host(it)}:7001,{host(it)}:8001" for it in NODES]
        with open(self.directory / f"{node}.log", "ab") as log:
            self.nodes[node] = subprocess.Popen(line.split() + members, stderr=log)

    def stop(self, node: int) -> None:
        self.nodes[node].terminate()
        self.nodes.pop(node).wait()

    def ctl(self, line: str) -> None:
        admin = ",".join(f"{host(node)}:9001" for node in self.nodes)
        command = f"{self.programs}/coraclectl --admin {admin} --timeout-s 3600 {line}"
        subprocess.run(command.split(), check=True, capture_output=True)

    def received_mib(self, node: int) -> int:
        line = f"ip netns exec n{node} cat /sys/class/net/eth0/statistics/rx_bytes"
        return int(subprocess.check_output(line.split())) >> 20


def preload(mib: int) -> None:
    value, batches = os.urandom(VALUE_BYTES), (mib << 20) // VALUE_BYTES // SHARDS // 128
    for shard in range(SHARDS):
        client, tag = Client(), tag_of(shard)
        for batch in range(batches):
            keys = (f"{{{tag}}}{batch}-{number}".encode() for number in range(128))
            client.call([encode(b"SET", key, value) for key in keys])


def measure(cluster: Cluster, options: argparse.Namespace) -> None:
    for node in NODES:
        cluster.start(node)
    cluster.ctl("health --wait")
    preload(options.mib)
    cluster.ctl("health --wait")
    cluster.throttle(options.mbit)
    writers, began = [Writer(shard) for shard in range(SHARDS)], time.monotonic()

    def report(step: str) -> None:
        pause = max(writer.pause for writer in writers)
        print(f"{time.monotonic() - began:4.0f} s  longest pause {pause:6.3f} s  {step}", flush=True)

    before = {node: cluster.received_mib(node) for node in NODES}
    for node in NODES:
        if not options.without_check:
            cluster.ctl(f"health --safe-to-stop {node} --wait")
        report(f"stopping node {node}")
        cluster.ctl(f"drain {node}")
        time.sleep(1)
        cluster.stop(node)
        time.sleep(3)
        report(f"node {node} is down")
        for other in cluster.nodes:
            cluster.ctl(f"snapshot --node {other}")
        time.sleep(3)
        report(f"starting node {node}")
        cluster.start(node)
        time.sleep(5)
    cluster.ctl("health --wait")
    cluster.ctl("transfer --spread")
    for writer in writers:
        writer.is_stopping = True
    for writer in writers:
        writer.join()
    received = [cluster.received_mib(node) - before[node] for node in NODES]
    writes, lost = sum(it.writes for it in writers), sum(it.count_lost() for it in writers)
    report(f"done: {writes} writes, {lost} lost; the nodes received {received} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, default=Path("target/release"), help="the programs")
    parser.add_argument("--mib", type=int, default=1024, help="size of the data")
    parser.add_argument("--mbit", type=int, default=200, help="bandwidth of each link")
    parser.add_argument("--without-check", action="store_true", help="skip --safe-to-stop")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv, "--inside"])
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(options.bin.resolve(), Path(directory))
        try:
            measure(cluster, options)
        finally:
            for process in cluster.nodes.values():
                process.kill()
                process.wait()


if __name__ == "__main__":
    main()
