"""The tables of a machine, and the calls that read them."""

from __future__ import annotations

import typing
from collections.abc import Iterator, Mapping
from typing import Any, Generic, TypeVar

from . import _native
from ._types import compile_type, without_aliases

_K = TypeVar("_K")
_V = TypeVar("_V")

_NAME_BYTES_MAX = 255
# The descriptions of the keys that Rust calls `i128`, `String`, `Vec<u8>` and `bool`.
_KEY_LETTERS = {int: "o", str: "s", bytes: "v", bool: "?"}
# A scan doubles its pages up to this many rows, so that taking only the first row is cheap.
_PAGE_ROWS_MAX = 256


class Table(Generic[_K, _V]):
    """The name and the types of an ordered table, as in `Table[str, int]("balances")`. Each shard has its own rows.

    A key is an `int`, a `str`, `bytes`, a `bool`, or a tuple of those. List the table in `Machine.TABLES`.
    """

    def __init__(self, name: str) -> None:
        if not 1 <= len(name.encode()) <= _NAME_BYTES_MAX:
            raise ValueError(f"the name of a table has 1 to {_NAME_BYTES_MAX} bytes, not {len(name.encode())}")
        self.name = name

    def __repr__(self) -> str:
        return f"Table({self.name!r})"

    def _compile(self) -> _native.Table:
        # `Generic` records the types only after the constructor.
        if not (arguments := typing.get_args(getattr(self, "__orig_class__", None))):
            raise TypeError(f"{self!r} needs the types of its keys and values, as in Table[str, int]({self.name!r})")
        key = without_aliases(arguments[0])
        is_tuple = typing.get_origin(key) is tuple and len(typing.get_args(key)) > 1
        parts = [without_aliases(part) for part in typing.get_args(key)] if is_tuple else [key]
        if not all(part in _KEY_LETTERS for part in parts):
            raise TypeError(f"a key of {self!r} must be int, str, bytes, bool or a tuple of those, not {key!r}")
        values = _native.Type(f"a row of {self!r}", *compile_type(arguments[1], True))
        return _native.Table(self.name, "".join(_KEY_LETTERS[part] for part in parts), values)


class _Declared(dict[Table[Any, Any], _native.Table]):
    def __missing__(self, table: object) -> _native.Table:
        raise TypeError(f"{table!r} is not in the TABLES of this machine")


class Tables:
    """Reads the tables of a shard. It works only during the call that receives it.

    Each read returns a new object, so a change to that counts only once you insert it.
    """

    __slots__ = ("_last_write", "_tables")

    def __init__(self, tables: Mapping[Table[Any, Any], _native.Table]) -> None:
        self._tables = _Declared(tables)
        self._last_write = object()
        """Is replaced by each write, so that a scan knows when the rows that it has read ahead may be outdated."""

    def get(self, table: Table[_K, _V], key: _K) -> _V | None:
        """Return the value of `key`, or `None`."""
        value: _V | None = self._tables[table].get(key)
        return value

    def contains(self, table: Table[_K, _V], key: _K) -> bool:
        """Return whether `key` has a value."""
        return self._tables[table].contains(key)

    def range(
        self, table: Table[_K, _V], start: _K | None = None, end: _K | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[_K, _V]]:
        """Iterate over the keys and values from `start` on and before `end`, in the order of the keys.

        The rows are read on demand. Bound their number, because the shard waits meanwhile.
        """
        rows = self._tables[table]
        first, last = b"" if start is None else rows.prefix(start), None if end is None else rows.prefix(end)
        return self._scan(rows, first, last, reverse)

    def prefixed(self, table: Table[_K, _V], *first: object, reverse: bool = False) -> Iterator[tuple[_K, _V]]:
        """Like `range`, for the rows whose keys are tuples that start with these parts."""
        rows = self._tables[table]
        start = rows.prefix(first)
        kept = start.rstrip(b"\xff")
        return self._scan(rows, start, kept[:-1] + bytes([kept[-1] + 1]) if kept else None, reverse)

    def _scan(self, rows: _native.Table, start: bytes, end: bytes | None, reverse: bool) -> Iterator[tuple[Any, Any]]:
        limit = 1
        while page := rows.page(start, end, reverse, limit):
            read_after, limit = self._last_write, min(2 * limit, _PAGE_ROWS_MAX)
            for encoded, key, value in page:
                yield key, value
                start, end = (start, encoded) if reverse else (encoded + b"\0", end)
                if self._last_write is not read_after:
                    limit = 1
                    break
