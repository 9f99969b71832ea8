"""When a worker listens for wake-up tokens."""

import asyncio

from fencepost.jobs import protocol
from fencepost.jobs.worker import connections
from fencepost.jobs.worker.connections import Connections
from support.until import until


async def test_worker_that_is_about_to_poll_takes_no_token(aclient, monkeypatch):
    queue = aclient.jobs("q")
    acknowledging = asyncio.Event()
    unsent_acks = []
    turn = protocol.turn

    async def finish_a_job_during_the_poll(port, context, worker, slots, acks, *args, **kwargs):
        if acks:
            acknowledging.set()
        return await turn(port, context, worker, slots, acks, *args, **kwargs)

    def listen(_connections, wake, _key):
        unsent_acks.extend(wake.__self__.attempts.acks)

    @queue.job()
    async def work(waits: bool) -> None:
        if waits:
            await acknowledging.wait()

    monkeypatch.setattr(protocol, "turn", finish_a_job_during_the_poll)
    monkeypatch.setattr(Connections, "listen", listen)
    await queue.add_many([work.message(True), work.message(False)])
    await queue.worker(concurrency=2).run(burst=True)
    assert acknowledging.is_set()
    assert unsent_acks == []


async def test_queue_that_joins_a_waiting_listener_gets_its_token(aclient, namespace, monkeypatch):
    monkeypatch.setattr(connections, "POLL_INTERVAL", 600)
    woken = []
    async with connections.shared_connections(aclient) as shared:
        shared.listen(lambda: woken.append("first"), f"{namespace}:first")
        await until(lambda: shared._listeners[""]._blocked_on)
        shared.listen(lambda: woken.append("second"), f"{namespace}:second")
        await aclient.command("RPUSH", f"{namespace}:second", 1)
        await until(lambda: woken)
    assert woken == ["second"]
