"""Events of job queues."""

from dataclasses import dataclass

from fencepost.observe.base import Event

__all__ = ["JobFinished", "JobSent", "JobStarted", "JobsReclaimed"]


@dataclass(frozen=True, slots=True)
class JobSent(Event):
    """``send()`` or ``add_many()`` reached the server. ``verdict`` is the handle's verdict."""

    queue: str
    task: str
    id: str
    verdict: str


@dataclass(frozen=True, slots=True)
class JobStarted(Event):
    """A worker started an attempt.

    Attributes:
        tries: Number of earlier attempts that failed.
        late: Seconds between the job's due time and its claim, by the server's clock.
    """

    queue: str
    task: str
    id: str
    tries: int
    late: float


@dataclass(frozen=True, slots=True)
class JobFinished(Event):
    """An attempt ended in this worker. The server ignores the outcome if the claim was lost.

    Attributes:
        outcome: ``done``, ``retry``, ``dead``, ``snoozed``, ``cancelled``, ``expired``, ``crashed``
            (its child process died, and it will run again) or ``returned`` (to the queue).
        late: Seconds between the job's due time and its claim, by the server's clock.
        seconds: Duration of the attempt, or 0 if the job did not start.
        error: Reason for any outcome other than ``done``, if there is one.
    """

    queue: str
    task: str
    id: str
    outcome: str
    late: float
    seconds: float
    error: str = ""


@dataclass(frozen=True, slots=True)
class JobsReclaimed(Event):
    """A worker found ``count`` expired leases. ``dead`` lists the jobs that it dead-lettered."""

    queue: str
    count: int
    dead: tuple[str, ...]
