"""The commands and bytes of chains, and of the jobs beside them."""

import pytest

from fencepost import AsyncClient, Client
from fencepost.jobs.chains.steps import Steps
from fencepost.testing import AsyncDueJobs, DueJobs
from support.servers.proxy import Proxy
from support.until import TIMEOUT


def test_ordinary_job_has_no_part_of_a_chain(server, namespace):
    with Proxy(server) as proxy, Client.from_url(proxy.url, namespace=namespace) as client:
        queue = client.jobs("work")
        task = queue.job(name="note")(lambda n: None)
        record = b"1 20000 5 3 - - 600000\n\x94\xa4note\x91\x07\x80\x81\xa5names\xa1n"
        assert task.message(7).new.record == record
        task.send(1).cancel()  # This loads the scripts.
        before = len(proxy.requests)
        task.send(2).cancel()
        assert [request[0] for request in proxy.requests[before:]] == [b"EVALSHA"] * 2
        task.send(3)
        DueJobs(queue).run_due()
        assert [proxy.count(verb) for verb in ("HGET", "MGET", "PEXPIRE")] == [0] * 3


async def cost_per_part(client, parts, last_ends_first):
    """Return the commands and the bytes per part, and the attempts of the chain."""
    queue = client.jobs(f"parts{parts}")

    async def nothing(n): ...

    part = queue.job(name="part")(nothing)
    last = queue.job(name="last", priority=1 if last_ends_first else 5)(nothing)
    await client.command("CONFIG", "RESETSTAT")
    chain = await queue.chain.send([*map(part.message, range(parts - 1)), last.message(0)])
    attempts = await AsyncDueJobs(queue, concurrency=5).run_due()
    assert len(await chain.result()) == parts
    lines = (await client.command("INFO", "stats")).decode().splitlines()
    stats = dict(line.split(":", 1) for line in lines if ":" in line)
    traffic = int(stats["total_net_input_bytes"]) + int(stats["total_net_output_bytes"])
    return int(stats["total_commands_processed"]) / parts, traffic / parts, attempts - parts


@pytest.mark.parametrize("last_ends_first", [False, True])
async def test_cost_per_part_does_not_grow(scratch, last_ends_first):
    async with AsyncClient.from_url(scratch.url, timeout=TIMEOUT) as client:
        _, few, many = [await cost_per_part(client, n, last_ends_first) for n in (5, 200, 5000)]
    print("commands, bytes and attempts:", few, many)
    assert many[0] < 1.15 * few[0]  # A busy machine changes how many jobs share a poll.
    assert many[1] < 1.15 * few[1]
    assert many[2] <= 5


async def test_control_wakes_the_chain_after_each_poll(scratch, monkeypatch):
    async def has_ended(*_):
        return 0

    monkeypatch.setattr(Steps, "count_pending", has_ended)
    async with AsyncClient.from_url(scratch.url, timeout=TIMEOUT) as client:
        _, _, attempts = await cost_per_part(client, 200, last_ends_first=True)
    assert attempts > 5
