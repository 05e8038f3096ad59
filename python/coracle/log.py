"""An earlier import path. Import these names from `coracle`."""

from .compat import AsyncLogClient, LogClient

__all__ = ["AsyncLogClient", "LogClient"]
