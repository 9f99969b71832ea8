"""Read where a chain is, and the states of the steps that it waits for."""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from fencepost._core.iterables import batches
from fencepost._core.port import Port
from fencepost.jobs.chains.plan import Plan, StepId, failure_id
from fencepost.jobs.chains.steps import READ_BATCH, Steps
from fencepost.jobs.encoding.chain import Phase, Progress
from fencepost.jobs.encoding.record import Unreadable
from fencepost.jobs.protocol import QueueContext

MAX_STEPS: Final = 100
"""The number of steps that a report lists."""
_STATES: Final = ("dead", "cancelled", "gone", "running", "due", "ready", "unsent", "done")


@dataclass(frozen=True, slots=True)
class StepReport:
    """A job of a chain. ``reason`` is its last error, or the reason for its cancellation."""

    queue: str
    id: str
    task: str
    state: str
    reason: str


@dataclass(frozen=True, slots=True)
class ChainReport:
    """The position of a chain.

    Attributes:
        position: The current stage, as in "stage 2 of 3".
        stage: The number of the current stage, from 1.
        stages: The tasks of each stage.
        counts: The number of its steps in each state. A step that has yet to be sent is ``unsent``.
        steps: Up to ``MAX_STEPS`` of them, with the failed ones first and the done ones last.
        on_failure: The job that was sent for the chain's latest failure.
    """

    position: str
    stage: int
    stages: list[str]
    counts: dict[str, int]
    steps: list[StepReport]
    on_failure: StepReport | None

    @property
    def summary(self) -> str:
        """The position and the counts in one line."""
        counts = ", ".join(f"{count} {state}" for state, count in self.counts.items())
        return f"{self.position}: {counts}" if counts else self.position


async def read_chain(io: Port, queue: QueueContext, progress: Progress) -> ChainReport | None:
    """Return the report of a chain, or None if its plan is unreadable."""
    try:
        plan = Plan.of(progress)
    except Unreadable:
        return None
    steps = Steps(io, queue)
    ids = plan.step_ids(progress.prefix, progress.stage)
    tasks = [step.task for step in plan.stages[progress.stage].steps] if ids else []
    is_sent = progress.is_sent and progress.phase is not Phase.SENDING
    found = await _read_steps(steps, dict(zip(ids, tasks, strict=True)), is_sent)
    found.sort(key=lambda step: (_STATES.index(step.state), not step.reason))
    on_failure = None
    if plan.on_failure and progress.failures:
        id = StepId(plan.on_failure.queue, failure_id(progress.prefix, progress.failures - 1))
        [on_failure] = await _read_steps(steps, {id: plan.on_failure.task}, is_sent=True)
    return ChainReport(
        position=plan.position(progress.stage),
        stage=progress.stage + 1,
        stages=[", ".join(stage.describe()) for stage in plan.stages],
        counts=dict(Counter(step.state for step in found)),
        steps=found[:MAX_STEPS],
        on_failure=on_failure,
    )


async def _read_steps(steps: Steps, tasks: dict[StepId, str], is_sent: bool) -> list[StepReport]:
    found = []
    for batch in batches(tasks, READ_BATCH):
        for step, status in zip(batch, await steps.states(batch), strict=True):
            state = "unsent" if status.state == "gone" and not is_sent else status.state
            reason = status.counts.reason
            if state == "cancelled":
                reason = status.outcome.decode(errors="replace")
            found.append(StepReport(*step, tasks[step], state, reason))
    return found
