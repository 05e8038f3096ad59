"""The interfaces that `App`, `Machine` and `Shard` have superseded, as wrappers around those."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from . import _native
from ._asyncio import result
from ._buffer import Buffer
from ._connection import Connection
from .app import App, Kind, Log, Store, _State
from .feed import _READ_BYTES, FeedInfo, FeedPosition, Retention, Start, _AsyncFollower, _Follower
from .machine import _BaseMachine, _parts
from .producer import _MAX_IN_FLIGHT, AsyncProducer, Producer
from .shards import AsyncShard, Shard
from .versions import Verification

LogInfo = FeedInfo


class StateMachine(_BaseMachine):
    """A `Machine` without gauges, whose `apply` and `Schema.migrate` get no context."""

    @abstractmethod
    def apply(self, payload: bytes) -> Buffer | None:
        """As `Machine.apply`."""


class _MachineKind(Kind):
    """A kind that offers no feed, and whose function also gets the parameters of the shard."""

    def __init__(self, make: Callable[..., _BaseMachine], sessions: object) -> None:
        super().__init__(make)
        self._make = make
        self._sessions = 1 if sessions == "over_old_log" else None if sessions else "never"

    def _describe(self, needs_size: bool) -> dict[str, object]:
        return {
            "make": lambda shard, parameters: _parts(self._make(shard, parameters), needs_size),
            "services": self._services(),
        }


def _app(machines: _State | None, settings: dict[str, Any]) -> tuple[App, bool]:
    """Take `machine`, `sessions` and `kinds` out of the settings. Return their app, and whether it has sessions."""
    machine = settings.pop("machine", None) if machines is None else machines
    sessions = settings.pop("sessions", True)
    if isinstance(sessions, str) and sessions != "over_old_log":
        raise ValueError(f'sessions must be True, False or "over_old_log", not {sessions!r}')
    if isinstance(machine, Store | Log):
        if "maxmemory" in settings or sessions is not True:
            hint = "Store(memory_mib=...)" if isinstance(machine, Store) else "Log(Retention(max_bytes=...))"
            raise ValueError(f"a {type(machine).__name__} takes neither sessions nor maxmemory; use {hint}")
        fixed = Kind(machine)
    elif callable(machine):
        fixed = _MachineKind(lambda shard, _: machine(shard), sessions)
    else:
        raise TypeError(f"a node needs a coracle.App, not {type(machine).__name__}")
    app = App()
    # The fixed shards have no name, and the setting `shards` gives their number.
    app._fixed.append(("", fixed, None))
    for name, kind in (settings.pop("kinds", None) or {}).items():
        app._kinds[name] = Kind(kind) if isinstance(kind, Store | Log) else _MachineKind(kind, sessions)
    return app, bool(sessions)


def _propose(client: Connection, shard: int, payload: Buffer) -> _native.Call[bytes]:
    send = client._client.write if client._sessions is None or client._sessions else client._client.propose
    return send(shard, payload)


class _ClientMethods(Connection):
    """The methods of `Client` that `create` and `Shard` have superseded."""

    def propose(self, shard: int, payload: Buffer) -> bytes:
        return _propose(self, shard, payload).wait()

    def query(self, shard: int, request: Buffer, *, staleness: float | None = None) -> bytes:
        return self._client.query(shard, request, staleness).wait()

    def producer(self, shard: int, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> Producer:
        return Shard(self, shard, "bytes").producer(max_in_flight=max_in_flight)

    def verify(self, shard: int) -> Verification:
        return Shard(self, shard, "bytes").verify()

    def create_shard(self, name: str, kind: str, *, parameters: Buffer = b"", replicas: int | None = None) -> int:
        return self._client.catalog().create(name, kind, parameters, replicas).wait()


class _AsyncClientMethods(Connection):
    """The methods of `AsyncClient` that `create` and `AsyncShard` have superseded."""

    async def propose(self, shard: int, payload: Buffer) -> bytes:
        return await result(_propose(self, shard, payload))

    async def query(self, shard: int, request: Buffer, *, staleness: float | None = None) -> bytes:
        return await result(self._client.query(shard, request, staleness))

    def producer(self, shard: int, *, max_in_flight: int | None = _MAX_IN_FLIGHT) -> AsyncProducer:
        return AsyncShard(self, shard, "bytes").producer(max_in_flight=max_in_flight)

    async def verify(self, shard: int) -> Verification:
        return await AsyncShard(self, shard, "bytes").verify()

    async def create_shard(self, name: str, kind: str, *, parameters: Buffer = b"", replicas: int | None = None) -> int:
        return await result(self._client.catalog().create(name, kind, parameters, replicas))


@dataclass(frozen=True, slots=True)
class LogEntry:
    """A committed command in the log of a shard."""

    index: int
    """Increases from one entry to the next, with gaps. To continue after this entry, start at `index + 1`."""
    payload: bytes


def _entry(index: int, payload: bytes, _history: int) -> LogEntry:
    return LogEntry(index, payload)


class LogEntries(list[LogEntry]):
    """The result of `LogClient.read`. To continue, read from `position` or `next_index`."""

    def __init__(self, entries: Iterable[tuple[int, bytes]], next_index: int, history: int = 0) -> None:
        super().__init__(LogEntry(*entry) for entry in entries)
        self.next_index = next_index
        self.position = FeedPosition(history, next_index)


class Follower(_Follower[LogEntry]):
    """Superseded by `Events`."""

    _item = staticmethod(_entry)


class AsyncFollower(_AsyncFollower[LogEntry]):
    """Superseded by `AsyncEvents`."""

    _item = staticmethod(_entry)


class LogClient:
    """Superseded by `Shard`."""

    def __init__(self, client: Connection, *, staleness: float | None = None) -> None:
        self._client = client
        self.__staleness = staleness

    def __shard(self, shard: int) -> Shard:
        return Shard(self._client, shard, "log", self.__staleness)

    def append(self, shard: int, payload: Buffer) -> int:
        return int(self.__shard(shard).write(payload))

    def read(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> LogEntries:
        return LogEntries(*self.__shard(shard)._read_feed(start, max_bytes).wait())

    def follow(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> Follower:
        return Follower(self.__shard(shard)._follow(start, max_bytes).wait(), self._client)

    def info(self, shard: int) -> LogInfo:
        return self.__shard(shard).feed_info()

    def trim(self, shard: int, before: int) -> None:
        self.__shard(shard).trim(before)

    def set_retention(self, shard: int, retention: Retention | None) -> None:
        self.__shard(shard).set_retention(retention)

    def store_position(self, shard: int, name: str, next_index: int) -> None:
        self.__shard(shard).store_position(name, next_index)

    def remove_position(self, shard: int, name: str) -> None:
        self.__shard(shard).remove_position(name)


class AsyncLogClient:
    """Superseded by `AsyncShard`."""

    def __init__(self, client: Connection, *, staleness: float | None = None) -> None:
        self._client = client
        self.__staleness = staleness

    def __shard(self, shard: int) -> AsyncShard:
        return AsyncShard(self._client, shard, "log", self.__staleness)

    async def append(self, shard: int, payload: Buffer) -> int:
        return int(await self.__shard(shard).write(payload))

    async def read(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> LogEntries:
        return LogEntries(*await result(self.__shard(shard)._read_feed(start, max_bytes)))

    async def follow(self, shard: int, start: Start = "first", *, max_bytes: int = _READ_BYTES) -> AsyncFollower:
        return AsyncFollower(await result(self.__shard(shard)._follow(start, max_bytes)), self._client)

    async def info(self, shard: int) -> LogInfo:
        return await self.__shard(shard).feed_info()

    async def trim(self, shard: int, before: int) -> None:
        await self.__shard(shard).trim(before)

    async def set_retention(self, shard: int, retention: Retention | None) -> None:
        await self.__shard(shard).set_retention(retention)

    async def store_position(self, shard: int, name: str, next_index: int) -> None:
        await self.__shard(shard).store_position(name, next_index)

    async def remove_position(self, shard: int, name: str) -> None:
        await self.__shard(shard).remove_position(name)
