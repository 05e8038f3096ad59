"""Replicated shards: define an `App`, run a `Node` in each process, and get a `Shard` from a `Client`."""

from .app import App, Kind, Log, Store
from .backups import BackupInfo, Backups, MissingShard
from .bytes_machine import BytesContext, BytesMachine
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
from .machine import Address, Context, Group, Machine, Returned
from .members import Member, Replicas
from .node import Node
from .producer import AsyncProducer, Producer
from .shards import AsyncShard, Shard, ShardGroup, ShardInfo
from .store import AsyncStoreClient, StoreClient
from .tables import Table, Tables
from .testing import MemoryCluster
from .values import convert
from .versions import Schema, Verification, version_in_effect

__all__ = [
    "Address",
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
    "BytesContext",
    "BytesMachine",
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
    "Group",
    "IdInUse",
    "Item",
    "Kind",
    "Log",
    "LogFull",
    "Machine",
    "Member",
    "MemoryCluster",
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
    "Returned",
    "RolledBack",
    "Scan",
    "Schema",
    "Shard",
    "ShardDeleted",
    "ShardGroup",
    "ShardInfo",
    "Start",
    "Store",
    "StoreClient",
    "Stored",
    "Table",
    "Tables",
    "Unavailable",
    "Unknown",
    "Verification",
    "Watch",
    "convert",
    "current_entry",
    "version_in_effect",
]
