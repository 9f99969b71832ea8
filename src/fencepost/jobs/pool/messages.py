"""The length-prefixed msgpack messages between the supervisor and a child."""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from fencepost.jobs.scripts import Claim
from fencepost.jobs.worker.outcome import Outcome

LENGTH: Final = struct.Struct("!I")


class RunJob(msgspec.Struct, tag=True):
    """Run a job. The monotonic clock of ``renewed_at`` is shared by all processes of a machine."""

    claim: Claim
    renewed_at: float


class LeaseRenewed(msgspec.Struct, tag=True):
    """The supervisor renewed the lease of the current job."""

    renewed_at: float


class Exit(msgspec.Struct, tag=True):
    """Run the shutdown hooks and exit."""


class Report(msgspec.Struct):
    """A child is idle, either after its start-up hooks or after a job.

    Attributes:
        outcome: The outcome of the job, or None after start-up.
        memory: The child's resident memory in bytes.
        must_kill: Whether a handler that exceeded its time limit may have left work running.
    """

    outcome: Outcome | None = None
    memory: int = 0
    must_kill: bool = False


Command = RunJob | LeaseRenewed | Exit
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_report: Final = msgspec.msgpack.Decoder(Report).decode


def encode(message: Command | Report) -> bytes:
    """Return a message with its length prefix."""
    data = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(data)) + data
