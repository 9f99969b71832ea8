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
        # Every set() returns an Entry, and the constructor of a frozen dataclass is 3x slower.
        entry: Entry[Any] = object.__new__(Entry)
        fields = {
            "key": key,
            "value": self.value,
            "status": "negative" if self.value is None else self.status,
            "read_began": self.read_began,
            "fresh_until": self.fresh_until,
            "revision": self.revision,
            "published": not self.reason,
            "reason": self.reason,
            "tags": self.tags,
            "token": self.token,
            "as_of": self.as_of,
        }
        object.__setattr__(entry, "__dict__", fields)
        return entry
