"""Drive a job queue one script call at a time."""

from __future__ import annotations

import dataclasses
from typing import Any

from fencepost._core.keys import job_keys
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.encoding.record import head, pack, with_limits
from fencepost.jobs.protocol import Ack, Added, NewJob, QueueContext, WorkerIdentity
from fencepost.jobs.scripts import SCRIPTS, Claim, PollResult, Scripts
from support.keys import keys_like

TIME, KEY = "redis.call('TIME')", "KEYS[1]:match('^.*}') .. ':clock'"  # in the queue's slot
CLOCKED = Scripts(
    **{
        name: script.with_text(script.plain.replace(TIME, f"{{redis.call('GET', {KEY}), 0}}"))
        for name, script in (
            (item.name, getattr(SCRIPTS, item.name)) for item in dataclasses.fields(SCRIPTS)
        )
    }
)
"""Scripts that read their time from a key, so that only the test advances the clock."""


def make_queue(namespace: str = "t", name: str = "x", scripts: Scripts = SCRIPTS) -> QueueContext:
    return QueueContext(name, job_keys(namespace, name), scripts)


def make_record(
    *,
    lease: float = 20.0,
    priority: int = 5,
    crashes: int = 3,
    window: str = "-",
    key: str = "-",
    result_ttl: float = 600.0,
    limits: str = "",
) -> bytes:
    record = head(lease, priority, crashes, window, key, result_ttl) + pack("task", (1,), {}, 1000)
    return with_limits(record, limits.split()) if limits else record


def make_job(id: str, when: str = "+0", **options: Any) -> NewJob:
    """Build a job. Options that ``NewJob`` does not have go into its record."""
    job_options = {
        name: options.pop(name) for name in ("moves", "remember", "kept") if name in options
    }
    return NewJob(id, when, make_record(**options), **job_options)


def keys_of(client: Any) -> set[bytes]:
    """Return the keys of all queues in the client's namespace, across all cluster nodes."""

    async def command(*args: Any) -> Any:
        return client.command(*args)

    return run_sync(keys_like(command, f"*{client.namespace}:jobs:*"))


def renew_now(worker: Any) -> None:
    """Make a running worker renew all of its claims at once."""
    for job in list(worker._loop.attempts.running.values()):
        job.due = 0.0
    worker._loop._renewer._thread.wake()


class QueueDriver:
    """Calls the protocol of one queue through a sync client."""

    def __init__(self, client: Any, scripts: Scripts = SCRIPTS, name: str = "x") -> None:
        self.client = client
        self.queue = make_queue(client.namespace, name, scripts)
        self.keys = self.queue.keys
        self.io = client.port

    def run(self, call: Any) -> Any:
        return run_sync(self.io.run(call))

    def add(self, *jobs: NewJob, again: bool = False) -> list[Added]:
        return protocol.verdicts(jobs, self.run(protocol.add_call(self.queue, jobs, again)))

    def verdicts(self, *jobs: NewJob) -> list[str]:
        return [verdict for verdict, _ in self.add(*jobs)]

    def turn(
        self, identity: WorkerIdentity, room: int = 10, *acks: Ack, limit: int = 0
    ) -> PollResult:
        reply = run_sync(protocol.turn(self.io, self.queue, identity, room, acks, limit))
        assert isinstance(reply, PollResult)
        return reply

    def take(
        self, identity: WorkerIdentity, room: int = 10, *acks: Ack, limit: int = 0
    ) -> list[Claim]:
        return list(self.turn(identity, room, *acks, limit=limit).claims)

    def state(self, job: str) -> str:
        return run_sync(protocol.status(self.io, self.queue, job)).state

    def status(self, job: str) -> Any:
        return run_sync(protocol.status(self.io, self.queue, job))

    def expire_leases(self, *jobs: str) -> None:
        """Expire the leases of these jobs."""
        for job in jobs:
            assert self.client.command("ZADD", self.keys.claimed, "XX", "CH", 1, job) == 1

    def make_due(self, *jobs: str) -> None:
        """Make these delayed jobs due."""
        for job in jobs:
            score = float(self.client.command("ZSCORE", self.keys.due, job))
            self.client.command("ZADD", self.keys.due, "XX", 1 + score % 1, job)

    def set_clock(self, seconds: float) -> None:
        """Set the time of the ``CLOCKED`` scripts."""
        self.client.command("SET", self.keys.due.rpartition(":")[0] + ":clock", seconds)

    def tokens(self) -> int:
        return int(self.client.command("LLEN", self.keys.wake))

    def remaining_keys(self) -> set[str]:
        """Return the suffixes of the queue's keys, except those that an empty queue also has."""
        found = keys_of(self.client)
        names = {key.decode().rpartition("}:")[2] for key in found}
        return names - {"q", "w", "k", "l", "t", "p", "f"}


def done(claim: Claim, value: bytes = b"\xc0", keep: int = 0) -> Ack:
    return Ack(claim.id, claim.epoch, "D", keep, value)


def ack_with(claim: Claim, verdict: str, number: int = 0, text: str = "") -> Ack:
    return Ack(claim.id, claim.epoch, verdict, number, text)
