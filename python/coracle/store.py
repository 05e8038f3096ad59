"""An earlier import path. Import these names from `coracle`."""

from .app import Store
from .compat import AsyncStoreClient, StoreClient
from .shards import Values

__all__ = ["AsyncStoreClient", "Store", "StoreClient", "Values"]
