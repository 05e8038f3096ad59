"""Replicated state machines: write a `StateMachine`, run a `Node` in each process, and use a `Client`."""

from .client import AsyncClient, Client
from .errors import CoracleError, OutcomeUnknown, OutOfMemory, Rejected, Unavailable
from .node import Node, StateMachine
from .producer import AsyncProducer, Producer

__all__ = [
    "AsyncClient",
    "AsyncProducer",
    "Client",
    "CoracleError",
    "Node",
    "OutOfMemory",
    "OutcomeUnknown",
    "Producer",
    "Rejected",
    "StateMachine",
    "Unavailable",
]
