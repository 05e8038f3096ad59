"""An earlier import path. Import these names from `coracle`."""

from .compat import AsyncFollower, Follower

__all__ = ["AsyncFollower", "Follower"]
