"""A caller that is willing to wait for a lock also waits for an overloaded server."""

import asyncio

import pytest
import redis

from fencepost import Overloaded
from support.adapters.lock import each_api
from support.servers.valkey import ServerProcess
from support.until import until


@each_api
async def test_wait_outlasts_a_full_server(open_adapter, kind):
    with ServerProcess() as server, redis.Redis.from_url(server.url) as admin:
        api = open_adapter(kind, server.url, timeout=20)
        admin.config_set("maxmemory", 1)
        for wait in (0, 0.05):
            with pytest.raises(Overloaded):
                await api.call(api.lock().acquire, wait=wait)
        admin.config_resetstat()
        waiter = asyncio.create_task(api.call(api.lock().acquire, wait=60))
        await until(lambda: admin.info("errorstats").get("errorstat_OOM", {}).get("count", 0) > 2)
        admin.config_set("maxmemory", 0)
        assert await api.call((await waiter).release)
        await api.settled()
