"""One server as the callers of one event loop see it.

The hit path is ``run``: pack, send, await one Future, parse. Everything else — no link yet, no
room, a lost reply, a server that is loading or was demoted — goes through ``_carefully``, which
ends within the budget and says whether the request may have been applied (see ``verdict``).
"""

from __future__ import annotations

import asyncio
import warnings
from time import monotonic, time
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fencepost._core.aio import clock, new_task
from fencepost._core.port import OtherServer
from fencepost.errors import FencepostError, OutcomeUnknown, Unavailable
from fencepost.wire.aio.connection import Link, pack
from fencepost.wire.aio.reconnect import Lane
from fencepost.wire.endpoint import LOOK, elsewhere, runs
from fencepost.wire.resp import ASKING, BULK_BYTES, Asked, NotPrimary, NoWrites
from fencepost.wire.retry import RetryState, closed
from fencepost.wire.transport import AsyncTransport

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fencepost._core.script import Call
    from fencepost.observe import Hook
    from fencepost.wire.address import Address
    from fencepost.wire.endpoint import Endpoint
    from fencepost.wire.options import WireOptions
    from fencepost.wire.shortcut import Shortcut

T = TypeVar("T")
_BIG_KEYS: Final = 1024


class Server(AsyncTransport):
    """One server for one event loop.

    Args:
        locate: Finds the address; called at each connect, so that a moved server is found again.
        options: Budgets and bounds.
        hook: Where events go.
    """

    _follows = False  # to where a slot has moved

    def __init__(self, locate: Endpoint, options: WireOptions, hook: Hook) -> None:
        self._locate = locate
        self._located: asyncio.Task[Address] | None = None
        self._options = options
        self._max_requests = options.max_requests
        self._main = Lane(locate, options, hook)
        self._bulk = Lane(locate, options, hook)  # values that would hold up the small ones
        self._big: dict[Any, None] = {}  # keys seen with big values: theirs is the bulk lane
        self._closed = False
        self._looked = -LOOK  # when it was last asked whether there is another primary
        self._offset_ms = (time() - clock()) * 1000

    # -- the hit path

    async def run(self, call: Call[T]) -> T:
        """Send one call and read its reply. See ``Port.run`` for the errors."""
        start = monotonic()
        main = self._main
        link = main.link
        if (
            link is not None
            and link.open
            and not main.turns
            and len(link.waiting) < self._max_requests
            and not (self._big and _key(call) in self._big)
        ):
            packed = call.packed or _pack(call, link)
            if len(packed) <= BULK_BYTES:
                try:
                    reply = await link.put(packed, alone=True)
                except FencepostError as error:
                    return await self._carefully(call, error, start)
                if type(reply) is bytes and len(reply) > BULK_BYTES:
                    self._note_big(call)
                return call.parse(reply)
        return await self._carefully(call, None, start)

    def begin(self, call: Call[T], shared: bool = False) -> asyncio.Future[Any] | None:
        main = self._main
        link = main.link
        if (
            link is None
            or not link.open
            or main.turns
            or len(link.waiting) >= self._max_requests
            or (self._big and _key(call) in self._big)
        ):
            return None
        packed = call.packed or _pack(call, link)
        if len(packed) > BULK_BYTES:
            return None
        return link.share(packed) if shared else link.put(packed)

    def _issue(self, calls: Sequence[Call[Any]]) -> Sequence[asyncio.Future[Any] | None] | None:
        main = self._main
        link = main.link
        if (
            link is None
            or not link.open
            or main.turns
            or len(link.waiting) + len(calls) > self._max_requests
            or (self._big and any(_key(call) in self._big for call in calls))
        ):
            return None
        try:
            packed = [call.packed or _pack(call, link) for call in calls]
        except OtherServer:  # each finds out for itself
            return None
        if any(len(one) > BULK_BYTES for one in packed):
            return None
        futures: list[asyncio.Future[Any] | None] = []
        try:
            for one in packed:
                futures.append(link.send(one))  # noqa: PERF401  # what was sent must be known
        except Unavailable:  # it ended meanwhile: the rest goes the careful way
            futures.extend([None] * (len(packed) - len(futures)))
        return futures

    def rest(self) -> bool:
        """See ``nodes.Node``."""
        return all([self._main.rest(), self._bulk.rest()])

    @property
    def linked(self) -> bool:
        """Whether it is connected now."""
        return self._main.link is not None

    @property
    def shortcut(self) -> Shortcut | None:
        """By which the reply to the one small request that was sent may come at once."""
        link = self._main.link
        return link.shortcut if link is not None and link.awaits_one else None

    def server_ms(self) -> float:
        link = self._main.link
        if link is not None:
            self._offset_ms = link.offset_ms
        return clock() * 1000 + self._offset_ms

    # -- everything else

    async def carry_on(
        self, call: Call[T], error: FencepostError | None, start: float | None = None
    ) -> T:
        return await self._carefully(call, error, monotonic() if start is None else start)

    async def _carefully(self, call: Call[T], error: FencepostError | None, start: float) -> T:
        """Run a call through trouble, within the budget; ``verdict`` says what is tried again."""
        if not runs(self._locate) and (self._located is None or not self._located.done()):
            await self._first_locate()
            start = monotonic()
        deadline = start + self._options.budget
        trouble = RetryState(follows=self._follows)
        server: Server = self
        while True:
            if type(error) is NoWrites and await server.left():
                error = NotPrimary(str(error))
            if error is not None:
                trouble.meet(call, error, left=0.0 if server._closed else deadline - monotonic())
                if trouble.pause:
                    await asyncio.sleep(trouble.pause)
            server = server.next_for(call, error)
            try:
                reply = await server.once(call, deadline, trouble.whole, isinstance(error, Asked))
            except FencepostError as caught:
                error = caught
                continue
            return call.parse(reply)

    async def left(self) -> bool:
        """Whether a server that takes no writes has been replaced; then it is left."""
        if monotonic() - self._looked < LOOK:
            return False
        self._looked = monotonic()
        there = await asyncio.to_thread(elsewhere, self._locate, self._options.budget / 2)
        links = [lane.link for lane in (self._main, self._bulk)]
        old = [link for link in links if there and link is not None and link.server != there]
        for link in old:
            link.retire("another server is the primary by now")
            if not link.waiting:
                link.abort(link.retired)
        return bool(old)

    def next_for(self, call: Call[Any], error: FencepostError | None) -> Server:
        """Who is asked next: a node of a cluster knows others."""
        return self

    async def once(self, call: Call[Any], deadline: float, whole: bool, asking: bool) -> Any:
        """One try; ``asking`` says to a node that it is asked for a slot which is still on its way."""
        wide = _size(call) > BULK_BYTES
        big = wide or _key(call) in self._big
        link = await (self._bulk if big else self._main).enter(deadline)
        info = link.info
        packed = pack(call.words(info.identity, info.flagged, whole))
        if asking:
            link.send(ASKING).add_done_callback(_seen)  # counts for the very next command alone
        future = link.send(packed)
        loop = asyncio.get_running_loop()
        timer = loop.call_later(deadline - monotonic(), self._expire, future)
        try:
            reply = await future
        finally:
            timer.cancel()
        if (type(reply) is bytes and len(reply) > BULK_BYTES) or (wide and not call.script):
            self._note_big(call)
        elif big:
            self._big.pop(_key(call), None)  # it is small by now
        return reply

    def _expire(self, future: asyncio.Future[Any]) -> None:
        if not future.done():
            future.set_exception(
                OutcomeUnknown(
                    f"no answer within {self._options.budget:g} s: "
                    "the request was applied once or not at all"
                )
            )

    async def _first_locate(self) -> None:
        """Find the server before the clock of a call starts: an embedded one may have to load."""
        if self._closed:
            raise closed()
        if self._located is None:
            work = asyncio.to_thread(self._locate)
            self._located = new_task(work)
            self._located.add_done_callback(_seen)
        task = self._located
        await asyncio.wait((task,))
        if task.cancelled():
            raise closed()
        if (error := task.exception()) is not None:
            if self._located is task:
                self._located = None  # the next caller asks again
            raise error

    def _note_big(self, call: Call[Any]) -> None:
        if len(self._big) >= _BIG_KEYS:
            self._big.pop(next(iter(self._big)))
        self._big[_key(call)] = None

    # -- the end

    async def aclose(self) -> None:
        self._closed = True
        if self._located is not None and not self._located.done():
            self._located.cancel()
            await asyncio.wait((self._located,))
        await self._main.aclose()
        await self._bulk.aclose()

    def shut(self) -> None:
        self._closed = True
        if self._located is not None:
            self._located.cancel()
        self._main.shut()
        self._bulk.shut()

    def forget(self) -> None:
        self._closed = True
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)
            self._main.forget()
            self._bulk.forget()


def _seen(task: asyncio.Future[Any]) -> None:
    if not task.cancelled():
        task.exception()  # taken: nobody may be waiting any more


def _pack(call: Call[Any], link: Link) -> bytes:
    """A call as this link's server takes it; a command is kept so, since it may be sent again."""
    if call.script is None and not call.only:
        call.packed = pack(call.args)
        return call.packed
    return pack(call.words(link.info.identity, link.info.flagged))


def _key(call: Call[Any]) -> Any:
    """The key of a call, as far as its reply's size goes."""
    return call.keys[0] if call.keys else call.args[1] if len(call.args) > 1 else None


def _size(call: Call[Any]) -> int:
    """About how many bytes a call sends."""
    return sum(len(arg) for arg in call.args if isinstance(arg, str | bytes))
