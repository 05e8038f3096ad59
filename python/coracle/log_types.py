"""The settings of a log, and the arguments and results of its clients."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from . import _native


def _unsigned(name: str, number: int) -> int:
    if not 0 <= operator.index(number) < 1 << 64:
        raise ValueError(f"{name} must be between 0 and 2**64 - 1, not {number}")
    return number


@dataclass(frozen=True)
class Retention:
    """How much of its log a shard keeps. The default keeps everything until it is trimmed."""

    max_bytes: int | None = None
    """The size limit. An entry counts as the length of its payload plus 16 bytes."""
    max_age: float | None = None
    """The age in seconds at which entries are dropped."""
    when_full: Literal["drop_oldest", "refuse"] = "drop_oldest"
    """What happens at the size limit. With `"refuse"`, proposals raise `LogFull`."""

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
    return retention.max_bytes, retention.max_age, retention.when_full == "refuse"


@dataclass(frozen=True)
class Log:
    """Shards that are only logs. Pass it to `Node` in place of a function that makes state machines."""

    retention: Retention = Retention()
    """The retention of the shards that have none of their own."""


@dataclass(frozen=True)
class Stored:
    """Starts a reader at the position stored under `name`, or at the oldest entry if there is none."""

    name: str


Start = Literal["first", "last", "end"] | int | datetime | Stored
"""Where a reader starts: at the oldest or newest entry, after the newest, or at an index, time or stored position."""


def _start(start: Start) -> tuple[str, object]:
    match start:
        case "first" | "last" | "end":
            return str(start), None
        case int():
            return "index", _unsigned("an index", start)
        case datetime():
            # Not every earlier time has a timestamp, and no entry is that old.
            return "time", max(start.timestamp(), 0) if start.year >= 1970 else 0
        case Stored(name):
            return "stored", name
    error = ValueError if isinstance(start, str) else TypeError
    raise error(f'start must be "first", "last", "end", an index, a datetime or Stored(name), not {start!r}')


@dataclass(frozen=True, slots=True)
class LogEntry:
    """A committed command in the log of a shard."""

    index: int
    """Increases from one entry to the next, with gaps. To continue after this entry, start at `index + 1`."""
    payload: bytes


class LogEntries(list[LogEntry]):
    """The result of `LogClient.read`. To continue, read from `next_index`."""

    def __init__(self, entries: Iterable[tuple[int, bytes]], next_index: int) -> None:
        super().__init__(LogEntry(*entry) for entry in entries)
        self.next_index = next_index


@dataclass(frozen=True)
class LogInfo:
    """The state of a shard's log."""

    first: int
    """The lowest index from which the log can be read."""
    end: int
    """The index after the newest entry. It equals `first` if no entry is kept."""
    bytes: int
    """The size of the log, as it counts towards `Retention.max_bytes`."""
    retention: Retention
    """The retention in effect."""
    positions: dict[str, int]
    """The stored positions by name."""


def _info(first: int, end: int, size: int, limits: _native._Limits, positions: list[tuple[str, int]]) -> LogInfo:
    max_bytes, max_age, refuses = limits
    retention = Retention(max_bytes, max_age, "refuse" if refuses else "drop_oldest")
    return LogInfo(first, end, size, retention, dict(positions))
