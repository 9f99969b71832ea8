"""The description of a leader, which is stored as JSON in the owner field of the election's lock.

It is therefore written atomically with the lease, on one server and on a quorum.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fencepost._core.keys import escape
from fencepost.errors import Refused
from fencepost.lock.scripts import Holder

LOCK_PREFIX: Final = "election:"
MAX_OWNER_BYTES: Final = 4096
"""The size limit of identity and metadata, which are transferred with every poll."""


@dataclass(frozen=True, slots=True)
class Leader:
    """A snapshot of the leader of an election.

    Attributes:
        name: Name of the election.
        identity: Name of the leading candidate.
        metadata: The strings that the leader publishes.
        fence: Fencing token of the term, which exceeds that of every earlier term.
        since: Unix time at which the term began.
        ttl: The leader's ``ttl`` in seconds, or 0 if a plain lock holder blocks the election.
        remaining: Seconds that were left on the lease at the time of the snapshot.
    """

    name: str
    identity: str
    metadata: Mapping[str, str]
    fence: int
    since: float
    ttl: float
    remaining: float


def encode_owner(identity: str, ttl: float, metadata: Mapping[str, str]) -> str:
    """Validate a candidate's description and encode it as a lock owner."""
    for name, value in metadata.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise Refused(f"metadata must map str to str, got {name!r}: {value!r}")
    texts = [identity, *metadata, *metadata.values()]
    _check_size(sum(len(text) for text in texts if isinstance(text, str)))
    escape(identity)
    owner = json.dumps(
        {"identity": identity, "ttl": ttl, "metadata": dict(metadata)}, separators=(",", ":")
    )
    _check_size(len(owner))
    return owner


def _check_size(size: int) -> None:
    if size > MAX_OWNER_BYTES:
        raise Refused(
            f"identity and metadata must take at most {MAX_OWNER_BYTES} bytes as JSON, "
            f"got {size} or more"
        )


def decode_owner(owner: str) -> tuple[str, float, dict[str, str]]:
    """Return identity, ttl and metadata. The owner of a plain lock becomes the identity."""
    try:
        fields = json.loads(owner)
        metadata = {str(name): str(value) for name, value in fields["metadata"].items()}
        return str(fields["identity"]), float(fields["ttl"]), metadata
    except ValueError, TypeError, KeyError, AttributeError:
        return owner, 0.0, {}


def leader_of(name: str, holder: Holder) -> Leader:
    """Describe the holder of an election's lock."""
    identity, ttl, metadata = decode_owner(holder.owner)
    return Leader(name, identity, metadata, holder.fence, holder.since, ttl, holder.remaining)
