"""The metadata of a chain and of its steps, and the argument ``PREVIOUS``."""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

CHAIN_TASK: Final = "fencepost.chain"
"""The task name of every chain. ``cancel.lua`` repeats it."""
PLACEHOLDER: Final = Ext(125, b"")
"""Stands for ``PREVIOUS`` in the record of a step that has not been sent."""
MISPLACED_PREVIOUS: Final = (
    "PREVIOUS can only be a whole argument of a step in a chain's second or later stage"
)


class Phase(StrEnum):
    """The next action of a chain on its current stage."""

    NEW = "new"
    """Start, and send the first stage."""
    SENDING = "sending"
    """Send the stage, or the part of it that is missing after a replay."""
    WAITING = "waiting"
    """Read the states of the steps."""
    FAILING = "failing"
    """Send ``on_failure``, and end."""
    FAILED = "failed"
    """Resume, because only a replay runs a chain in this phase."""


class Progress(msgspec.Struct, tag="chain", omit_defaults=True, frozen=True):
    """A chain's plan, and its position in it. Times are Unix times of the server in milliseconds.

    Attributes:
        plan: The packed ``Plan``.
        prefix: The random start of the ids of all its steps.
        is_named: Whether the sender chose the chain's id, which another job may therefore reuse.
        stage: The index of the current stage.
        is_sent: Whether that stage has been sent.
        started_ms: When the chain started or was last replayed.
        since_ms: When the stage was sent, or when a worker was first unable to send it.
        kept_ms: When the TTL of the results that the chain needs was last set.
        died_ms: The latest death among the steps that were dead at the chain's replay.
        failures: The number of times that the chain has failed.
        reason: Why the chain is failing.
        traceback: The traceback of the step that it names in ``reason``.
        is_cancelled: Whether it ends as cancelled instead of dead.
    """

    plan: bytes
    prefix: str
    is_named: bool = False
    stage: int = 0
    is_sent: bool = False
    phase: Phase = Phase.NEW
    started_ms: int = 0
    since_ms: int = 0
    kept_ms: int = 0
    died_ms: int = 0
    failures: int = 0
    reason: str = ""
    traceback: str = ""
    is_cancelled: bool = False

    @property
    def first_needed(self) -> int:
        """The first stage whose results a replay may need.

        A replay sends steps of the last stage that was sent, which may take ``PREVIOUS``.
        """
        return self.stage - (1 if self.is_sent else 2)


class Link(msgspec.Struct, tag="step", omit_defaults=True, frozen=True):
    """A step's reference to its chain, with which a worker can wake that without the plan.

    Attributes:
        queue: The chain's queue.
        id: The chain's escaped id.
        sizes: Each queue of the step's stage, with its number of steps.
        is_named: As in the chain's ``Progress``.
    """

    queue: str
    id: str
    sizes: tuple[tuple[str, int], ...]
    is_named: bool = False


class Previous:
    """The class of ``PREVIOUS``."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "PREVIOUS"


PREVIOUS: Final[Any] = Previous()
"""An argument of a chain's step that becomes the result of the previous stage.

After a stage of parallel steps, it is the list of their results, in the order of the steps.
"""


def previous_positions(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the positions of ``PREVIOUS`` among the positional and then the keyword arguments."""
    values = (*args, *kwargs.values()) if kwargs else args
    for value in values:  # Every message passes this loop, which is faster than the next one.
        if type(value) is Previous:
            return tuple(n for n, each in enumerate(values) if type(each) is Previous)
    return ()


def with_value(
    args: Sequence[Any], kwargs: Mapping[str, Any], positions: Sequence[int], value: Any
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return a call in which the arguments at ``positions`` are ``value``."""
    values = [*args, *kwargs.values()]
    for position in positions:
        values[position] = value
    return tuple(values[: len(args)]), dict(zip(kwargs, values[len(args) :], strict=True))
