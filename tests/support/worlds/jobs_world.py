"""Explorer actors for a job queue, a trace of their operations, and the queue's invariants."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from fencepost._core import commands
from fencepost.errors import FencepostError
from fencepost.jobs import protocol
from fencepost.jobs.protocol import Ack, NewJob, WorkerIdentity
from fencepost.jobs.scripts import (
    SCRIPTS,
    CancelResult,
    Claim,
    EnqueueResult,
    PollResult,
    Scripts,
    parse_counts,
)
from fencepost.testing import Cell, SimPort, View
from support.worlds.jobs import make_queue

Actor = Callable[[SimPort], Coroutine[Any, Any, Any]]


@dataclasses.dataclass(frozen=True)
class ClaimEvent:
    """A claim, with the worker and the poll that received it."""

    id: str
    epoch: int
    worker: str
    turn: int


@dataclasses.dataclass(frozen=True)
class Trace:
    """The operations on a queue so far.

    Attributes:
        claims: Every claim.
        turns: The reply to each applied poll, as (worker, poll, applied, ids).
        ended: Every applied acknowledgement, as (id, epoch, verdict).
        confirmed: The latest poll that each worker has confirmed.
        maybe_reclaimed: Jobs whose latest claim may have expired.
        added: Ids of created jobs.
        cancelled: Ids of cancelled or stopped jobs.
        due: The due time of each delayed job.
        begun: Started attempts, as (id, epoch).
        violation: The first violated invariant.
    """

    claims: tuple[ClaimEvent, ...] = ()
    turns: tuple[tuple[str, int, tuple[bool, ...], tuple[str, ...]], ...] = ()
    ended: tuple[tuple[str, int, str], ...] = ()
    confirmed: tuple[tuple[str, int], ...] = ()
    maybe_reclaimed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    cancelled: tuple[str, ...] = ()
    due: tuple[tuple[str, int], ...] = ()
    begun: tuple[tuple[str, int], ...] = ()
    violation: str = ""


def acks_of(call: Any) -> list[Ack]:
    """Return the acknowledgements of a poll."""
    args = call.args[13:]
    return [Ack(*args[n : n + 5]) for n in range(0, len(args), 5)]


def ids_of(call: Any) -> list[str]:
    """Return the job ids in a call of the add script."""
    args, at, ids = call.args, 2, []
    while at < len(args):
        end = at + 4 + 2 * int(args[at])
        ids += args[at + 4 : end : 2]
        at = end
    return ids


class JobsWorld:
    """One queue with the given scripts, and factories for its actors."""

    def __init__(self, scripts: Scripts = SCRIPTS) -> None:
        self.queue = make_queue(scripts=scripts)
        self.keys = self.queue.keys
        self.trace = Cell(Trace())
        self.awake: Cell[tuple[str, ...]] = Cell(("a", "b"))

    @property
    def cells(self) -> tuple[Any, ...]:
        return (self.trace, self.awake)

    def setup(self, *jobs: NewJob) -> list[tuple[Any, ...]]:
        """Return the commands that put ready or delayed jobs into an empty queue."""
        args: list[tuple[Any, ...]] = []
        for job in jobs:
            head = job.record.partition(b"\n")[0].decode().split()
            due_ms, priority, window, key = int(job.when), int(head[2]), head[4], head[5]
            args.append(("HSET", self.keys.bodies, job.id, job.record))
            if due_ms:
                args.append(("ZADD", self.keys.due, due_ms + priority / 16, job.id))
            else:
                args.append(("ZADD", self.keys.ready, priority * 2**42, job.id))
            if window != "-":
                args.append(("HSET", self.keys.unique, key, job.id))
        ids = tuple(job.id for job in jobs)
        due = tuple((job.id, int(job.when)) for job in jobs if int(job.when))
        self.trace.state = Trace(added=ids, due=due)
        return args

    # -- Observers

    @property
    def observe(self) -> dict[str, Any]:
        return {
            "turn": self._on_poll,
            "hset": self._on_confirm,
            "renew": self._on_renew,
            "add": self._on_add,
            "cancel": self._on_cancel,
            "move": self._on_move,
        }

    def _update(self, **change: Any) -> None:
        self.trace.state = dataclasses.replace(self.trace.state, **change)

    def _violated(self, text: str) -> None:
        if not self.trace.state.violation:
            self._update(violation=text)

    def _confirm(self, worker: str, turn: int) -> None:
        confirmed = dict(self.trace.state.confirmed)
        if confirmed.get(worker, 0) < turn:
            self._update(confirmed=tuple(sorted({**confirmed, worker: turn}.items())))

    def _on_poll(self, name: str, call: Any, reply: Any) -> None:
        if not isinstance(reply, PollResult):
            return
        worker, turn = str(call.args[0]), int(call.args[1])
        ids = tuple(claim.id for claim in reply.claims)
        for event in self.trace.state.turns:
            if event[:2] == (worker, turn):
                if event[2] != reply.applied:
                    self._violated(
                        f"turn {turn} of {worker} was answered {event[2]}, then {reply.applied}"
                    )
                if set(ids) - set(event[3]):
                    self._violated(f"poll {turn} of {worker} returned jobs {event[3]}, then {ids}")
                return
        if any(event[0] == worker and event[1] > turn for event in self.trace.state.turns):
            self._violated(f"poll {turn} of {worker} was applied after a later one")
        self._confirm(worker, turn - 1)
        for ack, applied in zip(acks_of(call), reply.applied, strict=True):
            self._on_ack(ack, applied)
        if reply.reclaimed:
            self._update(
                maybe_reclaimed=tuple(sorted({event.id for event in self.trace.state.claims}))
            )
        for claim in reply.claims:
            self._on_claim(ClaimEvent(claim.id, claim.epoch, worker, turn))
        self._update(turns=(*self.trace.state.turns, (worker, turn, reply.applied, ids)))

    def _on_ack(self, ack: Ack, applied: bool) -> None:
        trace = self.trace.state
        latest = max((event.epoch for event in trace.claims if event.id == ack.id), default=0)
        over = ack.id in trace.cancelled or any(
            event[:2] == (ack.id, ack.epoch) for event in trace.ended
        )
        if applied:
            if ack.epoch != latest:
                self._violated(f"a late {ack.verdict} of {ack.id} counted")
            if over or any(event[0] == ack.id and event[2] == "D" for event in trace.ended):
                self._violated(f"{ack.id} ended twice")
            self._update(ended=(*trace.ended, (ack.id, ack.epoch, ack.verdict)))
        elif ack.epoch == latest and not over and ack.id not in trace.maybe_reclaimed:
            self._violated(f"{ack.verdict} of {ack.id} was rejected although its claim was valid")

    def _on_claim(self, claim: ClaimEvent) -> None:
        trace = self.trace.state
        if trace.claims and claim.epoch <= max(event.epoch for event in trace.claims):
            self._violated(f"{claim.id} got epoch {claim.epoch} after {trace.claims[-1].epoch}")
        if claim.id in trace.cancelled:
            self._violated(f"{claim.id} was claimed after it was cancelled")
        if any(event[0] == claim.id and event[2] == "D" for event in trace.ended):
            self._violated(f"{claim.id} was claimed after it had ended")
        maybe_reclaimed = tuple(id for id in trace.maybe_reclaimed if id != claim.id)
        self._update(claims=(*trace.claims, claim), maybe_reclaimed=maybe_reclaimed)

    def _on_confirm(self, name: str, call: Any, reply: Any) -> None:
        if call is not None and call.args[1] == self.keys.known:
            self._confirm(str(call.args[2]), int(call.args[3]))

    def _on_renew(self, name: str, call: Any, reply: Any) -> None:
        if isinstance(reply, str):
            self._confirm(str(call.args[0]), int(call.args[1]))

    def _on_add(self, name: str, call: Any, reply: Any) -> None:
        if isinstance(reply, EnqueueResult):
            new = [id for id, code in zip(ids_of(call), reply.codes, strict=True) if code == "C"]
            again = set(new) & set(self.trace.state.added)
            if again:
                self._violated(f"{sorted(again)} was added twice")
            self._update(added=(*self.trace.state.added, *new))

    def _on_cancel(self, name: str, call: Any, reply: Any) -> None:
        if reply in (CancelResult.CANCELLED, CancelResult.STOPPED):
            id = str(call.args[0])
            if reply is CancelResult.CANCELLED and self._runs(id):
                self._violated(f"{id} was cancelled as if it had never begun")
            self._update(cancelled=(*self.trace.state.cancelled, id))

    def _runs(self, id: str) -> bool:
        trace = self.trace.state
        ended = {event[1] for event in trace.ended}
        return id not in trace.maybe_reclaimed and any(
            event.id == id and event.epoch not in ended for event in trace.claims
        )

    def _on_move(self, name: str, call: Any, reply: Any) -> None:
        if isinstance(reply, int):
            due = dict(self.trace.state.due)
            self._update(due=tuple({**due, str(call.args[0]): reply}.items()))

    # -- actors

    def worker(
        self,
        turns: int = 1,
        *,
        room: int = 1,
        verdict: str = "D",
        number: int = 0,
        confirms: bool = False,
        renews: bool = False,
    ) -> Actor:
        """Return a worker that claims jobs and acknowledges them in its next poll.

        Args:
            turns: Number of polls that claim. One more sends the last acknowledgements.
            room: Number of jobs to claim per poll.
            verdict: Verdict of each acknowledgement.
            number: Delay or result TTL of each acknowledgement.
            confirms: Whether to confirm the claims before running them.
            renews: Whether to renew each claim once.
        """
        queue, trace = self.queue, self.trace

        def begin(id: str, epoch: int) -> None:
            trace.state = dataclasses.replace(trace.state, begun=(*trace.state.begun, (id, epoch)))

        async def actor(io: SimPort) -> Any:
            identity = WorkerIdentity(io.name)
            acks: list[Ack] = []
            result: list[str] = []
            for n in range(turns + 1):
                if n == turns and not acks:
                    break
                reply = await protocol.turn(io, queue, identity, room if n < turns else 0, acks)
                if not isinstance(reply, PollResult):
                    return "late"
                result += [f"{ack.id}:{ok}" for ack, ok in zip(acks, reply.applied, strict=True)]
                acks = []
                if reply.claims and confirms:
                    with contextlib.suppress(FencepostError):
                        await io.run(protocol.confirm_call(queue, identity))
                for claim in reply.claims:
                    await io.call(begin, claim.id, claim.epoch)
                    if renews:
                        held = [(claim.id, claim.epoch, 20.0)]
                        with contextlib.suppress(FencepostError):
                            await protocol.renew(io, queue, identity, held)
                    acks.append(Ack(claim.id, claim.epoch, verdict, number, b""))
            return tuple(result)

        return actor

    def idle_worker(self, full: bool = False) -> Actor:
        """Return a worker that polls only after a wake-up token. With ``full``, it claims nothing."""
        wake = self.keys.wake

        def fall_asleep(name: str) -> None:
            self.awake.state = tuple(event for event in self.awake.state if event != name)

        def wake_up(name: str) -> None:
            self.awake.state = tuple(sorted({*self.awake.state, name}))

        async def actor(io: SimPort) -> Any:
            identity = WorkerIdentity(io.name)
            acks: list[Ack] = []
            for _ in range(2 if full else 4):
                await io.call(fall_asleep, io.name)
                await io.until(lambda view: wake in view.keys or over(view), "called")
                await io.call(wake_up, io.name)
                if not await io.run(commands.raw("EXISTS", self.keys.bodies)):
                    break
                if not await io.run(commands.raw("LPOP", wake)):
                    continue
                reply = await protocol.turn(io, self.queue, identity, 0 if full else 1, acks)
                claims = reply.claims if isinstance(reply, PollResult) else ()
                acks = [Ack(claim.id, claim.epoch, "D") for claim in claims]
                while acks:  # The worker stays awake while it has jobs.
                    reply = await protocol.turn(io, self.queue, identity, 0 if full else 1, acks)
                    claims = reply.claims if isinstance(reply, PollResult) else ()
                    acks = [Ack(claim.id, claim.epoch, "D") for claim in claims]
            await io.call(fall_asleep, io.name)
            return "done"

        def over(view: View) -> bool:
            return bool(self.trace.state.added) and self.keys.bodies not in view.keys

        return actor

    def delayed_poll(self, worker: str, turn: int, room: int, acks: Sequence[Ack] = ()) -> Actor:
        """Return an actor that delivers a delayed duplicate of a poll."""

        async def actor(io: SimPort) -> None:
            await io.until(
                lambda view: any(event[:2] == (worker, turn) for event in self.trace.state.turns),
                "sent",
            )
            await io.run(
                protocol.poll_call(self.queue, WorkerIdentity(worker, turn - 1), room, acks)
            )

        return actor

    def sender(self, *jobs: NewJob) -> Actor:
        async def actor(io: SimPort) -> Any:
            return tuple(verdict for verdict, _ in await protocol.add(io, self.queue, jobs))

        return actor

    def canceller(self, job: str, running: bool = False) -> Actor:
        async def actor(io: SimPort) -> Any:
            return (await protocol.cancel(io, self.queue, job, running)).value

        return actor

    def moves(self, job: str, when: str) -> Actor:
        async def actor(io: SimPort) -> Any:
            return await protocol.move(io, self.queue, job, when)

        return actor

    def heals(self, *ids: str) -> Actor:
        """Return a worker that expires all leases and delays, and then drains the queue."""

        async def actor(io: SimPort) -> Any:
            for id in ids:
                for key in (self.keys.claimed, self.keys.due):
                    await io.run(commands.raw("ZADD", key, "XX", 1, id))
            identity, ran = WorkerIdentity("heal"), []
            acks: list[Ack] = []
            while True:
                reply = await protocol.turn(io, self.queue, identity, 5, acks)
                claims: Sequence[Claim] = reply.claims if isinstance(reply, PollResult) else ()
                ran += [claim.id for claim in claims]
                acks = [Ack(claim.id, claim.epoch, "D") for claim in claims]
                if not acks:
                    return tuple(ran)

        return actor

    # -- Invariants

    def invariant(self, view: View) -> str | None:
        trace = self.trace.state
        if trace.violation:
            return trace.violation
        keys = self.keys
        bodies = view.value(keys.bodies, {})
        places = {
            "due": view.value(keys.due, {}),
            "ready": view.value(keys.ready, {}),
            "claimed": view.value(keys.claimed, {}),
            "dead": view.value(keys.dead, {}),
        }
        for id in bodies:
            where = [name for name, ids in places.items() if id in ids]
            if len(where) != 1:
                return f"{id} is in {where or 'no place'}"
        claims = view.value(keys.claims, {})
        if claims.keys() != places["claimed"].keys():
            return f"claims of {sorted(claims)}, leases of {sorted(places['claimed'])}"
        due = dict(trace.due)
        for id in claims:
            if due.get(id, 0) > view.server.clock_ms:
                return f"{id} began {due[id] - view.server.clock_ms} ms before it was due"
        return self._check_counts(view, bodies) or self._check_keys(view, bodies)

    def _check_counts(self, view: View, bodies: dict[str, Any]) -> str | None:
        trace, confirmed = self.trace.state, dict(self.trace.state.confirmed)
        for id, text in view.value(self.keys.counts, {}).items():
            if id not in bodies:
                return f"{id} has ended, but its counts remain"
            counts = parse_counts(text.encode())
            ended = {event[1] for event in trace.ended}
            known = [
                event
                for event in trace.claims
                if event.id == id
                and event.epoch not in ended
                and confirmed.get(event.worker, 0) >= event.turn
            ]
            if counts.crashes > len(known):
                return f"{id} has {counts.crashes} crashes, of claims that its workers never saw"
            failed = sum(event[0] == id and event[2] in "RX" for event in trace.ended)
            if counts.tries != failed:
                return f"{id} has {counts.tries} failed tries, and failed {failed} times"
        return None

    def _check_keys(self, view: View, bodies: dict[str, Any]) -> str | None:
        holders = view.value(self.keys.unique, {})
        live: dict[str, list[str]] = {}
        for id, record in bodies.items():
            window, key = record.partition("\n")[0].split()[4:6]
            waits = id in view.value(self.keys.due, {}) or id in view.value(self.keys.ready, {})
            newer = holders.get(key)
            if newer != id and bodies.get(newer, "").endswith("\nd"):
                continue  # A job that follows this one has taken over its key.
            if (window == "r" and id not in view.value(self.keys.dead, {})) or (
                window == "p" and waits
            ):
                live.setdefault(key, []).append(id)
                if window == "r" and holders.get(key) != id:
                    return f"{id} is unfinished and does not hold its key: {holders.get(key)} does"
        for key, ids in live.items():
            if len(ids) > 1 and all(bodies[id].split()[4] == "r" for id in ids):
                return f"{ids} are unfinished and have the same key {key}"
        return None

    def healed(self, view: View) -> str | None:
        """Check after recovery that no job was lost, and that no finished job ran again."""
        trace = self.trace.state
        ran = view.results["heal"]
        done = {event[0] for event in trace.ended if event[2] in "DC"}
        dead = view.value(self.keys.dead, {})
        for id in trace.added:
            if id not in done and id not in trace.cancelled and id not in ran and id not in dead:
                return f"{id} is lost"
            if id in ran and (id in done or id in trace.cancelled):
                return f"{id} ran again after finishing"
        return None
