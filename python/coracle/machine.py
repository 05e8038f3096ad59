"""Machines whose commands run once, their context, and the messages between them."""

from __future__ import annotations

import dataclasses
import inspect
import typing
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, MutableMapping, MutableSequence, MutableSet, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, ClassVar, Literal, NamedTuple, TypeVar

from . import _native
from ._types import compile_message, compile_type
from .errors import Refused
from .tables import Table, Tables

_K = TypeVar("_K")
_V = TypeVar("_V")
_MUTABLE = (MutableSequence, MutableSet, MutableMapping)


class Machine(ABC):
    """The state of one shard, and its rules. A subclass must be a dataclass whose fields all have defaults.

    The state is those fields, which are stored like one row, and the `TABLES`. The annotations of `apply` and `query`
    give the types of the requests, which are checked before the call.
    """

    __slots__ = ()
    _stores_all_attributes = True

    TABLES: ClassVar[Sequence[Table[Any, Any]]] = ()
    """All tables that the machine uses, or has ever used."""
    Event: ClassVar[Any] = None
    """The type of the events that it emits, such as a union of dataclasses."""
    Error: ClassVar[Any] = Any
    """The type of what it passes to `Refused`. With a union of dataclasses, callers see the name of the class."""

    @abstractmethod
    def apply(self, cx: Context, command: Any, /) -> Any:
        """Run a command on the shard's leader, and return the reply. What it changes is replicated before that leaves.

        It may use sets, random numbers and the clock. It must not block, and must have no effect outside the shard.
        Any exception undoes the whole command. The caller gets `Refused` as it is, and `Rejected` for any other.
        """

    @abstractmethod
    def query(self, tables: Tables, query: Any, /) -> Any:
        """Answer a read. Changes to `self` are dropped."""

    def returned(self, cx: Context, message: Returned, /) -> None:
        """Handle a message of this shard that its target has refused, or that could not be delivered.

        It runs like a command. After an exception, the message stays in the outbox and is offered again later.
        """
        raise Refused(f"a message to {message.target!r} has returned ({message.cause}): implement returned()")


@dataclass(frozen=True)
class Address:
    """The target of a message: the name of a shard."""

    name: str
    machine: type[Machine] | None = None
    """The class of its machine. Without one, as for a machine in Rust, write the command as plain values."""


@dataclass(frozen=True)
class Group:
    """The name and the size of a group or of a fixed kind, with which a machine chooses a target by key."""

    name: str
    size: int
    machine: type[Machine] | None = None
    """As in `Address`."""

    def __post_init__(self) -> None:
        if self.size < 1:
            raise ValueError("a group has at least one shard")

    def by_key(self, key: str | bytes) -> Address:
        """Return the shard that `ShardGroup.by_key` chooses."""
        encoded = key.encode() if isinstance(key, str) else key
        return Address(_native.name_by_key(self.name, self.size, encoded), self.machine)


@dataclass(frozen=True)
class Returned:
    """A message that has come back to its sender."""

    target: str
    cause: Literal["Refused", "NoSuchShard", "WrongKind", "Withdrawn", "Deleted", "Stopped"]
    may_be_applied: bool
    """Whether the target may have applied it all the same, because that was deleted or restored."""
    error: Any
    """The target's refusal as a plain value, or `None`."""
    _command: Any = field(repr=False)

    def command(self, machine: type[Machine] | None = None) -> Any:
        """Return the command as the target's `machine` reads it, or else as a plain value."""
        return (
            self._command
            if machine is None
            else compile_message(_request_of(machine.apply)).reader.convert(self._command)
        )


class Context(Tables):
    """The tables, the time, the timers, the feed and the outbox of a shard, during one command.

    The effects of a command may have 8 MiB together. One that exceeds a limit raises `EffectError`.
    """

    __slots__ = ("_command", "_event")

    def __init__(
        self, tables: Mapping[Table[Any, Any], _native.Table], command: _native.Type, event: _native.Type | None
    ) -> None:
        super().__init__(tables)
        self._command, self._event = command, event

    @property
    def index(self) -> int:
        """A number that rises with each command, even across a restore. It can serve as an id or a fencing token."""
        return _native.Effects.index()

    @property
    def now(self) -> float:
        """The leader's `time.time()`, which is checked against the clocks of the other nodes."""
        return _native.Effects.now()

    @property
    def name(self) -> str:
        """The name of the shard, which is also its `Address`."""
        return _native.Effects.name()

    @property
    def is_timer(self) -> bool:
        """Whether the command comes from a timer."""
        return _native.Effects.is_timer()

    @property
    def sender(self) -> int | None:
        """The number of the shard that has sent the command, unless that comes from a client or a timer."""
        return _native.Effects.sender()

    def insert(self, table: Table[_K, _V], key: _K, value: _V) -> None:
        """Set `key` to `value`. A key may have about 4 KiB, and a value 1 MiB."""
        self._last_write = object()
        self._tables[table].insert(key, value)

    def remove(self, table: Table[_K, _V], key: _K) -> _V | None:
        """Remove `key`, and return its value, or `None`."""
        self._last_write = object()
        value: _V | None = self._tables[table].remove(key)
        return value

    def after(self, delay: float, command: object) -> int:
        """Apply `command` exactly once after `delay` seconds, even across crashes, and return the id of the timer."""
        return _native.Effects.after(delay, self._command, command)

    def cancel(self, timer: int) -> bool:
        """Cancel a timer, and return whether it was still pending."""
        return 0 <= timer < 1 << 64 and _native.Effects.cancel(timer)

    def emit(self, event: object) -> None:
        """Append an event of up to 1 MiB to the shard's feed. Its type is the machine's `Event`."""
        if self._event is None:
            raise TypeError("a machine that emits events needs their type, as in `Event = Opened | Paid`")
        _native.Effects.emit(self._event, event)

    def send(self, target: Address, command: object) -> None:
        """Send `command` to a shard if the current command succeeds. It is applied exactly once, or else returns."""
        if target.machine is None and dataclasses.is_dataclass(command):
            raise TypeError(f"to send a dataclass, give the address of {target.name!r} the class of its machine")
        _native.Effects.send(target.name, _command_of(target.machine), command)


def _request_of(method: Callable[..., Any]) -> Any:
    """Return the annotation of the last parameter of `apply` or `query`."""
    names = list(inspect.signature(method).parameters)
    if len(names) != 3:
        raise TypeError(f"{method.__qualname__} must take `self`, the context or the tables, and the request")
    return typing.get_type_hints(method).get(names[2], Any)


@cache
def _command_of(machine: type[Machine] | None) -> _native.Type:
    return _native.Type("a command", *compile_message(Any if machine is None else _request_of(machine.apply)))


def _result_of(method: Callable[..., Any]) -> _native.Type:
    annotation = typing.get_type_hints(method).get("return", Any)
    try:
        compiled = compile_type(annotation, False)
    except TypeError:
        # Nothing reads a reply by its type, so any annotation will do, unless callers must tell its classes apart.
        if sum(map(dataclasses.is_dataclass, typing.get_args(annotation))) > 1:
            raise
        compiled = compile_type(Any, False)
    return _native.Type("a reply", *compiled)


class _Class(NamedTuple):
    """The native module's view of a machine."""

    initial: object
    context: Context
    tables: Tables
    returned: type[Returned]
    fields: _native.Type
    command: _native.Type
    query: _native.Type
    reply: _native.Type
    answer: _native.Type
    error: _native.Type


def _check_attributes(machine: type[Machine]) -> None:
    """Refuse a class that seems to have state outside its fields, which would be lost."""
    name = machine.__name__
    if not dataclasses.is_dataclass(machine):
        raise TypeError(
            f"{name} needs the decorator @dataclass. If it works on bytes, as all machines did before Coracle 0.5, "
            "derive it from coracle.BytesMachine instead"
        )
    hints = typing.get_type_hints(machine)
    constants = {it for it, hint in hints.items() if ClassVar in (hint, typing.get_origin(hint))}
    containers = {it for it, value in inspect.getmembers(machine) if isinstance(value, _MUTABLE)}
    others = (hints.keys() | containers) - constants - {it.name for it in dataclasses.fields(machine)}
    if lost := sorted(it for it in others if not it.startswith("__") and hints.get(it) is not dataclasses.KW_ONLY):
        raise TypeError(
            f"{name}.{lost[0]} would not be stored: annotate it in a class that has @dataclass, or mark it as ClassVar"
        )


@cache
def _program_of(machine: type[Machine]) -> _native.Program:
    """Check a machine's class, and return it in the form that a node runs."""
    name = machine.__name__
    _check_attributes(machine)
    fields = _native.Type(f"the fields of {name}", *compile_type(machine, True))
    # This also fails unless the class is complete, and all its fields have defaults that can be stored.
    if (initial := fields.stored(machine())) != fields.stored(machine()):
        raise TypeError(f"{name} has other defaults each time: set random values and times in a command")
    tables = {table: table._compile() for table in machine.TABLES}
    if len({table.name for table in tables}) < len(tables):
        raise TypeError(f"two tables in {name}.TABLES have the same name")
    event = None if machine.Event is None else _native.Type("an event", *compile_message(machine.Event))
    parts = _Class(
        initial=initial,
        context=Context(tables, _command_of(machine), event),
        tables=Tables(tables),
        returned=Returned,
        fields=fields,
        command=_command_of(machine),
        query=_native.Type("a query", *compile_message(_request_of(machine.query))),
        reply=_result_of(machine.apply),
        answer=_result_of(machine.query),
        error=_native.Type("an error", *compile_type(machine.Error, False)),
    )
    return _native.Program(name, parts, list(tables.values()))
