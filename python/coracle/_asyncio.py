"""Awaits native calls, with one file descriptor per event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar
from weakref import WeakKeyDictionary, ref

from . import _native

_T = TypeVar("_T")
# Only its loop keeps a notifier, until it is closed. Its futures would otherwise keep that loop for ever.
_notifiers: WeakKeyDictionary[asyncio.AbstractEventLoop, ref[_native.Notifier]] = WeakKeyDictionary()


def _notifier_of(loop: asyncio.AbstractEventLoop) -> _native.Notifier:
    if (known := _notifiers.get(loop)) and (notifier := known()):
        return notifier
    notifier = _native.Notifier()
    loop.add_reader(notifier.fileno(), notifier.finish_due)
    _notifiers[loop] = ref(notifier)
    return notifier


async def result(call: _native.Call[_T]) -> _T:
    loop = asyncio.get_running_loop()
    notifier = _notifier_of(loop)
    future: asyncio.Future[_T] = asyncio.Future(loop=loop)
    token = notifier.watch(call, future)
    try:
        return await future
    except BaseException:
        # The call of a cancelled task must not stay, and take the wake-up of the next one on its stream.
        notifier.forget(token)
        raise


class _Started(asyncio.Future[Any], Coroutine[Any, Any, Any]):
    """A future, so that `gather` needs no task for it. It is also a coroutine, which `create_task` demands."""

    __slots__ = ()

    def send(self, value: None, /) -> Any:
        return next(self.__await__())

    def throw(self, exception: Any, *details: Any) -> Any:
        self.cancel()
        raise exception

    def close(self) -> None:
        self.cancel()


def started(start: Callable[..., _native.Call[_T]], *arguments: object) -> Coroutine[Any, Any, _T]:
    """Start a call that ends by its timeout. Without a running loop, that waits until the result is awaited."""
    if (loop := asyncio._get_running_loop()) is None:
        return later(start, *arguments)
    future = _Started(loop=loop)
    try:
        _notifier_of(loop).watch(start(*arguments), future)
    except Exception as exception:
        future.set_exception(exception)
    return future


async def later(start: Callable[..., _native.Call[_T]], *arguments: object) -> _T:
    """Start a call when it is awaited."""
    return await result(start(*arguments))
