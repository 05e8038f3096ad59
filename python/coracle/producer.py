"""Producers: streams of commands that are applied exactly once and in order."""

from __future__ import annotations

import asyncio
import threading

from . import _native
from ._asyncio import result


class Producer:
    """Sends commands to one shard in batches. Made by `Client.producer`."""

    def __init__(self, producer: _native.Producer) -> None:
        self._producer = producer
        self._lock = threading.Lock()

    @property
    def acknowledged(self) -> int:
        """The number of commands that are known to be applied, also after a failure."""
        return self._producer.acknowledged()

    def send(self, command: bytes) -> None:
        """Queue a command. This waits only while too many are in flight."""
        with self._lock:
            self._producer.send(command).wait()

    def flush(self) -> None:
        """Wait until all commands are applied."""
        with self._lock:
            self._producer.flush().wait()


class AsyncProducer:
    """`Producer` for asyncio."""

    def __init__(self, producer: _native.Producer) -> None:
        self._producer = producer
        self._lock = asyncio.Lock()

    @property
    def acknowledged(self) -> int:
        """As `Producer.acknowledged`."""
        return self._producer.acknowledged()

    async def send(self, command: bytes) -> None:
        """As `Producer.send`."""
        async with self._lock:
            await result(self._producer.send(command))

    async def flush(self) -> None:
        """As `Producer.flush`."""
        async with self._lock:
            await result(self._producer.flush())
