"""The result of a read, in the form that concurrent callers share."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from fencepost._core.codec import Codec
from fencepost.cache.entry import Entry, Status
from fencepost.cache.format import Payload, StoredEntry


class Result(Struct):
    """The fields of an ``Entry``, plus the encoded value.

    ``value`` belongs to the caller that produced the result, which may modify it. Every other caller
    decodes its own object with ``copy()``.
    """

    value: Any
    payload: Payload
    status: Status
    as_of: float
    read_began: float
    revision: int | None
    tags: tuple[str, ...]
    fresh_until: float = 0.0
    token: str = ""
    reason: str = ""

    @classmethod
    def from_stored(cls, stored: StoredEntry[Any], status: Status, as_of: float) -> Result:
        """Describe an entry that was read from the server."""
        return cls(
            stored.value,
            stored.payload,
            status,
            as_of,
            stored.header.created_ms / 1000,
            stored.revision,
            tuple(stored.header.tag_versions),
            stored.fresh_until / 1000,
            stored.token,
        )

    @property
    def published(self) -> bool:
        """Whether the value was stored in the cache."""
        return not self.reason

    def copy(self, codec: Codec[Any]) -> Result:
        """Return the result with a newly decoded value."""
        return self if self.value is None else replace(self, value=codec.decode(*self.payload))

    def to_entry(self, key: str) -> Entry[Any]:
        """Return the public form of the result."""
        return Entry(
            key,
            self.value,
            "negative" if self.value is None else self.status,
            self.read_began,
            self.fresh_until,
            self.revision,
            self.published,
            self.reason,
            self.tags,
            self.token,
            self.as_of,
        )
