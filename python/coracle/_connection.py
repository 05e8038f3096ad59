"""The state of a client, which its handles and followers share."""

from __future__ import annotations

import os
import weakref
from typing import Protocol

from . import _native
from ._buffer import Buffer
from .errors import CoracleError


class _Reader(Protocol):
    def _end(self) -> None: ...


class Connection:
    def __init__(self, client: _native.Client, sessions: bool | None) -> None:
        self.__client: _native.Client | None = client
        self.__pid = os.getpid()
        self._followers: weakref.WeakSet[_Reader] = weakref.WeakSet()
        self._sessions = sessions

    @property
    def _client(self) -> _native.Client:
        # The thread of the client does not exist in a forked process, so a call would wait for ever.
        if os.getpid() != self.__pid:
            raise CoracleError("this client belongs to the parent process: connect only after forking")
        if (client := self.__client) is None:
            raise CoracleError("this client is closed")
        return client

    def _close(self) -> None:
        # The client's thread exits when the last reference is gone and all requests have finished.
        self.__client = None
        for follower in list(self._followers):
            follower._end()

    @property
    def shards(self) -> int:
        """The number of fixed shards of the cluster."""
        return self._client.shards()

    def shard_of(self, key: Buffer | str) -> int:
        """The shard of a key. Keys with the same part in braces share one."""
        return self._client.shard_of(key.encode() if isinstance(key, str) else key)
