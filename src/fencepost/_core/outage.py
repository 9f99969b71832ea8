"""How a caller wants its calls to behave while a server is down. The transports apply it."""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final, Self

from fencepost import errors
from fencepost._core.commands import Scan, ScanTrail
from fencepost._core.port import Port
from fencepost._core.script import Call

_SCAN_PAUSES: Final = (0, 0, 0.25, 1.0)  # Seconds before each pass, in which a migration can end.
Visit = Callable[[list[bytes]], Awaitable[None]]


class UnstableScan(errors.OutcomeUnknown):
    """No pass of a scan was complete. This is no outage, so no retry is queued in the background."""


class RefusedAsUnsafe(errors.Refused):
    """The server could lose what a call was about to store. Stored work must go on."""


class Fallback(Enum):
    """When the sender of a call stops waiting for a server that is down."""

    NEVER = auto()
    AT_ONCE = auto()
    AFTER_GRACE = auto()


_fallback: Final = ContextVar("fencepost_fallback", default=Fallback.NEVER)


class with_fallback:
    """Make the calls of this block fail at once if their server is down.

    Do not run the user's code in the block, because its calls may have no fallback.
    """

    __slots__ = ("_token",)
    _when = Fallback.AT_ONCE

    def __enter__(self) -> None:
        self._token = _fallback.set(self._when)

    def __exit__(self, *exception: object) -> None:
        _fallback.reset(self._token)


class deferrable(with_fallback):
    """Make the calls of this block wait only until an outage has lasted for ``Health.grace``.

    This suits a change that is owed if it fails. Its process may end before the server returns, so
    it waits out a short restart. In a long outage, it fails at once.
    """

    __slots__ = ()
    _when = Fallback.AFTER_GRACE


def fallback_of(call: Call[Any]) -> Fallback:
    """Return the fallback of the enclosing block, or else that of the call."""
    when = _fallback.get()
    return Fallback.AT_ONCE if when is Fallback.NEVER and call.fallback else when


def is_temporary(error: BaseException) -> bool:
    """Return whether a failed change can succeed later, without a change to the configuration."""
    if isinstance(error, errors.ServerError):
        # A hosted server replies with errors while over its quota.
        return not str(error).startswith(("NOPERM", "NOAUTH", "WRONGTYPE", "ERR unknown command"))
    if isinstance(error, errors.ClientClosed | errors.Denied | UnstableScan):
        return False
    return isinstance(error, errors.Unavailable | errors.OutcomeUnknown | errors.Overloaded)


def reports_silence(message: str) -> bool:
    """Return whether the message of a failure shows that no server has answered."""
    phrases = ("no server answers", "no answer within", "no connection to the server")
    return any(phrase in message for phrase in phrases)


class IndependentSteps:
    """A block whose steps all run. It raises their first server failure at its end.

    It lets a removal reach the healthy nodes of a cluster although another node has failed.
    The order of the steps holds only if none fails, so the caller must repeat a failed block.
    """

    failure: errors.FencepostError | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if error is None and self.failure is not None:
            raise self.failure

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Run one step. After a failure, it does not wait again for a server that is down."""
        try:
            with contextlib.nullcontext() if self.failure is None else with_fallback():
                yield
        except errors.FencepostError as error:
            if not is_temporary(error):
                raise
            self.failure = self.failure or error

    async def scan(self, io: Port, pattern: str, count: int, visit: Visit, zset: str = "") -> None:
        """Pass each page of matching keys to ``visit``, and skip the nodes that fail.

        A pass that may have missed keys is repeated. A key migrates only once, so it cannot escape
        two passes during the same migration. With ``zset``, the pages are those of ZSCAN.

        Raises:
            UnstableScan: That happened to every pass.
        """
        earlier: bytes | None = None
        for pause in _SCAN_PAUSES:
            if pause:
                await io.sleep(pause)
            trail = ScanTrail()
            cursor = 0
            while not trail.is_broken:
                call = Scan(cursor, pattern, count, trail, zset)
                following = None
                with self.step():
                    following, page = await io.run(call)
                    trail.note(*trail.sent_to)
                    await visit(page)
                if not (cursor := call.next_node if following is None else int(following)):
                    break
            moving = None if trail.is_broken else b""
            if trail.migrations is not None and self.failure is None and not trail.is_broken:
                with self.step():
                    moving = await trail.migrations(io)
            if moving in (b"", earlier or b""):
                return
            earlier = moving
        raise self.failure or UnstableScan(
            "some entries may remain, because the server kept changing or the cluster kept moving "
            "slots during the scan; call again when the failover or the resharding has ended"
        )


@dataclass
class ScanCursor:
    """The position in a scan that its caller reads page by page, also through a script.

    It starts again when the server has changed, so an element can be returned twice.
    """

    position: int = 0
    has_more: bool = True
    trail: ScanTrail = field(default_factory=ScanTrail)
    _passes: int = 1

    async def read(self, io: Port, call: Call[Any]) -> Any:
        """Run the call for the page at ``position``, and return the part after the reply's cursor."""
        return self.advance(await io.run(self.trail.follow(call)))

    def advance(self, reply: Any) -> Any:
        """Take the reply to a call that ``trail`` has followed, and return the part after its cursor.

        Raises:
            UnstableScan: The server has changed during every pass.
        """
        following, page = reply
        self.trail.note(*self.trail.sent_to)
        if not self.trail.is_broken:
            self.position = int(following)
            self.has_more = self.position != 0
        elif self._passes < len(_SCAN_PAUSES):
            self._passes += 1
            self.position = 0
            self.trail = ScanTrail()
        else:
            raise UnstableScan(
                "the server kept changing during a scan; call again when the failover has ended"
            )
        return page


async def members_of(io: Port, zset: str) -> list[bytes]:
    """Return every member that a sorted set has throughout the call, and possibly others."""
    members: list[bytes] = []

    async def collect(page: list[bytes]) -> None:
        members.extend(page[::2])

    with IndependentSteps() as steps:
        await steps.scan(io, "*", 1000, collect, zset)
    return [*dict.fromkeys(members)]
