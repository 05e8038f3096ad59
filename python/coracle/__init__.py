"""Replicated shards: define an `App`, run a `Node` in each process, and get a `Shard` from a `Client`."""

from .app import App, Kind, Log, Store
from .backups import BackupInfo, Backups, MissingShard
from .client import AsyncClient, Client
from .entries import Committed, CommittedBatch, Entry, current_entry
from .errors import (
    BackupDamaged,
    BackupIncomplete,
    CoracleError,
    EffectError,
    Gone,
    IdInUse,
    LogFull,
    NeedsVersion,
    NoLog,
    NotApplied,
    OutOfMemory,
    Refused,
    Rejected,
    ReplyLost,
    RolledBack,
    ShardDeleted,
    Unavailable,
    Unknown,
)
from .feed import AsyncEvents, Event, Events, FeedInfo, FeedPosition, Retention, Start, Stored
from .keys import AsyncScan, AsyncWatch, Change, Item, Scan, Watch
from .machine import Context, Machine
from .members import Member, Replicas
from .node import Node
from .producer import AsyncProducer, Producer
from .shards import AsyncShard, Shard, ShardInfo
from .store import AsyncStoreClient, StoreClient
from .versions import Schema, Verification, version_in_effect

__all__ = [
    "App",
    "AsyncClient",
    "AsyncEvents",
    "AsyncProducer",
    "AsyncScan",
    "AsyncShard",
    "AsyncStoreClient",
    "AsyncWatch",
    "BackupDamaged",
    "BackupIncomplete",
    "BackupInfo",
    "Backups",
    "Change",
    "Client",
    "Committed",
    "CommittedBatch",
    "Context",
    "CoracleError",
    "EffectError",
    "Entry",
    "Event",
    "Events",
    "FeedInfo",
    "FeedPosition",
    "Gone",
    "IdInUse",
    "Item",
    "Kind",
    "Log",
    "LogFull",
    "Machine",
    "Member",
    "MissingShard",
    "NeedsVersion",
    "NoLog",
    "Node",
    "NotApplied",
    "OutOfMemory",
    "Producer",
    "Refused",
    "Rejected",
    "Replicas",
    "ReplyLost",
    "Retention",
    "RolledBack",
    "Scan",
    "Schema",
    "Shard",
    "ShardDeleted",
    "ShardInfo",
    "Start",
    "Store",
    "StoreClient",
    "Stored",
    "Unavailable",
    "Unknown",
    "Verification",
    "Watch",
    "current_entry",
    "version_in_effect",
]
