"""A value that is about to be cached: its encoding and its lifetime."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from fencepost._core.port import Port
from fencepost.cache.arguments import ReadOptions, read_options
from fencepost.cache.entry import Loaded, NotModified, Status
from fencepost.cache.format import NO_PAYLOAD, Header, Payload, StoredEntry, encode, revision_text
from fencepost.cache.protocol.context import CacheContext
from fencepost.cache.protocol.result import Result
from fencepost.errors import Refused


class Candidate(Struct):
    """A loaded or written value that the server has not accepted yet.

    ``value`` is decoded from ``payload``, so a miss returns the same value as a later hit. ``began``
    is the local start time of the load. ``began_ms`` and ``ended_ms`` are server times.
    """

    began: float
    began_ms: float
    ended_ms: float
    tags: tuple[str, ...] = ()
    ttl: float | None = None
    stale: float | None = None
    revision: int | None = None
    value: Any = None
    payload: Payload = NO_PAYLOAD

    @classmethod
    def now(cls, io: Port, read: ReadOptions) -> Candidate:
        """Return an empty candidate for a value that is current at this moment."""
        now_ms = io.server_ms()
        return cls(io.now(), now_ms, now_ms, read.tags)

    def fill(
        self, ctx: CacheContext, value: Any, previous: StoredEntry[Any] | None = None
    ) -> Candidate:
        """Validate and encode a plain value, a ``Loaded`` or a ``NotModified``. Returns ``self``."""
        if value is NotModified:
            value = NotModified()
        if isinstance(value, NotModified):
            if previous is None:
                raise Refused("NotModified needs a previous entry and cannot be used with get_many")
            stale = previous.header.stale_ms / 1000 if value.stale is None else value.stale
            self._override(read_options(previous.header.tag_versions, value.ttl, stale))
            self.revision = previous.revision
            if not previous.header.negative:
                self.payload = previous.payload
                self.value = ctx.codec.decode(*self.payload)
            return self
        if isinstance(value, Loaded):
            revision_text(value.revision)  # Rejects an invalid revision.
            self.revision = value.revision
            self._override(read_options(value.tags, value.ttl, value.stale))
            value = value.value
        if value is not None:
            letter, encoded, self.value = ctx.codec.prepare(value)
            self.payload = (letter, encoded)
        return self

    def _override(self, options: ReadOptions) -> None:
        self.ttl, self.stale = options.ttl, options.stale
        self.tags = tuple(dict.fromkeys((*self.tags, *options.tags)))

    def result(
        self, status: Status, *, fresh_until: int = 0, token: str = "", reason: str = ""
    ) -> Result:
        """Return the candidate as a result that was current when its load began."""
        return Result(
            self.value,
            self.payload,
            status,
            self.began,
            self.began_ms / 1000,
            self.revision,
            self.tags,
            fresh_until / 1000,
            token,
            reason,
        )

    def script_arguments(
        self, ctx: CacheContext, key: str, token: str, expiry: Expiry, versions: Mapping[str, str]
    ) -> tuple[str, str, bytes, int, int]:
        """Return the token, revision, encoded entry, TTL and ``remember_ms`` that scripts expect.

        ``versions`` must cover the candidate's tags.
        """
        letter, encoded = self.payload
        revision, cost_ms = revision_text(self.revision), int(self.ended_ms - self.began_ms)
        header = Header(
            key,
            created_ms=int(self.began_ms),
            cost_ms=cost_ms if cost_ms > 0 else 0,
            stale_ms=expiry.stale_ms,
            negative=self.value is None,
            format=letter,
            tag_versions={tag: versions[tag] for tag in self.tags} if self.tags else {},
        )
        entry = encode(token, revision, expiry.fresh_until, header, encoded)
        return token, revision, entry, expiry.ttl_ms, ctx.remember_ms

    def expiry(self, io: Port, ctx: CacheContext, read: ReadOptions) -> Expiry:
        """Return the entry's deadlines. They count from the start of the load, like its age."""
        options = ctx.options
        if self.value is None:
            # Without negative caching, the entry replaces its predecessor and expires immediately.
            ttl, stale = options.negative_ttl or 0.0, 0.0
            if self.ttl is not None:
                ttl = min(ttl, self.ttl)
        else:
            ttl = self.ttl or read.ttl or options.ttl
            stale = options.stale if self.stale is None else self.stale
        if options.jitter:
            ttl *= 1.0 - options.jitter * io.chance()
        fresh_until, stale_ms = int(self.began_ms + ttl * 1000), int(stale * 1000)
        return Expiry(fresh_until, stale_ms, max(int(fresh_until + stale_ms - io.server_ms()), 1))


class Expiry(Struct, frozen=True, gc=False):
    """The end of freshness in server time, the stale period, and the TTL of the Redis key."""

    fresh_until: int
    stale_ms: int
    ttl_ms: int
