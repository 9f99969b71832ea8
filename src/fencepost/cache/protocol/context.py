"""The configuration and services that the protocols of one cache use."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, TypeVar

from fencepost._core.codec import Codec
from fencepost._core.keys import (
    CacheKeys,
    cache_entry,
    cache_epoch,
    cache_keys,
    cache_tag_meta,
    cache_tag_version,
)
from fencepost._core.port import Port, Task, Waiter
from fencepost._core.script import Call
from fencepost.cache.format import TOKEN_CHARS
from fencepost.cache.options import CacheOptions
from fencepost.cache.protocol.recorder import CacheRecorder
from fencepost.cache.scripts import SCRIPTS, Scripts
from fencepost.cache.view import SourceView
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.observe import Hook

T = TypeVar("T")
Loader = Callable[..., Any]
CallLater = Callable[[float, Callable[[], None]], Task]

UNREACHABLE: Final = (Unavailable, OutcomeUnknown)
TAG_EPOCH: Final = ""
"""A pseudo-tag whose version changes whenever any tag of the cache is invalidated."""
_MAX_OWN_TOKENS: Final = 10_000


class Limiter(Protocol):
    """Limits the number of concurrent loads."""

    def acquire(self, wait: bool = True) -> Any:
        """Acquire a slot and return whether that succeeded. Run this with ``Port.call``."""

    def release(self) -> Any:
        """Release a slot."""


@dataclass(frozen=True, slots=True)
class CacheContext:
    """The settings and state that a cache's protocols share.

    Args:
        name: Name of the cache.
        prefix: Common prefix of its Redis keys.
        options: Its options.
        codec: Encodes and decodes values.
        recorder: Receives statistics and events.
        scripts: The Lua scripts. Tests substitute mutants.
        limiter: Limits concurrent loads. None applies no limit.
        make_waiter: Creates a pub/sub waiter from a channel and an id. With None, waiters poll.
        call_later: Schedules the start of lease renewal. With None, leases are not renewed.
        implicit_tags: Tags whose versions are read before every load. It gains ``TAG_EPOCH`` when a
            loader first returns a tag that its caller did not pass.
        own_tokens: Recent lease tokens of this process, for ``coalesce="process"``.
        function_codec: Returns the codec of the cached function that reads a key, if it differs.
        borrowers: The refreshes in this process that use their caller's session. Each ``LoadContext``
            maps to the view of that session.
    """

    name: str
    prefix: str
    options: CacheOptions
    codec: Codec[Any]
    recorder: CacheRecorder = field(default_factory=lambda: CacheRecorder(Hook()), compare=False)
    scripts: Scripts = SCRIPTS
    limiter: Limiter | None = None
    make_waiter: Callable[[str, str], Waiter] | None = field(default=None, compare=False)
    call_later: CallLater | None = field(default=None, compare=False)
    implicit_tags: set[str] = field(default_factory=set, compare=False)
    own_tokens: OrderedDict[str, None] = field(default_factory=OrderedDict, compare=False)
    function_codec: Callable[[str], Codec[Any] | None] | None = field(default=None, compare=False)
    borrowers: dict[Any, SourceView] = field(default_factory=dict, compare=False)

    @property
    def remember_ms(self) -> int:
        """How long the server keeps a key's revision floor, revoked leases and last change."""
        return int(self.options.remember * 1000)

    def register_token(self, token: str) -> None:
        """Record a lease token before it is sent, since other callers may then encounter it."""
        if self.options.coalesce == "process":
            self.own_tokens[token] = None
            if len(self.own_tokens) > _MAX_OWN_TOKENS:
                self.own_tokens.popitem(last=False)

    def waits_for(self, owner: str) -> bool:
        """Return whether callers wait for the load that has the lease token ``owner``."""
        return self.options.coalesce == "fleet" or owner in self.own_tokens

    def entry(self, key: str) -> str:
        """Return the Redis key that stores the entry."""
        return cache_entry(self.prefix, key, self.options.shards)

    def keys(self, key: str) -> CacheKeys:
        """Return all Redis keys that belong to a cache key."""
        return cache_keys(self.prefix, key, self.options.shards)

    def tag_key(self, tag: str) -> str:
        """Return the Redis key that stores a tag's version."""
        return cache_epoch(self.prefix) if tag == TAG_EPOCH else cache_tag_version(self.prefix, tag)

    def tag_meta(self, tag: str) -> str:
        """Return the Redis key of a tag's last invalidation, or for ``TAG_EPOCH`` the last clear."""
        return cache_tag_meta(self.tag_key(tag))


def new_token(io: Port) -> str:
    """Return a token of the stored width. A simulated port produces shorter ones."""
    return io.token().ljust(TOKEN_CHARS, "_")


async def run_all(io: Port, calls: Sequence[Call[T]]) -> list[T]:
    """Run calls in one pipeline, and avoid the pipeline's overhead for a single call."""
    return [await io.run(calls[0])] if len(calls) == 1 else await io.all(calls)
