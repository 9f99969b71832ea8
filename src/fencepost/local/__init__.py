"""A bounded in-process cache with a choice of eviction policies."""

from fencepost.local.cache import LocalCache, LocalStats

__all__ = ["LocalCache", "LocalStats"]
