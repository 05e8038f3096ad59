"""Does for annotations what serde does for Rust's types.

The native module knows only plain values: `None`, booleans, numbers, strings, bytes, lists, tuples and dicts.
`writer_of` tells it how to write any other object, and `compile_type` how to check a value and read it back.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import keyword
import re
import types
import typing
from collections import abc
from collections.abc import Callable
from copy import deepcopy
from datetime import date, datetime, time
from decimal import Decimal
from functools import cache, partial
from typing import Any, NamedTuple
from uuid import UUID

from . import _native

Read = Callable[[Any], Any]

# The purposes of an encoding. A stored value leaves out the fields that are `None` by default and unset, so that an
# older release can read it. A command is compared without any defaults, so that a later release recognizes it.
_SENT, _STORED, _COMPARED = range(3)

# The nodes of a shape, as `engine/codec/src/format/shape.rs` specifies them. The number 0 is an unknown part.
_UNKNOWN = 0
_UNIT, _BOOL, _FLOAT, _TEXT, _BYTES, _OPTION, _SEQUENCE, _MAP, _TUPLE, _STRUCT, _ENUM = (
    0,
    1,
    3,
    5,
    6,
    8,
    10,
    11,
    12,
    13,
    16,
)
_OPTIONAL_MEMBER, _REQUIRED_MEMBER = 2, 3

_Node = list[int | str]
_INTEGER: _Node = [7, 16, 1, 1]
_SCALARS: dict[Any, _Node] = {type(None): [_UNIT], bool: [_BOOL], int: _INTEGER, str: [_TEXT]}

_COLLECTIONS: dict[Any, Callable[[Any], Any]] = {
    list: list,
    abc.Sequence: list,
    set: set,
    frozenset: frozenset,
    collections.deque: collections.deque,
}


def _parse_uuid(value: str | bytes) -> UUID:
    # Rust sends the bytes.
    return UUID(bytes=value) if isinstance(value, bytes) else UUID(value)


def _parse_time(kind: type[datetime] | type[date] | type[time]) -> Read:
    # Python 3.10 does not know the letter for UTC, and wants six digits after the point.
    def six_digits(fraction: re.Match[str]) -> str:
        return fraction[0][:7].ljust(7, "0")

    return lambda text: kind.fromisoformat(re.sub(r"\.\d+", six_digits, text.replace("Z", "+00:00")))


_TEXTS: dict[Any, Read] = {
    UUID: _parse_uuid,
    Decimal: Decimal,
    datetime: _parse_time(datetime),
    date: _parse_time(date),
    time: _parse_time(time),
}


class DictKey(dict[Any, Any]):
    """The plain value of a struct that is the key of a dict."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))


def _key_of(attribute: str) -> str:
    """Return the stored name of a field. A keyword such as `from` is written `from_` in Python."""
    return attribute[:-1] if attribute.endswith("_") and keyword.iskeyword(attribute[:-1]) else attribute


class _Writers(dict[type, "_native.Writer | Read"]):
    """Remembers the result of `writer_of` for each class."""

    def __init__(self, make: Callable[[type], _native.Writer | Read]) -> None:
        self.make = make

    def __missing__(self, kind: type) -> _native.Writer | Read:
        return self.setdefault(kind, self.make(kind))


def writer_of(kind: type, usage: int) -> _native.Writer | Read:
    """Return the writer of a dataclass, or else the function that makes a plain value of an object of this class."""
    if dataclasses.is_dataclass(kind):
        return _dataclass_writer(kind, usage)
    if usage == _STORED and issubclass(kind, collections.defaultdict):
        raise TypeError("a defaultdict would come back as a plain dict: use one, with setdefault()")
    if issubclass(kind, enum.Flag) and not issubclass(kind, int):
        raise TypeError(f"the flags {kind.__name__} cannot be stored or sent: use their value")
    simplify: list[tuple[Any, Read]] = [
        (enum.Enum, _plain_member),
        (collections.deque, _unbounded if usage == _STORED else list),
        (abc.MappingView, list),
        # The order must not depend on the process, so that a repeated request is recognized.
        (abc.Set, lambda items: sorted(items, key=repr)),
        (abc.Mapping, dict),
        (bytes | bytearray | memoryview, lambda data: bytes(memoryview(data))),
        (list | tuple, list),
        (UUID | Decimal, str),
        (date | time, lambda moment: moment.isoformat()),
        (str, str.__str__),
        (int, int.__index__),
        (float, float.__float__),
    ]
    for base, plain in simplify:
        if issubclass(kind, base):
            return plain
    raise TypeError(f"a {kind.__name__} cannot be stored or sent: use plain values, collections or dataclasses")


WRITERS = tuple(_Writers(partial(writer_of, usage=usage)) for usage in (_SENT, _STORED, _COMPARED))


def _plain_member(member: enum.Enum) -> object:
    """A member that is a string or a number is also written as one where the annotation says `str` or `int`."""
    return member.value if isinstance(member, str | int) else member.name


def _unbounded(items: collections.deque[Any]) -> list[Any]:
    if items.maxlen is not None:
        raise TypeError("a deque would come back without its maxlen: remove the old items yourself")
    return list(items)


def _dataclass_writer(kind: Any, usage: int) -> _native.Writer:
    fields: list[dict[str, object]] = [
        {
            "attribute": field.name,
            "key": _key_of(field.name),
            "is_omitted": _default_test(field, kind) if usage == _COMPARED else None,
            "omits_none": usage == _STORED and field.default is None,
        }
        for field in dataclasses.fields(kind)
    ]
    is_closed = getattr(kind, "_stores_all_attributes", False) and kind.__dictoffset__ != 0
    return _native.Writer(kind.__name__, fields, is_closed)


def _default_test(field: dataclasses.Field[Any], kind: type) -> Callable[[Any], bool] | None:
    """Return the function that recognizes the default of a field, if it has one."""
    if (default := _default_of(field, Any)) is None:
        return None
    is_float = without_aliases(typing.get_type_hints(kind)[field.name]) in (float, float | None)
    # `False == 0 == 0.0`, but they make different commands, unless the field turns them all into a float.
    return lambda value: value == (it := default()) and (is_float or type(value) is type(it))


class Compiled(NamedTuple):
    """An annotation."""

    nodes: _Node
    """Its shape, which guides the encoding of values from all languages."""
    reader: _native.Reader
    stored_writers: _Writers
    """They refuse a class whose objects would come back as those of another."""
    has_only_scalars: bool
    """Whether it is a dataclass of nothing but `int`, `str`, `bool` and `None`, which its shape checks completely."""


@cache
def compile_type(annotation: Any, is_stored: bool) -> Compiled:
    """Describe an annotation, or raise `TypeError`. A dataclass that `is_stored` skips its `__post_init__`."""
    compiler = _Compiler(is_stored)
    compiler.part(annotation)
    return compiler.finish()


@cache
def compile_message(annotation: Any) -> Compiled:
    """Describe a command, a query or an event.

    A single dataclass keeps its name, so that no other class is taken for it, and a later release can add one.
    """
    if not dataclasses.is_dataclass(without_aliases(annotation)):
        return compile_type(annotation, False)
    compiler = _Compiler(False)
    compiler.add(None, lambda: compiler.variants([without_aliases(annotation)]))
    return compiler.finish()


_Description = tuple[_Node, dict[str, object]]
"""A node, and a part of a reader as `src/readers.rs` takes it. The node is empty if no shape has such a type."""


class _Part(NamedTuple):
    node: int
    reader: int


class _Compiler:
    def __init__(self, is_stored: bool) -> None:
        self.is_stored = is_stored
        self.nodes: list[_Node] = []
        self.readers: list[dict[str, object]] = []
        self.known: dict[Any, _Part] = {}

    def finish(self) -> Compiled:
        nodes = [item for node in self.nodes for item in node]
        whole, *parts = self.known
        has_only_scalars = dataclasses.is_dataclass(whole) and all(it in _SCALARS or _is_option(it) for it in parts)
        return Compiled(nodes, _native.Reader(self.readers), _Writers(self.stored_writer_of), has_only_scalars)

    def stored_writer_of(self, kind: type) -> _native.Writer | Read:
        named = [it for it in self.known if _is_stored_by_names(it)]
        if _is_stored_by_names(kind) and kind not in named:
            may_be_plain = (Any in self.known or object in self.known) and not issubclass(kind, tuple(named))
            if not may_be_plain:
                raise TypeError(f"a {kind.__name__} would come back as another class: the annotation must name it")
        return writer_of(kind, _STORED)

    def part(self, annotation: Any) -> _Part:
        annotation = without_aliases(annotation)
        return self.known.get(annotation) or self.add(annotation, lambda: self.describe(annotation))

    def add(self, annotation: Any, describe: Callable[[], _Description]) -> _Part:
        # It gets its place before its own parts, which may refer to it. Nodes are numbered from 1.
        self.nodes.append([])
        self.readers.append({})
        part = self.known[annotation] = _Part(len(self.nodes), len(self.readers) - 1)
        self.nodes[part.node - 1], self.readers[part.reader] = describe()
        if not self.nodes[-1]:
            self.nodes.pop()
            self.known[annotation] = _Part(_UNKNOWN, part.reader)
        return self.known[annotation]

    def describe(self, annotation: Any) -> _Description:
        origin, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
        if origin is Any or origin is object:
            return [], {"any": True}
        if origin in _SCALARS:
            return _SCALARS[origin], _leaf(origin.__name__, [origin])
        if origin is float:
            return [_FLOAT], _leaf("float", [float], _only([int], float))
        if origin is bytes:
            # Rust sends a `Vec<u8>` as a list.
            return [_BYTES], _leaf("bytes", [bytes], _only([list, tuple], bytes))
        if origin in _TEXTS:
            return [_TEXT], _leaf(f"a {origin.__name__}", [], _only([str, bytes], _TEXTS[origin]))
        if origin is typing.Literal:
            return [], _one_of([(it, it) for it in arguments])
        if origin is typing.Union or origin is types.UnionType:
            return self.union([without_aliases(it) for it in arguments])
        if origin is tuple and arguments and arguments[-1] is not ...:
            nodes, readers = zip(*map(self.part, arguments), strict=True)
            return [_TUPLE, len(nodes), len(nodes), *nodes], {"elements": readers}
        if origin is tuple or origin in _COLLECTIONS:
            element = self.part(arguments[0] if arguments else Any)
            return [_SEQUENCE, element.node], {"element": element.reader, "make": _COLLECTIONS.get(origin, tuple)}
        if origin is dict or origin is abc.Mapping:
            keys, values = map(self.part, arguments or (Any, Any))
            return [_MAP, keys.node, values.node], {"keys": keys.reader, "values": values.reader}
        if isinstance(origin, type) and issubclass(origin, enum.Enum) and not issubclass(origin, enum.Flag):
            return _enum(origin)
        if dataclasses.is_dataclass(annotation):
            return self.dataclass(annotation)
        raise TypeError(f"the type {annotation!r} cannot be stored or sent: the manual lists those that can")

    def union(self, choices: list[Any]) -> _Description:
        others = tuple(it for it in choices if it is not type(None))
        if len(others) < len(choices):
            inner = self.part(typing.Union[others])  # noqa: UP007
            return [_OPTION, inner.node], {"optional": inner.reader}
        if all(dataclasses.is_dataclass(it) for it in choices):
            return self.variants(choices)
        if all(it in (bool, int, float, str, bytes) for it in choices):
            expected = " or ".join(it.__name__ for it in choices)
            return [], _leaf(expected, [*choices, int] if float in choices else choices)
        if all(typing.get_origin(it) is typing.Literal for it in choices):
            return [], _one_of([(value, value) for it in choices for value in typing.get_args(it)])
        raise TypeError(f"a union has either dataclasses, or numbers, strings and bytes, and not {choices}")

    def variants(self, classes: list[Any]) -> _Description:
        """Describe a union of dataclasses like an enum in Rust: as a name, or a map from it to the fields."""
        if len({kind.__name__ for kind in classes}) < len(classes):
            raise TypeError(f"the classes of a union need different names, unlike {classes}")
        node: _Node = [_ENUM, len(classes)]
        for kind in classes:
            has_fields = bool(dataclasses.fields(kind))
            node += [_REQUIRED_MEMBER if has_fields else _OPTIONAL_MEMBER, kind.__name__, self.part(kind).node]
        return node, {"variants": [(kind.__name__, self.part(kind).reader) for kind in classes]}

    def dataclass(self, kind: Any) -> _Description:
        hints = typing.get_type_hints(kind)
        if any(isinstance(hint, dataclasses.InitVar) for hint in hints.values()):
            raise TypeError(f"{kind.__name__} has an InitVar, which cannot be stored or sent")
        node: _Node = [_STRUCT, len(dataclasses.fields(kind))]
        fields = []
        for field in dataclasses.fields(kind):
            key, hint = _key_of(field.name), hints[field.name]
            part, default = self.part(hint), _default_of(field, hint)
            node += [_OPTIONAL_MEMBER if default else _REQUIRED_MEMBER, key, part.node]
            fields.append({"key": key, "attribute": field.name, "part": part.reader, "default": default})
        return node, {
            "name": kind.__name__,
            "new": partial(object.__new__, kind),
            "set": None if kind.__setattr__ is object.__setattr__ else object.__setattr__,
            "fields": fields,
            "is_stored": self.is_stored,
            "finish": _check_request if hasattr(kind, "__post_init__") and not self.is_stored else None,
        }


def _is_stored_by_names(kind: Any) -> bool:
    """Whether only the names of fields or members are stored, which another class may have too."""
    if not isinstance(kind, type) or typing.get_origin(kind):
        return False
    return dataclasses.is_dataclass(kind) or issubclass(kind, enum.Enum) and not issubclass(kind, str | int)


def without_aliases(annotation: Any) -> Any:
    """Look through `NewType`, `Annotated` and the statement `type`."""
    if annotation is None:
        return type(None)
    if typing.get_origin(annotation) is typing.Annotated:
        return without_aliases(typing.get_args(annotation)[0])
    if isinstance(annotation, typing.NewType):
        return without_aliases(annotation.__supertype__)
    if type(annotation).__name__ == "TypeAliasType":
        return without_aliases(annotation.__value__)
    return annotation


def _default_of(field: dataclasses.Field[Any], hint: Any) -> Callable[[], Any] | None:
    if field.default is not dataclasses.MISSING:
        return lambda: field.default
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory
    return (lambda: None) if _is_option(hint) else None


def _is_option(hint: Any) -> bool:
    return typing.get_origin(hint) in (typing.Union, types.UnionType) and type(None) in typing.get_args(hint)


def _leaf(expected: str, kinds: list[type], parse: Read | None = None) -> dict[str, object]:
    """Describe a type that takes plain values of these `kinds` as they are, and others through `parse`."""
    return {"expected": expected, "kinds": [kind.__name__ for kind in kinds], "parse": parse}


def _only(kinds: list[type], parse: Read) -> Read:
    def read(value: Any) -> Any:
        if type(value) not in kinds:
            raise TypeError
        return parse(value)

    return read


def _one_of(choices: list[tuple[object, object]]) -> dict[str, object]:
    """Describe a type with few values, each of which is given as a plain value and an object."""
    # The type tells `True` from 1.
    objects = {(type(plain), plain): chosen for plain, chosen in choices}
    return _leaf(" or ".join(repr(plain) for plain, _ in choices), [], lambda plain: objects[type(plain), plain])


def _enum(kind: type[enum.Enum]) -> _Description:
    members: list[tuple[object, object]] = [(_plain_member(member), member) for member in kind]
    node: _Node = [_ENUM, len(members)]
    for name, _ in members:
        node += [_OPTIONAL_MEMBER, str(name), _UNKNOWN]
    return _INTEGER if issubclass(kind, int) else node, _one_of(members)


def _check_request(request: Any, sent: list[str]) -> None:
    """Run `__post_init__`. A caller in Python has run it already, so it may only check the values that were sent."""
    values = deepcopy([getattr(request, attribute) for attribute in sent])
    request.__post_init__()
    for attribute, value in zip(sent, values, strict=True):
        object.__setattr__(request, attribute, value)
