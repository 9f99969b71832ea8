"""The queues of one worker process share connections, and can share a limit."""

import asyncio

from fencepost.jobs.service import ServiceOptions, WorkerService
from fencepost.jobs.worker import connections, loop
from fencepost.observe import Connected
from support.until import until


async def test_queues_share_connections_and_each_is_woken(aclient, monkeypatch):
    for module in (connections, loop):
        monkeypatch.setattr(module, "POLL_INTERVAL", 1000)
    ran = []
    tasks = [aclient.jobs(f"q{n}").job(name="note")(lambda: ran.append(1)) for n in range(14)]
    events = []
    aclient.observe(events.append)
    service = WorkerService(ServiceOptions(concurrency=1))
    running = asyncio.create_task(service.run({task.queue: [] for task in tasks}, []))
    try:
        for count, task in enumerate(tasks * 2, 1):
            await task.send()
            await until(lambda count=count: len(ran) == count)
    finally:
        service.stop()
        service.keep_process()
        await running
    assert sum(isinstance(event, Connected) for event in events) <= 6


async def test_queues_take_turns_under_a_total_limit(aclient):
    running = []
    started = []

    async def note(name):
        running.append(name)
        started.append((name, len(running)))
        await asyncio.sleep(0.001)
        running.pop()

    queues = {aclient.jobs(name): [] for name in "abc"}
    for queue in queues:
        task = queue.job()(note)
        await queue.add_many([task.message(queue.name) for _ in range(40)])
    await WorkerService(ServiceOptions(total_concurrency=2, burst=True)).run(queues, [])
    assert (len(started), max(count for _, count in started)) == (120, 2)
    assert {name for name, _ in started[:39]} == set("abc")
