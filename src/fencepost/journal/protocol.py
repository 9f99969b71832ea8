"""What every journal does alike: open a shard, look what is due, claim it.

What is guaranteed: a shard is open only while its opening record stands, which is born from an epoch
that the source raised first; so what is lost is lost together, is noticed, and no flusher of the time
before can save any more. Fences are drawn where the journal is read, in one script, so that their
order is the order of readings; the source refuses an older one.

What is not: where the source can't hold an epoch (``Epochs.epoch`` gives None), only the caller's ``least``
tells it from those before (see ``cache.behind``).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeVar

from fencepost._core import commands
from fencepost._core.port import OtherServer, Port
from fencepost._core.script import SERVER, Call, Script
from fencepost.errors import ConfigMismatch, OutcomeUnknown, Overloaded, Refused, Unavailable
from fencepost.journal.scripts import Closed, Due, Opened, Other, Seen
from fencepost.observe import Hook, ShardOpened

R = TypeVar("R")
TROUBLE: Final = (Unavailable, OutcomeUnknown, Overloaded)


@dataclass(frozen=True, slots=True)
class ShardEpoch:
    """What a caller knows of a shard: it is open at this epoch, on this server."""

    epoch: str
    server: str


@dataclass(frozen=True, slots=True)
class ShardId:
    """A shard's place at the source: ``scope`` names the journal, ``shard`` is one of ``shards``."""

    scope: str
    shard: int
    shards: int


class Epochs(Protocol):
    """The source's part of an opening; coroutine functions, or plain ones."""

    @property
    def epoch(self) -> Callable[[ShardId], Any]:
        """A shard's epoch, 0 if it was never opened; None if the source can't hold one."""

    @property
    def raise_epoch(self) -> Callable[[ShardId, int, int], Any]:
        """Set a shard's epoch if it still is the one that was seen; whether it was."""


class Keys(Protocol):
    """The keys of a shard."""

    @property
    def opening(self) -> str: ...
    @property
    def due(self) -> str: ...
    @property
    def since(self) -> str: ...


class Limits(Protocol):
    """How a journal behaves."""

    @property
    def rounds(self) -> int: ...
    @property
    def flush_delay(self) -> float: ...
    @property
    def claim_time(self) -> float: ...
    @property
    def batch_items(self) -> int: ...
    @property
    def batch_changes(self) -> int: ...
    @property
    def max_dirty(self) -> int: ...
    @property
    def max_age_dirty(self) -> float: ...


class Scripts(Protocol):
    """What a shard is asked."""

    @property
    def look(self) -> Script[Seen]: ...
    @property
    def open(self) -> Script[Opened | Other]: ...
    @property
    def due(self) -> Script[Due]: ...


class Shard(Protocol):
    """One shard of one journal: where it is, and how it behaves."""

    @property
    def name(self) -> str: ...
    @property
    def together(self) -> Callable[[], Awaitable[ShardEpoch | None]] | None:
        """Opens it for all callers of a process at once; None: each by itself."""

    @property
    def what(self) -> str:
        """The word for what it holds, in messages."""

    @property
    def keys(self) -> Keys: ...
    @property
    def place(self) -> ShardId: ...
    @property
    def store(self) -> Epochs: ...
    @property
    def options(self) -> Limits: ...
    @property
    def hook(self) -> Hook: ...
    @property
    def scripts(self) -> Scripts: ...


def gave_up(shard: Shard, what: str) -> Overloaded:
    return Overloaded(
        f"{what} met a changing shard {shard.options.rounds} times; nothing was changed by this call, try again",
        retry_after=shard.options.flush_delay + 0.1,
    )


# -- open: a shard is born from the source, and only from there


async def open_shard(io: Port, shard: Shard) -> ShardEpoch | None:
    """Make sure that the shard is open on this server; None if another process is at it: try again.

    One caller asks the source for all who come meanwhile. Hundreds who come first would else wait for
    its lock one after the other, until it gives up.
    """
    return await (shard.together() if shard.together is not None else open_now(io, shard))


async def open_now(io: Port, shard: Shard, least: int = 0) -> ShardEpoch | None:
    """The same, for this caller. A new epoch is greater than ``least``, too."""
    # The source first: an opening record is right only if it equals what that said *before* it was read.
    epoch: int | None = await io.call(shard.store.epoch, shard.place)
    seen = await io.run(shard.scripts.look((shard.keys.opening,), (SERVER,)))
    if seen.policy.startswith("allkeys"):
        raise Refused(
            f"the server's maxmemory-policy is {seen.policy}: it may evict {shard.what} that are not in SQL yet; "
            "set it to volatile-lru or noeviction"
        )
    last = int(seen.epoch or 0)
    if seen.identity == seen.server and (epoch is None or seen.epoch == str(epoch)):
        return ShardEpoch(seen.epoch, seen.server)
    if epoch == 0 and seen.epoch:
        await _not_of_another(io, shard)
    epoch = epoch or 0
    # Raised there before the server is told: a flusher of the time before is refused from here on.
    # Above what was seen, too: the database may be the one that was replaced by an older copy.
    fresh = max(epoch, last, least) + 1
    if not await io.call(shard.store.raise_epoch, shard.place, epoch, fresh):
        await io.sleep(0.02 + io.chance() * 0.08)  # somebody else is opening
        return None
    try:
        answer = await io.run(
            shard.scripts.open((shard.keys.opening,), (seen.epoch, fresh, seen.server), seen.server)
        )
    except OtherServer:
        return None
    if isinstance(answer, Other):
        return None
    if shard.hook.listener is not None:
        shard.hook.listener(ShardOpened(shard.name, shard.place.shard, fresh, seen.epoch))
    return ShardEpoch(str(fresh), seen.server)


async def _not_of_another(io: Port, shard: Shard) -> None:
    """Refuse to open a journal for a source that has never heard of it, if anything waits in it.

    That is a forgotten setting, most of the time: what waits would be saved to the wrong place, or
    dropped there as changes of unknown items.
    """
    waiting = await io.run(commands.read("ZCARD", shard.keys.due))
    # Asked again: another process may have opened it for the first time since.
    if waiting and not await io.call(shard.store.epoch, shard.place):
        raise ConfigMismatch(
            f"{shard.what} {shard.name!r}: {waiting} items wait on this server for another database than this "
            "one, which has never seen them, or were written without a gate. Give the right one, or drain them as "
            f"they were written; if what they were for is gone for good, delete {shard.keys.due!r}"
        )


async def opened(io: Port, shard: Shard) -> ShardEpoch:
    """The same, until it is.

    Raises:
        Overloaded: Other processes kept opening it.
    """
    for _ in range(shard.options.rounds):
        known = await open_shard(io, shard)
        if known is not None:
            return known
    raise gave_up(shard, "an opening")


# -- claim, drain


def claiming(
    shard: Shard,
    known: ShardEpoch,
    script: Script[Closed | R],
    journals: Sequence[str],
    items: Sequence[str],
    claim_ms: int,
    limit: int,
) -> Call[Closed | R]:
    """The call that draws the next fence and reads some items' journals."""
    return script(
        (shard.keys.opening, shard.keys.due, *journals),
        (known.epoch, known.server, claim_ms, limit, *items),
        known.server,
    )


async def claim(
    io: Port,
    shard: Shard,
    known: ShardEpoch,
    script: Script[Closed | R],
    journals: Sequence[str],
    items: Sequence[str],
    claim_ms: int,
    limit: int,
) -> R | None:
    """The same, made; None if the shard must be opened anew."""
    try:
        claimed = await io.run(claiming(shard, known, script, journals, items, claim_ms, limit))
    except OtherServer:
        return None
    return None if isinstance(claimed, Closed) else claimed


def read_due(shard: Shard) -> Call[Due]:
    """The call that asks which items of a shard are due, a batch at most."""
    options = shard.options
    longest_ms = max(1, round(max(options.flush_delay, options.claim_time) * 1000))
    return shard.scripts.due((shard.keys.due,), (options.batch_items, longest_ms))


async def dirty_items(io: Port, shard: Shard, limit: int = 1000) -> list[str]:
    """Items with changes that the source does not have yet, the earliest due first."""
    reply = await io.run(commands.read("ZRANGE", shard.keys.due, 0, limit - 1))
    return [item.decode() for item in reply]


async def all_dirty(io: Port, shard: Shard) -> list[str]:
    """All of them, in no order; those that come or go meanwhile may be among them or not."""
    found: dict[bytes, None] = {}
    cursor = b"0"
    while True:
        # By a cursor and not by place: places change when a flush puts an item off.
        cursor, flat = await io.run(commands.read("ZSCAN", shard.keys.due, cursor, "COUNT", 1000))
        found.update(dict.fromkeys(flat[::2]))
        if cursor == b"0":
            return [item.decode() for item in found]


Flush = Callable[[int, Sequence[str]], Awaitable[Any]]
"""Flushes some items of a shard, by its number; its report says how many ``entries`` it read and how many
of them are ``stuck``: still in the journal, since the source refused them."""


# Names from release 0.1.0.
Place = ShardId
Known = ShardEpoch
