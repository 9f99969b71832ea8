"""A queue of jobs under the hand: its place without a client, one call at a time, altered scripts."""

from __future__ import annotations

import dataclasses
from typing import Any

from fencepost._core.keys import job_keys
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.protocol import Ack, Added, NewJob, QueueContext, WorkerIdentity
from fencepost.jobs.record import head, pack
from fencepost.jobs.scripts import SCRIPTS, Claim, PollResult, Scripts
from support.keys import keys_like


def altered(verb: str, old: str, new: str, scripts: Scripts = SCRIPTS) -> Scripts:
    """The scripts with one line of one of them changed: a guard taken out."""
    script = getattr(scripts, verb)
    assert script.plain.count(old) == 1, f"{verb}.lua has {script.plain.count(old)} × {old!r}"
    change = {verb: script.with_text(script.plain.replace(old, new))}
    return dataclasses.replace(scripts, **change)


def make_place(namespace: str = "t", name: str = "x", scripts: Scripts = SCRIPTS) -> QueueContext:
    return QueueContext(name, job_keys(namespace, name), scripts)


def a_record(
    *,
    lease: float = 20.0,
    priority: int = 5,
    crashes: int = 3,
    window: str = "-",
    key: str = "-",
    result_ttl: float = 600.0,
) -> bytes:
    return head(lease, priority, crashes, window, key, result_ttl) + pack("task", (1,), {}, 1000)


def a_job(id: str, when: str = "+0", **more: Any) -> NewJob:
    """A job to add; what is no option of ``NewJob`` is one of its record."""
    own = {name: more.pop(name) for name in ("moves", "remember", "kept") if name in more}
    return NewJob(id, when, a_record(**more), **own)


def keys_of(client: Any) -> set[bytes]:
    """The keys of all queues of a client's namespace; of all nodes of a cluster."""

    async def command(*words: Any) -> Any:
        return client.command(*words)

    return run_sync(keys_like(command, f"*{client.namespace}:jobs:*"))


class Bench:
    """One queue and a sync client."""

    def __init__(self, client: Any, scripts: Scripts = SCRIPTS, name: str = "x") -> None:
        self.client = client
        self.place = make_place(client.namespace, name, scripts)
        self.keys = self.place.keys
        self.io = client.port

    def run(self, call: Any) -> Any:
        return run_sync(self.io.run(call))

    def add(self, *jobs: NewJob, again: bool = False) -> list[Added]:
        return protocol.verdicts(jobs, self.run(protocol.add_call(self.place, jobs, again)))

    def letters(self, *jobs: NewJob) -> list[str]:
        return [verdict for verdict, _ in self.add(*jobs)]

    def turn(self, me: WorkerIdentity, room: int = 10, *acks: Ack, limit: int = 0) -> PollResult:
        answer = run_sync(protocol.turn(self.io, self.place, me, room, acks, limit))
        assert isinstance(answer, PollResult)
        return answer

    def take(self, me: WorkerIdentity, room: int = 10, *acks: Ack, limit: int = 0) -> list[Claim]:
        return list(self.turn(me, room, *acks, limit=limit).claims)

    def state(self, job: str) -> str:
        return run_sync(protocol.status(self.io, self.place, job)).state

    def look(self, job: str) -> Any:
        return run_sync(protocol.status(self.io, self.place, job))

    def lapse(self, *jobs: str) -> None:
        """The leases of claims have ended."""
        for job in jobs:
            assert self.client.command("ZADD", self.keys.claimed, "XX", "CH", 1, job) == 1

    def come(self, *jobs: str) -> None:
        """The time of jobs has come."""
        for job in jobs:
            score = float(self.client.command("ZSCORE", self.keys.due, job))
            self.client.command("ZADD", self.keys.due, "XX", 1 + score % 1, job)

    def tokens(self) -> int:
        return int(self.client.command("LLEN", self.keys.wake))

    def left(self) -> set[str]:
        """What there is of the queue, by the last part of its keys, but for what is always there."""
        found = keys_of(self.client)
        names = {key.decode().rpartition("}:")[2] for key in found}
        return names - {"q", "w", "k", "l", "t"}


def done(claim: Claim, value: bytes = b"\xc0", keep: int = 0) -> Ack:
    return Ack(claim.id, claim.epoch, "D", keep, value)


def says(claim: Claim, verdict: str, number: int = 0, text: str = "") -> Ack:
    return Ack(claim.id, claim.epoch, verdict, number, text)
