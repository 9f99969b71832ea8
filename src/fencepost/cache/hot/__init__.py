"""Ways to spread the reads of hot keys."""

from fencepost.cache.hot.near import HotOptions

__all__ = ["HotOptions"]
