"""The feed of a shard: its settings, its events, and the iterators that follow it."""

from __future__ import annotations

import asyncio
import operator
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Literal, NamedTuple, TypeVar

from . import _native
from ._asyncio import result
from ._connection import Connection

if TYPE_CHECKING:
    from typing_extensions import Self

_T = TypeVar("_T")


def _unsigned(name: str, number: int) -> int:
    if not 0 <= operator.index(number) < 1 << 64:
        raise ValueError(f"{name} must be between 0 and 2**64 - 1, not {number}")
    return number


@dataclass(frozen=True)
class Retention:
    """How much of its feed a shard keeps. The default keeps everything until it is trimmed."""

    max_bytes: int | None = None
    """The size limit. An event counts as the length of its value plus 16 bytes."""
    max_age: float | None = None
    """The age in seconds at which events are dropped."""
    when_full: Literal["drop_oldest", "refuse"] = "drop_oldest"
    """What happens at the size limit. With `"refuse"`, writes raise `LogFull`."""
    spares_unread: bool = False
    """Whether stored positions hold their events beyond the size limit, as under a kind's default."""

    def __post_init__(self) -> None:
        if self.max_bytes is not None:
            _unsigned("max_bytes", self.max_bytes)
        if not isinstance(self.max_age, int | float | None):
            raise TypeError(f"max_age must be a number of seconds, not {type(self.max_age).__name__}")
        if self.when_full not in ("drop_oldest", "refuse"):
            raise ValueError(f'when_full must be "drop_oldest" or "refuse", not {self.when_full!r}')


def _limits(retention: Retention) -> _native._Limits:
    if not isinstance(retention, Retention):
        raise TypeError(f"retention must be a coracle.Retention, not {type(retention).__name__}")
    return retention.max_bytes, retention.max_age, retention.when_full == "refuse", retention.spares_unread


@dataclass(frozen=True)
class Stored:
    """Starts a reader at the position stored under `name`, or at the oldest event if there is none."""

    name: str


class FeedPosition(NamedTuple):
    """How far a reader has read. One that resumes here raises `RolledBack` if events before it were undone."""

    history: int
    """Changes with each restore or recovery of the shard."""
    next: int
    """The lowest number that was not read yet."""


Start = Literal["first", "last", "end"] | int | datetime | Stored | FeedPosition
"""Where a reader starts: at the oldest or newest event, after the newest, or at a number, time or position."""


def _start(start: Start) -> tuple[str, object]:
    match start:
        case "first" | "last" | "end":
            return str(start), None
        case int():
            return "index", _unsigned("an index", start)
        case datetime():
            # Not every earlier time has a timestamp, and no event is that old.
            return "time", max(start.timestamp(), 0) if start.year >= 1970 else 0
        case Stored(name):
            return "stored", name
        case FeedPosition(history, number):
            return "position", (_unsigned("a history", history), _unsigned("an index", number))
    error = ValueError if isinstance(start, str) else TypeError
    raise error(
        f'start must be "first", "last", "end", a number, a FeedPosition, a datetime or Stored(name), not {start!r}'
    )


@dataclass(frozen=True, slots=True)
class Event:
    """An event in the feed of a shard, or a record in a `Log`."""

    number: int
    """A machine's events count from 1. The numbers in a log have gaps."""
    value: Any
    """A plain value from a typed machine, and otherwise bytes."""
    history: int = field(default=0, compare=False)
    """An event that has survived a restore is the same in both histories."""

    @property
    def position(self) -> FeedPosition:
        """The position from which to resume after this event."""
        return FeedPosition(self.history, self.number + 1)


@dataclass(frozen=True)
class FeedInfo:
    """The state of a shard's feed."""

    first: int
    """The lowest number from which the feed can be read."""
    end: int
    """The number after the newest event. It equals `first` if no event is kept."""
    bytes: int
    """The size of the feed, as it counts towards `Retention.max_bytes`."""
    retention: Retention
    """The retention in effect."""
    positions: dict[str, int]
    """The stored positions by name."""


def _info(first: int, end: int, size: int, limits: _native._Limits, positions: list[tuple[str, int]]) -> FeedInfo:
    max_bytes, max_age, refuses, spares_unread = limits
    retention = Retention(max_bytes, max_age, "refuse" if refuses else "drop_oldest", spares_unread)
    return FeedInfo(first, end, size, retention, dict(positions))


class _BaseFollower(Generic[_T]):
    _item: Callable[..., _T]

    def __init__(self, follower: _native.Follower | _native.Items, client: Connection) -> None:
        self._follower = follower
        self.__client = client
        client._followers.add(self)

    def _end(self) -> None:
        self._follower.close()

    def _fill(self) -> _native.Call[bool]:
        # This raises if the client is closed, or belongs to the parent process.
        _ = self.__client._client
        return self._follower.fill()


class _Follower(_BaseFollower[_T]):
    def __init__(self, follower: _native.Follower | _native.Items, client: Connection) -> None:
        super().__init__(follower, client)
        self._lock = threading.Lock()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> _T:
        with self._lock:
            while (event := self._follower.take()) is None:
                if not self._fill().wait():
                    raise StopIteration
            return self._item(*event)

    def close(self) -> None:
        """End the iteration, even if another thread is waiting for an event. Closing it again does nothing."""
        self._follower.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class _AsyncFollower(_BaseFollower[_T]):
    def __init__(self, follower: _native.Follower | _native.Items, client: Connection) -> None:
        super().__init__(follower, client)
        self._lock = asyncio.Lock()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> _T:
        async with self._lock:
            while (event := self._follower.take()) is None:
                if not await result(self._fill()):
                    raise StopAsyncIteration
            return self._item(*event)

    async def close(self) -> None:
        """As `Events.close`."""
        self._follower.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class Events(_Follower[Event]):
    """Iterates over the events of a shard, and waits for new ones. Made by `Shard.follow`.

    After `Unavailable` or an interrupted wait, iterate again to continue. A `with` block closes it.
    """

    def __init__(self, follower: _native.Follower, client: Connection, decode: Callable[..., Event]) -> None:
        super().__init__(follower, client)
        self._item = decode


class AsyncEvents(_AsyncFollower[Event]):
    """`Events` for asyncio. Cancelling a wait loses no event. An `async with` block closes it."""

    def __init__(self, follower: _native.Follower, client: Connection, decode: Callable[..., Event]) -> None:
        super().__init__(follower, client)
        self._item = decode
