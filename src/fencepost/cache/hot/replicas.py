"""Hot entries read from replicas of their node, which are never further behind than they may be.

What holds:

1. *A replica shows how new it is in the reply that holds the value.* With each merge a process writes a beat beside
   the entry: the time by its own clock, taken before it is sent. A replica does what its primary did, in the same
   order, and one MGET reads beat and entry at one point of it: so the entry is at least as new as the beat. Nobody
   else's clock is asked.
2. *Where that beat is more than ``lag`` seconds old, or there is none, the primary is asked.* So a replica that is cut
   off, stopped or loading gives nothing older, and one that is gone costs time once, and no answer.
3. *Who changes a key reads the primary until a replica has that change*: what it knew of the entry is dropped, and what
   the next merge makes of it takes only beats from then on.
4. As with copies, only the very entry that the process knows is taken from elsewhere, while it is fresh.

What is not: other processes may be given what was there before for up to ``lag`` seconds.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from fencepost._core import commands
from fencepost._core.aio import token
from fencepost._core.keys import cache_heartbeat
from fencepost._core.port import Port, run_sync
from fencepost._core.script import Call
from fencepost.cache.entry import CachedHeader
from fencepost.errors import FencepostError

T = TypeVar("T")
At = tuple[str, int]
"""Host and port."""
_PING: Final = commands.read("PING")


class Replicas:
    """What the entries of a cache share that are read from replicas.

    Args:
        lag: Seconds that an answer may be behind.
        port: The way to a replica.
        now: A clock that never goes back.
    """

    def __init__(
        self, lag: float, port: Callable[[str, int], Port], now: Callable[[], float]
    ) -> None:
        self.lag, self.port, self.now = lag, port, now
        self.process = token()
        self.answers = 0


class Followed(CachedHeader[T]):
    """An entry that is read from a replica which follows closely, and from its primary where none does.

    Args:
        entry: Its name.
        of: What it shares with others.
    """

    __slots__ = ("_beat", "_both", "_of", "role", "since", "there")
    plain = False

    def __init__(self, entry: str, of: Replicas) -> None:
        super().__init__(commands.get(entry))
        self._of, self.since = of, math.inf  # its first beat: no older one is taken
        self._beat = cache_heartbeat(entry, of.process)
        self._both: Call[Any] = Call(
            "get", ("MGET", self._beat, entry), commands.same, (entry,), None, True
        )
        self.role: Call[tuple[At, ...]] = Call("role", ("ROLE",), _replicas, (entry,), None, True)
        self.there: tuple[At, ...] = ()  # replaced as one, since threads read it

    async def ask(self, server: Any, here: bool) -> bytes | None:
        raw = await self._ask_replica(server, False) if here and self._may_be_there else None
        return await super().ask(server, here) if raw is None else raw

    def ask_now(self, server: Any, here: bool) -> bytes | None:
        raw = run_sync(self._ask_replica(server, self.big)) if here and self._may_be_there else None
        return super().ask_now(server, here) if raw is None else raw

    @property
    def _may_be_there(self) -> bool:
        return bool(self.there) and self.seen[1] > 0  # one that is not known would not be taken

    async def _ask_replica(self, server: Any, apart: bool) -> bytes | None:
        of, there = self._of, self.there
        if not there:  # another thread has just found the last one too old
            return None
        at = random.choice(there)
        beat, raw = None, None
        with contextlib.suppress(FencepostError):
            port = of.port(*at)
            # In threads small reads share an exchange, which a big one would hold up.
            beat, raw = (await port.all([self._both]))[0] if apart else await port.run(self._both)
        # The clock after the reply: that may have taken its time.
        if beat is None or float(beat) < max(self.since, of.now() - of.lag):
            self.there = tuple(one for one in there if one != at)  # until the next merge
            return None
        if not self.knows(raw, server.server_ms()):
            return None
        of.answers += 1
        return raw

    def beat(self, now: float) -> Call[Any]:
        """Write the time at which this was made; again, or late, is harmless: it says what it said."""
        return commands.read("SET", self._beat, repr(now), "PX", int(self._of.lag * 2000))


async def follow(io: Port, known: Sequence[Followed[Any]], of: Replicas) -> None:
    """Write the beats of some entries, and find out which replicas they can be read from.

    Args:
        io: The port, to the primaries.
        known: The entries.
        of: What they share.
    """
    now = of.now()  # before they are sent: what a replica shows is at least as new
    for one in known:
        one.since = min(one.since, now)
    await io.all([one.beat(now) for one in known])
    told = await io.all([one.role for one in known])
    answer = set()
    for at in {at for some in told for at in some}:
        with contextlib.suppress(FencepostError):
            await of.port(*at).run(_PING)  # here, so that no reader waits for one that is stopped
            answer.add(at)
    for one, some in zip(known, told, strict=True):
        one.there = tuple(at for at in some if at in answer)


def _replicas(reply: Any) -> tuple[At, ...]:
    """Those that a primary names in its answer to ROLE."""
    role, _, replicas = reply[:3]
    if role != b"master":
        return ()
    return tuple((host.decode(), int(port)) for host, port, _ in replicas)
