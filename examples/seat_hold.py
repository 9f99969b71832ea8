"""A seat reservation expires while its payment arrives: ``fencepost explore
examples/seat_hold.py``.

A job releases the seat after ten minutes. The payment may arrive at that moment, the job may run
twice, and its worker may pause. The explorer tries every interleaving, with the real queue scripts
and a model of PostgreSQL's row locks.

A paid seat must never be released or sold again. The correct design locks and checks the row in the
transaction that changes it. Cancelling the job is only an optimization, because it may already be
running. The other two scenarios show designs that fail.
"""

from typing import Any

from fencepost._core.keys import job_keys
from fencepost.jobs import CancelResult
from fencepost.jobs.encoding.record import head, pack
from fencepost.jobs.protocol import Ack, NewJob, QueueContext, WorkerIdentity, add, cancel, turn
from fencepost.testing import Rows, Scenario, SimPort, View, tick

QUEUE = QueueContext("seats", job_keys("example", "seats"))
TEN_MINUTES = 600_000
HELD, PAID, FREE, SOLD = "held by ann", "paid by ann", "free", "paid by bob"
RECORD = head(20.0, 5, 3, "-", "-", 0) + pack("release", (), {}, 100)


class Hall:
    """One seat and the actors that compete for it. Each SQL statement is one explorer step."""

    def __init__(self, locks: bool = True) -> None:
        self.seat = Rows({"seat": HELD})
        self._select = self.seat.lock if locks else self._read_unlocked

    async def _read_unlocked(self, io: SimPort, name: str, key: str) -> Any:
        return await io.call(self.seat.read, name, key)

    async def change(self, io: SimPort, old: str, new: str) -> bool:
        """Change the seat from ``old`` to ``new`` in one transaction, or return False."""
        await io.call(self.seat.begin, io.name)
        found = await self._select(io, io.name, "seat")
        if found != old:
            await io.call(self.seat.rollback, io.name)
            return False
        await self.seat.lock(io, io.name, "seat")
        await io.call(self.seat.write, io.name, "seat", new)
        await io.call(self.seat.commit, io.name)
        return True

    async def pay(self, io: SimPort) -> str:
        """Ann pays if the seat is still held for her, and then cancels the job."""
        if not await self.change(io, HELD, PAID):
            return "too late, nothing was charged"
        await cancel(io, QUEUE, "release", False)
        return "paid"

    async def pay_unchecked(self, io: SimPort) -> str:
        """Ann pays without checking the seat, as long as the job has not finished."""
        if await cancel(io, QUEUE, "release", False) is CancelResult.GONE:
            return "too late, nothing was charged"
        await io.call(self.seat.begin, io.name)
        await self.seat.lock(io, io.name, "seat")
        await io.call(self.seat.write, io.name, "seat", PAID)
        await io.call(self.seat.commit, io.name)
        return "paid"

    async def buy(self, io: SimPort) -> str:
        """Bob takes the seat if it is free."""
        return "paid" if await self.change(io, FREE, SOLD) else "no seat"

    async def work(self, io: SimPort) -> None:
        """A worker claims the due job, releases the seat, and acknowledges the job."""
        await io.until(lambda view: view.server.clock_ms >= 1_000_000 + TEN_MINUTES, "due")
        worker = WorkerIdentity(io.name)
        reply = await turn(io, QUEUE, worker, 1, [])
        for claim in getattr(reply, "claims", ()):
            await self.change(io, HELD, FREE)
            await turn(io, QUEUE, worker, 0, [Ack(claim.id, claim.epoch, "D")])

    def check_owner(self, view: View) -> str | None:
        """Check that a customer who has paid owns the seat."""
        seat = self.seat.values["seat"]
        for name, expected in (("ann", PAID), ("bob", SOLD)):
            if view.results.get(name) == "paid" and seat != expected:
                return f"{name} has paid, and the seat is {seat}"
        return None


def scenario(hall: Hall, pay: Any) -> Scenario:
    async def reserve_and_pay(io: SimPort) -> Any:
        await add(io, QUEUE, [NewJob("release", f"+{TEN_MINUTES}", RECORD)])
        return await pay(io)

    return Scenario(
        actors={"ann": reserve_and_pay, "bob": hall.buy, "w1": hall.work, "w2": hall.work},
        # The reservation expires, and so does the lease of the first worker.
        environment={"ten": tick(TEN_MINUTES + 1), "lease": tick(20_001)},
        cells=[hall.seat],
        invariant=hall.check_owner,
        final=hall.check_owner,
    )


def seat_that_is_compared_under_its_lock() -> Scenario:
    """The correct design: no interleaving releases a paid seat."""
    hall = Hall()
    return scenario(hall, hall.pay)


def seat_that_is_looked_at_first() -> Scenario:
    """The job reads without a lock, and overwrites a payment that commits after the read."""
    hall = Hall(locks=False)
    return scenario(hall, hall.pay)


def payment_that_trusts_the_cancel() -> Scenario:
    """The running job releases the seat, Bob buys it, and Ann also pays for it."""
    hall = Hall()
    return scenario(hall, hall.pay_unchecked)
