"""What a refresh holds while it runs: leases, and a place among ``max_loads``; and how it is given back."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from fencepost._core.port import Port, Waiter
from fencepost.cache.protocol.context import CacheContext, Gate, ReadOptions
from fencepost.cache.protocol.current_load import UnderWay, gate_of
from fencepost.cache.scripts import Lost
from fencepost.errors import FencepostError, OutcomeUnknown, Unavailable

UNREACHABLE: Final = (Unavailable, OutcomeUnknown)


@dataclass(slots=True)
class RefreshState:
    """The leases that a refresh may hold: whoever stops it in the middle gives them back.

    ``load`` is what its loader knows of itself; a lost lease stops it. ``bell`` hears on ``channel``.
    ``gate`` has given it a place.
    """

    token: str = ""
    lease: str = ""
    many: tuple[tuple[str, str], ...] = ()
    load: UnderWay | None = None
    bell: Waiter | None = None
    channel: str = ""
    gate: Gate | None = None
    late: bool = False
    """Whether it has once heard too late that it holds a lease."""
    until: float = 0.0
    """When who began this has waited long enough for others; 0: as long from now on as ever."""

    def hush(self) -> None:
        """Hear no more; called when the refresh has ended, however that was."""
        bell, self.bell = self.bell, None
        if bell is not None:
            bell.close()

    def leave(self) -> None:
        """Give its place back, if it has one."""
        gate, self.gate = self.gate, None
        if gate is not None:
            gate.leave()


async def admitted(
    io: Port, region: CacheContext, ask: ReadOptions, held: RefreshState, sent: float
) -> bool:
    """Whether a load may begin whose leases are held. If not, they are given back, and a place is waited for:
    claim them anew then. Those who have all places may wait for this very load, here or elsewhere.

    ``sent`` is when the leases were claimed. If that is long ago (a loop that thousands ask at once hears late),
    they may end before they are renewed, and what is loaded would be refused."""
    if not held.late and io.now() - sent > region.options.lease / 2:
        held.late = True  # once, since a server may always be as slow
        await give_back(io, region, held)
        return False
    gate = gate_of(region, ask)
    if gate is None or held.gate is not None:
        return True
    try:
        at_once = await io.call(gate.enter, False)
    except Exception as error:
        if not isinstance(error, UNREACHABLE):  # else it would be waited for once more
            await give_back(io, region, held)
        raise
    if not at_once:
        await give_back(io, region, held)
        await io.call(gate.enter)
    held.gate = gate
    return bool(at_once)


@contextlib.asynccontextmanager
async def a_place(io: Port, region: CacheContext, ask: ReadOptions) -> AsyncIterator[None]:
    """For a load without a lease."""
    gate = gate_of(region, ask)
    if gate is not None:
        await io.call(gate.enter)
    try:
        yield
    finally:
        if gate is not None:
            gate.leave()


async def renew(
    io: Port, region: CacheContext, leases: tuple[tuple[str, str, str], ...], load: UnderWay | None
) -> None:
    """Prolong leases while their load runs, until its hard limit. A lost one is left alone; when all
    are lost, the load is for nothing, and is stopped if it can be.

    Args:
        io: The port.
        region: The cache.
        leases: Keys, each with its token and the name of the entry that was seen.
        load: What is stopped.
    """
    options = region.options
    # A load that names tags of its own may run twice.
    until, lease_ms = io.now() + 2 * options.load_limit, int(options.lease * 1000)
    while io.now() < until and not (load is not None and load.over):
        await io.sleep(options.lease / 3)
        calls = [
            region.scripts.renew(
                (region.keys(key).entry, region.keys(key).lease, region.keys(key).marks),
                (token, lease_ms, seen),
            )
            for key, token, seen in leases
        ]
        try:
            answers = await io.all(calls)
        except FencepostError:
            continue  # perhaps the next one arrives in time
        lost = [answer.reason for answer in answers if isinstance(answer, Lost)]
        kept = zip(leases, answers, strict=True)
        leases = tuple(one for one, answer in kept if not isinstance(answer, Lost))
        if not leases:
            if load is not None:
                load.lose(lost[0])
            return


def is_silent(error: Exception, held: RefreshState) -> bool:
    """Whether this is the server's silence, and not the loader's error. Then no lease is given back: who has
    waited for the server once would wait again."""
    return isinstance(error, UNREACHABLE) and (held.load is None or error is not held.load.error)


async def give_back(io: Port, region: CacheContext, held: RefreshState) -> None:
    """Release whatever a refresh holds; who is cancelled meanwhile does it again."""
    if held.token:
        await release(io, region, held)
    if held.many:
        await release_many(io, region, held.many)
        held.many = ()


async def release_many(io: Port, region: CacheContext, leases: tuple[tuple[str, str], ...]) -> None:
    """Give leases back; those that can't be end by themselves."""
    try:
        await io.all([region.scripts.release((lease,), (token,)) for lease, token in leases])
    except FencepostError:
        region.told.counts["release_failed"] += 1


async def release(io: Port, region: CacheContext, held: RefreshState) -> None:
    try:
        await io.run(region.scripts.release((held.lease,), (held.token,)))
    except FencepostError:
        region.told.counts["release_failed"] += 1  # it ends by itself
    held.token = ""
