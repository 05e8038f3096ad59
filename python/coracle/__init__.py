"""Replicated state machines: write a `StateMachine`, run a `Node` in each process, and use a `Client`."""

from .client import AsyncClient, Client
from .errors import CoracleError, OutcomeUnknown, OutOfMemory, Rejected, Unavailable
from .node import Node, StateMachine

__all__ = [
    "AsyncClient",
    "Client",
    "CoracleError",
    "Node",
    "OutOfMemory",
    "OutcomeUnknown",
    "Rejected",
    "StateMachine",
    "Unavailable",
]
