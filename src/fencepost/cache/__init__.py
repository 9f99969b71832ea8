"""A read-through cache with stampede protection, in which outdated loads cannot store values."""

from fencepost._core.codec import Codec
from fencepost.cache.aio import AsyncCache
from fencepost.cache.decorator import AsyncCached, Cached
from fencepost.cache.entry import Entry, Loaded, Missing, NotModified
from fencepost.cache.options import (
    BehindOptions,
    CacheKwargs,
    CacheOptions,
    HotOptions,
    NearOptions,
)
from fencepost.cache.protocol.behind import Batch, Unsaveable, Unsaved
from fencepost.cache.protocol.explain import Explained, Explanation
from fencepost.cache.protocol.flush import SaveReport
from fencepost.cache.protocol.lease import LoadContext, UnderWay, this_load
from fencepost.cache.protocol.write import WriteResult, Written
from fencepost.cache.sync import Cache
from fencepost.cache.view import SourceView
from fencepost.cache.write_behind import (
    AsyncBehind,
    AsyncWriteBehind,
    Behind,
    DeadLetter,
    SetAside,
    Waiting,
    WriteBacklog,
    WriteBehind,
)
from fencepost.observe import CacheBypassed, EntryDiscarded, Refresh, WriteSetAside, WritesSaved

__all__ = [
    "AsyncBehind",
    "AsyncCache",
    "AsyncCached",
    "AsyncWriteBehind",
    "Batch",
    "Behind",
    "BehindOptions",
    "Cache",
    "CacheBypassed",
    "CacheKwargs",
    "CacheOptions",
    "Cached",
    "Codec",
    "DeadLetter",
    "Entry",
    "EntryDiscarded",
    "Explained",
    "Explanation",
    "HotOptions",
    "LoadContext",
    "Loaded",
    "Missing",
    "NearOptions",
    "NotModified",
    "Refresh",
    "SaveReport",
    "SetAside",
    "SourceView",
    "UnderWay",
    "Unsaveable",
    "Unsaved",
    "Waiting",
    "WriteBacklog",
    "WriteBehind",
    "WriteResult",
    "WriteSetAside",
    "WritesSaved",
    "Written",
    "this_load",
]
