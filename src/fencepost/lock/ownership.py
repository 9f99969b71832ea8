"""Who is inside of the blocks of one lock object, and which of them it is that ends.

A generator that holds a lock may begin in one task or thread and end in another: a framework drives
it. What runs ``with lock:`` is a frame, and that is the same at both ends. And a thread of a pool that
began such a block has left it for other work: who is inside is told by the context besides.
"""

from __future__ import annotations

import sys
from asyncio import _get_running_loop  # as a loop's own thread asks, without an exception
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final


class _Block:
    """One that is open."""

    __slots__ = ("frame", "lease", "of", "who")

    def __init__(self, of: Inside, who: Any, frame: FrameType | None, lease: Any) -> None:
        self.of: Inside | None = of  # None when it has ended
        self.who = who
        self.frame = frame
        self.lease = lease


_here: Final[ContextVar[tuple[_Block, ...]]] = ContextVar("fencepost-inside", default=())


def caller() -> FrameType | None:
    """What runs the block, asked by its ``__enter__`` or ``__exit__``."""
    return sys._getframe(1).f_back  # noqa: SLF001  # there is no other way to it


class Inside:
    """The open blocks of one lock object; each change is one step, so threads need no lock."""

    def __init__(self) -> None:
        self._blocks: dict[_Block, None] = {}

    def __len__(self) -> int:
        return len(self._blocks)

    def held_by(self, who: Any) -> list[Any]:
        """The leases by which this task or thread is inside now.

        In the thread of a loop those of all its tasks count: none goes on while one of them blocks it.
        """
        if not self._blocks:
            return []
        on_a_loop = type(who) is int and _get_running_loop() is not None
        blocks = list(self._blocks) if on_a_loop else _here.get()
        return [
            one.lease
            for one in blocks
            if one.of is self and one.who == who and one.lease.remaining()
        ]

    def entered_here(self, lease: Any) -> bool:
        """Whether it is by this lease that the caller itself is inside."""
        return any(one.lease is lease for one in _here.get())

    def holds(self, lease: Any) -> bool:
        """Whether a block rests on this lease."""
        return bool(self._blocks) and any(one.lease is lease for one in list(self._blocks))

    def enter(self, who: Any, frame: FrameType | None, lease: Any) -> None:
        """A block begins."""
        block = _Block(self, who, frame, lease)
        self._blocks[block] = None
        here = _here.get()
        _here.set((*[one for one in here if one.of is not None], block) if here else (block,))

    def leave(self, who: Any, frame: FrameType | None, name: str) -> Any:
        """A block ends: its lease.

        Raises:
            RuntimeError: Nobody can know which block it is.
        """
        here = _here.get()
        last = here[-1] if here else None
        as_a_rule = last is not None and last.of is self and last.frame is frame
        block = last if as_a_rule else self._ending(who, frame)
        if block is None:
            raise RuntimeError(
                f"a block that holds {name!r} was entered in another task or thread, and nobody can know "
                "which of several; where a block begins and ends apart, acquire() a lease and use that"
            )
        del self._blocks[block]
        block.of = block.frame = None  # contexts that were copied within it live on
        if block is last:
            _here.set(here[:-1])
        elif block in here:
            _here.set(tuple([one for one in here if one is not block]))
        return block.lease

    def _ending(self, who: Any, frame: FrameType | None) -> _Block | None:
        here, every = _here.get(), list(self._blocks)
        for one in (*reversed(here), *reversed(every)):
            if one.of is self and one.frame is frame:
                return one
        # Begun and ended by calls, as an ExitStack does it.
        mine = [one for one in here if one.of is self and one.who == who]
        return mine[-1] if mine else every[0] if len(every) == 1 else None
