"""The stages of a chain, and the ids of their steps.

A plan is stored as compressed msgpack, because its steps are nearly alike and each attempt fetches it.

A step's id is the chain's prefix, the index of its stage and its own number, all in hexadecimal.
The steps of a stage are numbered queue by queue, so a few counts suffice to name all of them.
"""

import secrets
import zlib
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, NamedTuple, Self

import msgspec

from fencepost.errors import Refused
from fencepost.jobs.encoding.chain import Link, Progress
from fencepost.jobs.encoding.record import Unreadable, parse_header

MIN_MAX_SIZE: Final = 2**20
"""The bytes that a plan, a step with ``PREVIOUS`` or a chain's result may take in any queue."""
MAX_UNPACKED_SIZE: Final = 2**28
"""The bytes that a plan or a stage may take in a worker's memory."""
MIN_RESULT_TTL: Final = 600.0
"""Seconds for which a result stays at least. It stops the send of a worker that was paused."""
_DIGITS: Final = 6
_FAILURE_STAGE: Final = 16**_DIGITS - 1
_NAMED_TASKS: Final = 3


class Step(msgspec.Struct, array_like=True):
    """A job that has not been sent.

    Attributes:
        when: As in ``NewJob``. A delay counts from the sending of the stage.
        previous: The positions of the arguments that become the previous stage's result.
    """

    queue: str
    task: str
    when: str
    record: bytes
    previous: tuple[int, ...] = ()

    @property
    def result_ttl(self) -> float:
        """Seconds for which the result stays once the chain has passed it."""
        return max(parse_header(self.record).result_ttl_ms / 1000, MIN_RESULT_TTL)


class Stage(msgspec.Struct, array_like=True):
    """Steps that run at once. The result of a parallel stage is a list, even of one step."""

    steps: list[Step]
    is_parallel: bool

    def describe(self) -> list[str]:
        """Return the most frequent tasks, each with its number of steps."""
        counts = Counter(step.task for step in self.steps).most_common()
        texts = [f"{count} x {task}" if self.is_parallel else task for task, count in counts]
        if others := sum(count for _, count in counts[_NAMED_TASKS:]):
            texts[_NAMED_TASKS:] = [f"{others} other steps"]
        return texts or ["no steps"]


class StepId(NamedTuple):
    """The queue and the id of a step's job."""

    queue: str
    id: str


@dataclass(frozen=True, slots=True)
class StageIds:
    """The ids of one stage. ``sizes`` has each of its queues, with the number of its steps."""

    prefix: str
    sizes: tuple[tuple[str, int], ...]

    @classmethod
    def of_step(cls, id: str, link: Link) -> Self:
        """Return the ids of the stage to which a step belongs."""
        return cls(id[:-_DIGITS], link.sizes)

    def __len__(self) -> int:
        return sum(size for _, size in self.sizes)

    def between(self, start: int, stop: int) -> list[StepId]:
        """Return the steps whose numbers are in a range."""
        found: list[StepId] = []
        first = 0
        for queue, size in self.sizes:
            numbers = range(max(start, first), min(stop, first + size))
            found += [StepId(queue, _append(self.prefix, number)) for number in numbers]
            first += size
        return found


class Plan(msgspec.Struct, omit_defaults=True):
    """All that a chain's sender has chosen.

    Attributes:
        max_size: The limit for this plan, for a step with ``PREVIOUS`` and for the chain's result.
            A worker whose queues have a larger ``max_body`` uses that.
        histories: The option ``history`` of each queue that has a step.
        django_call: The encoded ``TaskCall`` of a chain of Django's tasks.
    """

    stages: list[Stage]
    on_failure: Step | None
    max_size: int
    histories: dict[str, int]
    django_call: bytes = b""

    @classmethod
    def of(cls, progress: Progress) -> Self:
        """Decode the plan of a stored chain, or raise ``Unreadable``."""
        try:
            return msgspec.msgpack.decode(zlib.decompress(progress.plan), type=cls)
        except (zlib.error, msgspec.MsgspecError) as error:
            raise Unreadable(f"the chain's plan cannot be decoded: {error}") from None

    def pack(self) -> bytes:
        """Encode the plan, or raise ``Refused`` if it is too large."""
        advice = "pass keys instead of data, give each step more work, or send several chains"
        encoded = msgspec.msgpack.encode(self)
        if len(encoded) > MAX_UNPACKED_SIZE:
            raise Refused(f"the steps of a chain take over {MAX_UNPACKED_SIZE} bytes; {advice}")
        packed = zlib.compress(encoded, level=1)
        if len(packed) > self.max_size:
            raise Refused(
                f"the compressed steps of a chain take {len(packed)} bytes, more than "
                f"{self.max_size}; {advice}"
            )
        return packed

    def position(self, index: int) -> str:
        """Return a stage's position, such as "stage 2 of 3"."""
        return f"stage {index + 1} of {len(self.stages)}" if self.stages else "no stages"

    def describe(self, index: int) -> list[str]:
        """Return the arguments of the chain's record. They serve only to show it in lists."""
        return [self.position(index), *(self.stages[index].describe() if self.stages else ())]

    def sizes(self, index: int) -> tuple[tuple[str, int], ...]:
        """Return each queue of a stage, with the number of its steps."""
        return tuple(Counter(step.queue for step in self.stages[index].steps).items())

    def step_ids(self, prefix: str, index: int) -> list[StepId]:
        """Return the ids of a stage in the order of its steps. A stage outside the plan has none."""
        if not 0 <= index < len(self.stages):
            return []
        prefix, sizes = _append(prefix, index), dict(self.sizes(index))
        numbers = dict(zip(sizes, accumulate(sizes.values(), initial=0), strict=False))
        ids = []
        for step in self.stages[index].steps:
            ids.append(StepId(step.queue, _append(prefix, numbers[step.queue])))
            numbers[step.queue] += 1
        return ids

    def steps_of(self, prefix: str, indexes: Iterable[int]) -> dict[StepId, Step]:
        """Return the steps of several stages by their ids. A stage outside the plan has none."""
        steps: dict[StepId, Step] = {}
        for index in indexes:
            if ids := self.step_ids(prefix, index):
                steps.update(zip(ids, self.stages[index].steps, strict=True))
        return steps

    def first_with_steps(self, start: int) -> int:
        """Return the first stage from ``start`` on that is not empty, or the number of stages."""
        indexes = range(start, len(self.stages))
        return next((index for index in indexes if self.stages[index].steps), len(self.stages))


def new_prefix() -> str:
    """Return the start of the ids of a new chain's steps."""
    return secrets.token_hex(16)


def failure_id(prefix: str, failures: int) -> str:
    """Return the id of the ``on_failure`` job that follows a number of earlier failures."""
    return _append(_append(prefix, _FAILURE_STAGE), failures)


def _append(prefix: str, number: int) -> str:
    return f"{prefix}{number:0{_DIGITS}x}"
