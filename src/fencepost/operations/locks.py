"""Read the holders of locks and the leaders of elections. Times are in seconds."""

from dataclasses import dataclass
from typing import Final

from fencepost._context import ClientContext
from fencepost._core.keys import LockKeys, escape, lock_keys_from_stored, unescape
from fencepost.election.leader import LOCK_PREFIX, decode_owner, leader_of
from fencepost.lock import Holder
from fencepost.lock.options import MAX_PERMITS
from fencepost.lock.protocol import LockTarget
from fencepost.lock.shared import RWLOCK_PERMITS, SharedTarget

KINDS: Final = ("lock", "semaphore", "rwlock")
_ELECTION_PREFIX: Final = escape(LOCK_PREFIX)


@dataclass(frozen=True, slots=True)
class HolderRow:
    """One holder of a lock. The fields are the JSON output of ``fencepost locks``."""

    kind: str
    name: str
    owner: str
    fence: int
    since: float
    held: float
    remaining: float
    waiters: int
    weight: int
    mode: str


@dataclass(frozen=True, slots=True)
class LeaderRow:
    """The leader of an election. The fields are the JSON output of ``fencepost leaders``."""

    name: str
    identity: str
    metadata: dict[str, str]
    fence: int
    since: float
    held: float
    until: float
    remaining: float
    ttl: float


def display_name(stored: str) -> str:
    """Decode a name from a key. A long name is stored as a prefix and a hash, and stays so."""
    return stored if "~" in stored else unescape(stored)


def is_election(kind: str, stored: str) -> bool:
    """Return whether a lock belongs to an election."""
    return kind == "lock" and stored.startswith(_ELECTION_PREFIX)


def shared_target(kind: str, name: str, keys: LockKeys) -> SharedTarget:
    """Return a semaphore or read/write lock for inspection, without knowing its permits."""
    return SharedTarget(name, keys, permits=RWLOCK_PERMITS if kind == "rwlock" else MAX_PERMITS)


def holder_row(kind: str, name: str, holder: Holder, now: float) -> HolderRow:
    """Describe a holder at the Unix time ``now``."""
    return HolderRow(
        kind=kind,
        name=name,
        owner=decode_owner(holder.owner)[0] if name.startswith(LOCK_PREFIX) else holder.owner,
        fence=holder.fence,
        since=holder.since,
        held=max(now - holder.since, 0.0),
        remaining=holder.remaining,
        waiters=holder.waiters,
        weight=holder.weight,
        mode=holder.mode,
    )


async def read_holders(client: ClientContext, kind: str, stored: str) -> list[HolderRow]:
    """Return the holders of the lock whose name appears in keys as ``stored``."""
    return [
        holder_row(kind, display_name(stored), holder, client.port.server_ms() / 1000)
        for holder in await _holders(client, kind, stored)
    ]


async def read_leader(client: ClientContext, stored: str) -> LeaderRow | None:
    """Return the leader of the election whose lock appears in keys as ``stored``."""
    holders = await _holders(client, "lock", stored)
    if not holders:
        return None
    leader = leader_of(display_name(stored.removeprefix(_ELECTION_PREFIX)), holders[0])
    now = client.port.server_ms() / 1000
    return LeaderRow(
        name=leader.name,
        identity=leader.identity,
        metadata=dict(leader.metadata),
        fence=leader.fence,
        since=leader.since,
        held=max(now - leader.since, 0.0),
        until=now + leader.remaining,
        remaining=leader.remaining,
        ttl=leader.ttl,
    )


async def _holders(client: ClientContext, kind: str, stored: str) -> tuple[Holder, ...]:
    name, keys = display_name(stored), lock_keys_from_stored(client.namespace, stored, kind)
    if kind != "lock":
        return await shared_target(kind, name, keys).holders(client.port)
    holder = await LockTarget(name, keys).inspect(client.port)
    return () if holder is None else (holder,)
