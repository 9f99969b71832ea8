"""Passes a caller's time limit down to the code that waits for a SQL database.

A limit interrupts nothing by itself. Once it is over, ``sql/connections/watchdog.py`` ends the waits for a database
that is unresponsive. Application code and the statements of a live database continue. The exception is
a statement that cannot limit its own wait for a table lock. See ``AwaitedCommit``.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Final, Self

from fencepost._core import platforms
from fencepost._core.runners import note_loader

Report = Callable[[Exception], None]
_current: Final[ContextVar[Limit | None]] = ContextVar("fencepost_limit", default=None)
_watched: Final[ContextVar[Watched | None]] = ContextVar("fencepost_watched", default=None)
_awaited: Final[ContextVar[AwaitedCommit | None]] = ContextVar("fencepost_awaited", default=None)
current: Final = _current.get
watched: Final = _watched.get


class Limit:
    """Applies to a ``with`` block, in addition to any enclosing limit.

    Args:
        is_over: Returns whether the time has run out. Another thread calls it.
        on_stuck: Reports a long wait for the database while it lasts. Another thread calls it.

    Attributes:
        abandoned: Whether nobody waits for the block's thread any more. This outlasts the block.
        has_cut: Whether the limit has already ended a wait.
    """

    __slots__ = ("_active", "_is_over", "_on_stuck", "_outer", "abandoned", "has_cut")

    def __init__(
        self, is_over: Callable[[], bool] = lambda: False, on_stuck: Report | None = None
    ) -> None:
        self._is_over = is_over
        self._on_stuck = on_stuck
        self._outer = current()
        self._active = False
        self.abandoned = False
        self.has_cut = False

    def detached(self) -> Self:
        """Drop the enclosing limits, which a task has only inherited from the code that started it."""
        self._outer = None
        return self

    def __enter__(self) -> Self:
        self._active = True
        _current.set(self)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._active = False  # A task that the block has started keeps a copy of the context.
        if current() is self:  # The garbage collector closes a coroutine in any context.
            _current.set(self._outer)

    @property
    def is_over(self) -> bool:
        """Whether this limit itself has run out."""
        return self.abandoned or (self._active and self._is_over())

    @property
    def on_stuck(self) -> Report | None:
        """The function that reports a long wait, while the block runs."""
        return self._on_stuck if self._active else None

    def chain(self) -> Iterator[Limit]:
        """Yield the enclosing limits, outermost first, and then this one."""
        if self._outer is not None:
            yield from self._outer.chain()
        yield self


def within(seconds: float, on_stuck: Report | None = None) -> Limit:
    """Return a limit that is over after ``seconds``."""
    end = time.monotonic() + seconds
    return Limit(lambda: time.monotonic() >= end, on_stuck)


class AwaitedCommit:
    """A ``with`` block that saves the changes of callers who wait for them for ``seconds`` more.

    Only such a block may write without setting a lock timeout first, which saves round trips. It
    must then give its deadline to the watchdog, with a ``Watched`` block.
    """

    __slots__ = ("_outer", "deadline")

    def __init__(self, seconds: float) -> None:
        self.deadline: float | None = time.monotonic() + seconds
        self._outer = _awaited.get()

    def __enter__(self) -> None:
        _awaited.set(self)

    def __exit__(self, *exc_info: object) -> None:
        self.deadline = None  # A task that the block has started keeps a copy of the context.
        if _awaited.get() is self:  # The garbage collector closes a coroutine in any context.
            _awaited.set(self._outer)


def commit_deadline() -> float | None:
    """Return the deadline of the enclosing ``AwaitedCommit``, if the watchdog can enforce it."""
    block = _awaited.get()
    return block.deadline if block is not None and platforms.CAN_END_SQL_WAITS else None


class Watched:
    """A ``with`` block whose SQL calls are made for fencepost, so that the watchdog sees them.

    Args:
        by_application: Whether the application has written the statements, which may then be slow.
        deadline: The monotonic time after which a call is ended even if the server's host answers.

    Attributes:
        active: Whether calls in this context are watched.
        was_cut: Whether the watchdog has ended one of the calls.
        was_overdue: Whether it did so because of ``deadline``.
    """

    active = False
    was_cut = False
    was_overdue = False

    def __init__(self, *, by_application: bool = False, deadline: float = math.inf) -> None:
        self.by_application = by_application
        self.deadline = deadline

    def __enter__(self) -> Self:
        self._outer = _watched.get()
        self.active = True
        _watched.set(self)
        self._noted = note_loader(self)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        # A task that the block has started keeps a copy of the context. So does the thread of a
        # cancelled call, which is still doing the block's work.
        self.active = kind is asyncio.CancelledError
        for loaders in self._noted:
            loaders.discard(self)
        if _watched.get() is self:  # The garbage collector closes a coroutine in any context.
            _watched.set(self._outer)
