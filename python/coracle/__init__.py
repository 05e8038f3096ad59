"""Replicated state machines: write a `StateMachine`, run a `Node` in each process, and use a `Client`."""

from .client import AsyncClient, Client
from .entries import Committed, CommittedBatch, Entry, current_entry
from .errors import CoracleError, OutcomeUnknown, OutOfMemory, Rejected, Unavailable
from .members import Member, Replicas
from .node import Node, StateMachine
from .producer import AsyncProducer, Producer
from .store import AsyncStoreClient, Store, StoreClient

__all__ = [
    "AsyncClient",
    "AsyncProducer",
    "AsyncStoreClient",
    "Client",
    "Committed",
    "CommittedBatch",
    "CoracleError",
    "Entry",
    "Member",
    "Node",
    "OutOfMemory",
    "OutcomeUnknown",
    "Producer",
    "Rejected",
    "Replicas",
    "StateMachine",
    "Store",
    "StoreClient",
    "Unavailable",
    "current_entry",
]
