"""Nodes and clients in the child of a fork."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import coracle, os, signal, socket

class Echo(coracle.BytesMachine):
    def apply(self, cx, command): return command
    def query(self, request): return request

def start(name):
    with socket.create_server(("127.0.0.1", 0)) as server:
        member = f"1=127.0.0.1:{server.getsockname()[1]}"
    app = coracle.App().fixed("echo", lambda shard: Echo(), 1)
    node = coracle.Node(app, id=1, data_dir=name, members=[member], segment_mib=16)
    echo = node.client(timeout=60).shard(0)
    assert echo.write(b"hello") == b"hello"
    return node, echo

node, echo = start("parent")
if os.fork() == 0:
    signal.alarm(100)
    for call in (lambda: echo.write(b""), lambda: node.leader(0), lambda: node.snapshot(0), node.members):
        try:
            call()
        except coracle.CoracleError as error:
            assert "parent process" in str(error), error
        else:
            raise AssertionError("an inherited object worked")
    assert coracle.Client.connect(node.address, timeout=60).shard(0).write(b"remote") == b"remote"
    start("child")[0].stop()
    node.stop()
else:
    assert os.wait()[1] == 0
    assert echo.write(b"still") == b"still"
"""


def test_inherited_objects_fail_and_a_child_starts_its_own(tmp_path: Path) -> None:
    assert subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, timeout=200).returncode == 0
