"""Replicated state machines: write a `StateMachine`, run a `Node` in each process, and use a `Client`."""

from .client import AsyncClient, Client
from .entries import Committed, CommittedBatch, Entry, current_entry
from .errors import (
    CoracleError,
    Gone,
    LogFull,
    NeedsVersion,
    NoLog,
    OutcomeUnknown,
    OutOfMemory,
    Rejected,
    ShardDeleted,
    Unavailable,
)
from .follower import AsyncFollower, Follower
from .log import AsyncLogClient, LogClient
from .log_types import Log, LogEntries, LogEntry, LogInfo, Retention, Start, Stored
from .members import Member, Replicas
from .node import Node, StateMachine
from .producer import AsyncProducer, Producer
from .shards import ShardInfo
from .store import AsyncStoreClient, Store, StoreClient
from .versions import Schema, Verification, version_in_effect

__all__ = [
    "AsyncClient",
    "AsyncFollower",
    "AsyncLogClient",
    "AsyncProducer",
    "AsyncStoreClient",
    "Client",
    "Committed",
    "CommittedBatch",
    "CoracleError",
    "Entry",
    "Follower",
    "Gone",
    "Log",
    "LogClient",
    "LogEntries",
    "LogEntry",
    "LogFull",
    "LogInfo",
    "Member",
    "NeedsVersion",
    "NoLog",
    "Node",
    "OutOfMemory",
    "OutcomeUnknown",
    "Producer",
    "Rejected",
    "Replicas",
    "Retention",
    "Schema",
    "ShardDeleted",
    "ShardInfo",
    "Start",
    "StateMachine",
    "Store",
    "StoreClient",
    "Stored",
    "Unavailable",
    "Verification",
    "current_entry",
    "version_in_effect",
]
