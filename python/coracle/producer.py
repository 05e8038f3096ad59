"""Producers: streams of commands that are applied exactly once and in order."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

from . import _native
from ._asyncio import result
from .errors import CoracleError

_MAX_IN_FLIGHT = 65536


class _BaseProducer:
    def __init__(self, producer: _native.Producer, typed: _native.Typed | None) -> None:
        self._typed = typed
        self._open: _native.Producer | None = producer
        self._acknowledged_at_close = 0

    @property
    def _producer(self) -> _native.Producer:
        if self._open is None:
            raise CoracleError("this producer is closed")
        return self._open

    @property
    def acknowledged(self) -> int:
        """The number of commands that are known to be applied, also after a failure."""
        producer = self._open
        return self._acknowledged_at_close if producer is None else producer.acknowledged()

    def index_of(self, position: int) -> int | None:
        """Return the log index of an acknowledged command, which in a log is the number of the record.

        The first command sent has position 0. The result is `None` if the command is not in the last 4,096 acknowledged
        batches, or if a reply was lost and the shard could not be asked again. The producer must be open.
        """
        return self._producer.index_of(position)

    def _send(self, command: Any) -> _native.Call[int]:
        return self._producer.send(self._typed.encode(command) if self._typed else command)

    def _release(self) -> None:
        self._acknowledged_at_close = self.acknowledged
        self._open = None


class Producer(_BaseProducer):
    """Sends commands to one shard in batches. Made by `Shard.producer`. A `with` block closes it."""

    def __init__(self, producer: _native.Producer, typed: _native.Typed | None) -> None:
        super().__init__(producer, typed)
        self._lock = threading.Lock()

    def send(self, command: object) -> None:
        """Queue a command. This waits only while too many are in flight."""
        with self._lock:
            self._send(command).wait()

    def flush(self) -> None:
        """Wait until all commands are applied.

        Raises `Refused` if the machine has refused a command since the last flush. The other commands are applied, and
        the producer stays usable.
        """
        with self._lock:
            self._producer.flush().wait()

    def close(self) -> None:
        """Flush, and close the producer even if that fails. Closing it again does nothing."""
        with self._lock:
            try:
                if self._open is not None:
                    self._open.flush().wait()
            finally:
                self._release()

    def __enter__(self) -> Producer:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncProducer(_BaseProducer):
    """`Producer` for asyncio. An `async with` block closes it."""

    def __init__(self, producer: _native.Producer, typed: _native.Typed | None) -> None:
        super().__init__(producer, typed)
        self._lock = asyncio.Lock()

    async def send(self, command: object) -> None:
        """As `Producer.send`."""
        async with self._lock:
            await result(self._send(command))

    async def flush(self) -> None:
        """As `Producer.flush`."""
        async with self._lock:
            await result(self._producer.flush())

    async def close(self) -> None:
        """As `Producer.close`."""
        async with self._lock:
            try:
                if self._open is not None:
                    await result(self._open.flush())
            finally:
                self._release()

    async def __aenter__(self) -> AsyncProducer:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
