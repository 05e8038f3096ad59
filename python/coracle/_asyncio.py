"""Awaits native calls, with one file descriptor per event loop."""

from __future__ import annotations

import asyncio
import itertools
from typing import TypeVar
from weakref import WeakKeyDictionary

from . import _native

_T = TypeVar("_T")
_tokens = itertools.count()
_waiting: dict[int, asyncio.Event] = {}
_notifiers: WeakKeyDictionary[asyncio.AbstractEventLoop, _native.Notifier] = WeakKeyDictionary()


async def result(call: _native.Call[_T]) -> _T:
    loop = asyncio.get_running_loop()
    if (notifier := _notifiers.get(loop)) is None:
        notifier = _notifiers[loop] = _native.Notifier()
        loop.add_reader(notifier.fileno(), _wake, notifier)
    token = next(_tokens)
    due = _waiting[token] = asyncio.Event()
    try:
        while (value := call.poll(notifier, token)) is None:
            await due.wait()
            due.clear()
        return value
    finally:
        del _waiting[token]


def _wake(notifier: _native.Notifier) -> None:
    for token in notifier.take():
        # A cancelled task waits no more.
        if due := _waiting.get(token):
            due.set()
