"""Turns the plain values of replies, errors and events into objects."""

from __future__ import annotations

from typing import Any, TypeVar, overload

from ._types import compile_message, compile_type

_T = TypeVar("_T")


@overload
def convert(value: object, annotation: type[_T], /) -> _T: ...
@overload
def convert(value: object, annotation: object, /) -> Any: ...
def convert(value: object, annotation: Any, /) -> Any:
    """Return the object for a plain value, as in `convert(event.value, Opened | Paid)`.

    It raises `ValueError`, with the name of the field, if the value does not fit the annotation.
    """
    # Unlike a reply, an event has the name of its class even if there is only one.
    name = getattr(annotation, "__name__", None)
    is_named = value == name or isinstance(value, dict) and list(value) == [name]
    return (compile_message(annotation) if is_named else compile_type(annotation, False)).reader.convert(value)
