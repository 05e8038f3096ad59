"""Fixtures."""

import socket
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest


@pytest.fixture
def free_members() -> Callable[[int], list[str]]:
    """A function that returns the member entries of that many nodes, on free ports."""

    def members(count: int) -> list[str]:
        with ExitStack() as stack:
            servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
            ports = [server.getsockname()[1] for server in servers]
        return [f"{id}=127.0.0.1:{port}" for id, port in enumerate(ports, 1)]

    return members


@pytest.fixture
def alone(tmp_path: Path, free_members: Callable[[int], list[str]]) -> dict[str, Any]:
    """The settings of a cluster with one node."""
    return {"id": 1, "data_dir": tmp_path / 'my "däta" 🛶', "members": free_members(1)}
