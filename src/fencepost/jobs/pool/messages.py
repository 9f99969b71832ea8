"""The length-prefixed msgpack messages between the supervisor and a child."""

import struct
from typing import Final

import msgspec

from fencepost.jobs.scripts import Claim
from fencepost.jobs.worker.outcome import Outcome

LENGTH: Final = struct.Struct("!I")


class Setup(msgspec.Struct, tag=True):
    """The first command. It names the pipe to which the child writes its stack at a time limit.

    ``queues`` are the queues to start at once. A queue is identified by its position in the child's
    command line.
    """

    stack_descriptor: int
    sends_metrics: bool
    queues: tuple[int, ...] = (0,)


class StartQueue(msgspec.Struct, tag=True):
    """Run the start-up hooks of a further queue, and report."""

    queue: int


class RunJob(msgspec.Struct, tag=True):
    """Run a job. The monotonic clock of ``renewed_at`` is shared by all processes of a machine."""

    claim: Claim
    renewed_at: float
    queue: int = 0


class LeaseRenewed(msgspec.Struct, tag=True):
    """The supervisor renewed the lease of the current job."""

    renewed_at: float


class Exit(msgspec.Struct, tag=True):
    """Run the shutdown hooks and exit."""


class Abort(msgspec.Struct, tag=True):
    """Cancel the running SQL statements, and die without any cleanup."""


class Report(msgspec.Struct, tag=True):
    """A child is idle, either after its start-up hooks or after a job.

    Attributes:
        outcome: The outcome of the job, or None after start-up.
        memory: The child's resident memory in bytes.
        exiting: Whether the child exits now, because a timed-out handler may have left work running.
        subprocesses: Number of processes that the job started and left running.
        pid: The child's process id, in the first report.
    """

    outcome: Outcome | None = None
    memory: int = 0
    exiting: bool = False
    subprocesses: int = 0
    pid: int = 0


class Metrics(msgspec.Struct, tag=True):
    """The current values of a child's metrics, which the pool passes on without reading them."""

    data: bytes


Command = Setup | StartQueue | RunJob | LeaseRenewed | Exit | Abort
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_report: Final = msgspec.msgpack.Decoder(Report | Metrics).decode


def encode(message: Command | Report | Metrics) -> bytes:
    """Return a message with its length prefix."""
    data = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(data)) + data
