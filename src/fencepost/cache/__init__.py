"""A read-through cache whose refresh is fenced: late writers are rejected, waiting is bounded."""

from fencepost._core.codec import Codec
from fencepost.cache.aio import AsyncCache
from fencepost.cache.decorator import AsyncCached, Cached
from fencepost.cache.entry import Entry, Loaded, Missing, NotModified
from fencepost.cache.hot.near import HotOptions
from fencepost.cache.near import NearOptions
from fencepost.cache.options import BehindOptions, CacheOptions
from fencepost.cache.protocol.behind import Batch, Unsaveable, Unsaved
from fencepost.cache.protocol.current_load import UnderWay, this_load
from fencepost.cache.protocol.explain import Explained
from fencepost.cache.protocol.flush import SaveReport
from fencepost.cache.protocol.write import Written
from fencepost.cache.sync import Cache
from fencepost.cache.write_behind import AsyncBehind, Behind, SetAside, Waiting
from fencepost.observe import (
    CacheBypassed,
    EntryDiscarded,
    Refresh,
    WriteSetAside,
    WritesSaved,
)

__all__ = [
    "AsyncBehind",
    "AsyncCache",
    "AsyncCached",
    "Batch",
    "Behind",
    "BehindOptions",
    "Cache",
    "CacheBypassed",
    "CacheOptions",
    "Cached",
    "Codec",
    "Entry",
    "EntryDiscarded",
    "Explained",
    "HotOptions",
    "Loaded",
    "Missing",
    "NearOptions",
    "NotModified",
    "Refresh",
    "SaveReport",
    "SetAside",
    "UnderWay",
    "Unsaveable",
    "Unsaved",
    "Waiting",
    "WriteSetAside",
    "WritesSaved",
    "Written",
    "this_load",
]
