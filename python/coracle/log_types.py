"""An earlier import path. Import these names from `coracle`."""

from .app import Log
from .compat import LogEntries, LogEntry, LogInfo
from .feed import Retention, Start, Stored

__all__ = ["Log", "LogEntries", "LogEntry", "LogInfo", "Retention", "Start", "Stored"]
