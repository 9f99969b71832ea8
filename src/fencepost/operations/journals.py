"""Read the flush lag and the dead letters of likes and write-behind caches, without their databases."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NoReturn

from fencepost._context import ClientContext
from fencepost._core import commands, keys
from fencepost._core.iterables import batches
from fencepost._core.port import Port
from fencepost._core.script import load_script
from fencepost._core.text import reaction_change
from fencepost.cache.arguments import cache_key
from fencepost.cache.options import BehindOptions
from fencepost.cache.protocol import dead_letters
from fencepost.cache.protocol.behind import JournalShard, NoGate, parse_version
from fencepost.errors import Refused
from fencepost.journal.protocol import ShardId
from fencepost.journal.stalls import read_failure
from fencepost.likes import pending
from fencepost.likes.kinds import text_of
from fencepost.likes.loading.progress import CacheUsage, read_usage
from fencepost.likes.protocol.marks import Mark, letter_id, read_marks
from fencepost.likes.protocol.remote_replay import Action
from fencepost.operations.cache import DEFAULT_REMEMBER, cache_context
from fencepost.operations.discovery import Discovery
from fencepost.operations.text import NO_FLUSHER

_PATIENCE: Final = 5.0  # A flusher that keeps up takes a change within a second of its due time.
_LONG_LAG: Final = 300.0  # The default of max_age_dirty.
_CLAIM_MS: Final = 10_000  # The longest default of claim_time.


@dataclass(frozen=True, slots=True)
class JournalRow:
    """The changes of one journal that have not reached the database.

    Attributes:
        kind: ``likes``, or ``cache`` for write-behind.
        name: The name of the like cache or cache.
        pending: The number of items or keys with unflushed changes.
        lag: An upper bound on the age of the oldest unflushed change, in seconds.
        dead_letters: The number of changes that the database rejected.
        failure: The error that keeps changes waiting, or an empty string.
        shards: The numbers of the shards in use.
        usage: What a like cache has cached. It is None for write-behind.
        overdue: The part of ``lag`` that the journal's ``flush_delay`` does not explain.
    """

    kind: str
    name: str
    pending: int
    lag: float
    dead_letters: int
    failure: str = ""
    shards: tuple[int, ...] = ()
    usage: CacheUsage | None = None
    overdue: float = 0.0

    @property
    def feature(self) -> str:
        """The name of the journal's feature, for display."""
        return "likes" if self.kind == "likes" else "write-behind"

    @property
    def unit(self) -> str:
        """What ``pending`` counts."""
        return "item" if self.kind == "likes" else "key"

    @property
    def trouble(self) -> str:
        """Why changes are not being saved, or an empty string."""
        return self.failure or (NO_FLUSHER if self.overdue > _PATIENCE else "")


def journal_shards(discovery: Discovery) -> dict[tuple[str, str], list[int]]:
    """Return the numbers of the shards in use, by the kind and escaped name of their journal."""
    shards: dict[tuple[str, str], list[int]] = {}
    for kind in ("likes", "cache"):
        for tag in discovery.names(kind):
            stored, _, number = tag.partition(":")
            if number.isdecimal():
                shards.setdefault((kind, stored), []).append(int(number))
    return shards


async def read_write_behind(client: ClientContext, name: str) -> JournalRow:
    """Add up the backlog of one write-behind cache, or raise ``Refused`` if it does not exist."""
    numbers = [shard.shard_id.shard for shard in await write_shards(client, name)]
    return await read_journal(client, "cache", keys.escape(name), numbers)


async def read_journal(
    client: ClientContext, kind: str, stored: str, numbers: list[int]
) -> JournalRow:
    """Add up the backlog of the given shards."""
    io, name = client.port, keys.unescape(stored)
    shards: list[keys.LikeShard] | list[keys.CacheShard]
    usage = None
    if kind == "likes":
        usage = await read_usage(io, keys.like_shard(client.namespace, name, 0))
        shards = [keys.like_shard(client.namespace, name, n) for n in numbers]
        dead_letters = len(await read_likes(client, name, numbers))
    else:
        shards = [keys.cache_shard(keys.cache_prefix(client.namespace, name), n) for n in numbers]
        dead_letters = sum(
            await io.all([commands.read("HLEN", shard.dead_letters) for shard in shards])
        )
    sizes = await io.all([commands.read("ZCARD", shard.due) for shard in shards])
    row = JournalRow(kind, name, sum(sizes), 0.0, dead_letters, "", tuple(numbers), usage)
    if not row.pending:
        return row
    lag = await _greatest_age(io, [shard.since for shard in shards])
    overdue = await _overdue(io, [shard.due for shard in shards], lag)
    return replace(row, lag=lag, overdue=overdue, failure=await read_failure(io, shards))


async def _overdue(io: Port, due: list[str], lag: float) -> float:
    # A flusher that keeps crashing postpones its changes, but each time only by a few seconds.
    if lag > _LONG_LAG:
        later = io.server_ms() + _CLAIM_MS
        if not any(await io.all([commands.read("ZCOUNT", key, later, "+inf") for key in due])):
            return lag
    return await _greatest_age(io, due)


async def _greatest_age(io: Port, sorted_sets: list[str]) -> float:
    times = await io.all([commands.least_score(key) for key in sorted_sets])
    return max([0.0, *((io.server_ms() - at) / 1000 for at in times if at is not None)])


# -- List, replay and discard dead letters without the application's database or value types.

_DISCARD: Final = load_script(__package__, "discard_letter", int)


@dataclass(frozen=True, slots=True)
class RejectedWrite:
    """A write-behind dead letter without its value, which only the application can decode."""

    key: str
    version: int
    reason: str

    @property
    def id(self) -> str:
        """The name of this version of the key's dead letter."""
        return letter_id(self.key, self.version)


async def read_likes(client: ClientContext, name: str, numbers: Sequence[int]) -> list[Mark]:
    """Return the dead letters in the given shards of a like cache, newest first."""
    marks = []
    for number in numbers:
        marks += await read_marks(client.port, keys.like_shard(client.namespace, name, number))
    return sorted(marks, key=lambda mark: (-mark.at, mark))


def describe_change(change: pending.StateChange) -> str:
    """Return the words that precede a dead letter's item. Removing all reactions is an unlike."""
    if not isinstance(change, str):
        return "Like of" if change else "Unlike of"
    steps = pending.steps(change).items()
    added = [text_of(key) for key, is_added in steps if is_added]
    removed = [text_of(key) for key, is_added in steps if not is_added]
    return f"Reaction ({reaction_change(added, removed, pending.is_total(change))}) to"


async def read_writes(
    client: ClientContext, name: str, limit: int = sys.maxsize
) -> list[RejectedWrite]:
    """Return up to ``limit`` dead letters of a write-behind cache."""
    return await dead_letters.scan(client.port, await write_shards(client, name), limit, _parse)


def _parse(shard: JournalShard, key: str, record: bytes) -> RejectedWrite:
    version, reason, _ = record.split(b"\n", 2)
    return RejectedWrite(key, parse_version(version.decode()), reason.decode(errors="replace"))


async def change_writes(
    client: ClientContext,
    name: str,
    action: Action,
    only: Sequence[str] | None,
    remember: float = DEFAULT_REMEMBER,
) -> int:
    """Replay or discard the dead letters of the keys in ``only``, or all for None. Return their number."""
    io, shards = client.port, await write_shards(client, name, remember)
    selected = await dead_letters.all_keys(io, shards) if only is None else [*map(cache_key, only)]
    operation = dead_letters.replay if action == "replay" else dead_letters.discard
    return await operation(io, shards, selected)


async def discard_writes(client: ClientContext, name: str, letters: Sequence[RejectedWrite]) -> int:
    """Delete exactly these versions of dead letters, and return how many still existed."""
    shards = await write_shards(client, name)
    calls = [
        _DISCARD(
            [shards[keys.shard_number(letter.key, len(shards))].keys.dead_letters],
            [letter.key, "{}.{}".format(*divmod(letter.version, 1 << 32))],
        )
        for letter in letters
    ]
    return sum([sum(await client.port.all(page)) for page in batches(calls, 100)])


async def write_shards(
    client: ClientContext, name: str, remember: float = DEFAULT_REMEMBER
) -> list[JournalShard]:
    """Return the shards of a write-behind cache, or raise ``Refused`` if it has none."""
    ctx = await cache_context(client, name, remember)
    if not (count := ctx.options.shards):
        raise Refused(f"there is no write-behind cache {name!r} in namespace {client.namespace!r}")
    return [
        JournalShard(
            ctx,
            keys.cache_shard(ctx.prefix, number),
            ShardId(ctx.prefix[1:-1], number, count),
            NoGate(),
            _cannot_save,
            BehindOptions(),
        )
        for number in range(count)
    ]


def _cannot_save(batch: object) -> NoReturn:
    raise Refused("only the application can save write-behind values")
