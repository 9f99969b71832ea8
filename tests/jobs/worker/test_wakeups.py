"""When a worker listens for wake-up tokens."""

import asyncio

from fencepost.jobs import protocol
from fencepost.jobs.worker.connections import Connections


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
