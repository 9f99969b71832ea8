"""The queues of one worker process share connections, and can share a limit."""

import asyncio

from fencepost.jobs.service import ServiceOptions, WorkerService
from fencepost.jobs.worker import connections, loop, maintenance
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


async def test_burst_follows_a_chain_through_its_queues(aclient):
    first, second = aclient.jobs("first"), aclient.jobs("second")
    ran = []

    async def note(n):
        await until(lambda: sum(not worker._loop.ended for worker in started()) == 1)
        ran.append(n)

    def started():
        return [worker for worker in service.workers if worker._loop]

    tasks = [queue.job()(note) for queue in (first, second)]
    chain = await first.chain.send(*(tasks[n % 2].message(n) for n in range(4)))
    service = WorkerService(ServiceOptions(burst=True))
    await service.run({first: [], second: []}, [])
    assert (ran, (await chain.status()).state) == ([0, 1, 2, 3], "done")
    assert service.counts(second)["done"] == 2


async def test_burst_repeats_no_hook_for_a_chain(aclient):
    first, second = aclient.jobs("first"), aclient.jobs("second")
    events = []

    @second.on_shutdown
    async def close():
        events.append("closed")

    @first.job()
    async def outlast():
        await until(lambda: events)

    @second.job()
    async def use():
        events.append("used")

    await first.chain.send(outlast.message(), use.message())
    await WorkerService(ServiceOptions(burst=True)).run({first: [], second: []}, [])
    assert (events, (await second.count()).ready) == (["closed"], 1)


async def test_burst_repeats_neither_for_other_jobs_nor_with_schedules(aclient, monkeypatch):
    first, second = aclient.jobs("first"), aclient.jobs("second")
    scheduled = []

    async def enqueue_due(_port, queue, _states):
        scheduled.append(queue.name)
        return 1000

    monkeypatch.setattr(maintenance, "enqueue_due", enqueue_due)

    @first.every(1)
    async def tick(): ...

    @second.job()
    async def send_back():
        await until(lambda: service.workers[0]._loop.ended)
        await tick.send()

    queues = {first: [], second: []}
    await send_back.send()
    service = WorkerService(ServiceOptions(burst=True))
    await service.run(queues, [])
    assert (await first.count()).ready == 1

    scheduled.clear()
    chain = await first.chain.send(send_back.message())
    await service.run(queues, [])
    assert (scheduled, (await chain.status()).state) == (["first"], "done")
