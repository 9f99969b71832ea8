"""Removals reach a healthy cluster node while their call still waits for a failed one."""

import asyncio
import contextlib
from functools import partial

import pytest

from fencepost._core.aio import run_to_end
from fencepost.cache import Loaded
from fencepost.cache.engine.waiting import Invalidation, send, send_async
from fencepost.cache.protocol.context import TAG_EPOCH
from fencepost.wire.cluster import hedge
from fencepost.wire.cluster.slots import SLOTS, slot_of
from support.adapters.cache import CacheAdapter
from support.servers.cluster import ClusterProcess
from support.until import until

pytestmark = pytest.mark.parametrize("kind", ["async", "threads"])
NAMES = [*map(str, range(100))]


def commit(api):
    group = [Invalidation(api.cache, api.cache._io, {api.lost: None, api.kept: None})]
    if api.kind == "async":
        return run_to_end(send_async(group))
    return asyncio.to_thread(send, group)


REMOVALS = {
    "group": lambda api: api.invalidate(api.lost, api.kept),
    "tag": lambda api: api.invalidate_tags(api.tag),
    "tags": lambda api: api.invalidate_tags(api.tag, *NAMES[-9:]),
    "clear": lambda api: api.clear(),
    "commit": commit,
}


def fails(name):
    return slot_of(name) < SLOTS // 2


@pytest.fixture(scope="module")
def cluster():
    with ClusterProcess(2, timeout=3_600_000) as cluster:  # The other node keeps serving.
        yield cluster


@pytest.fixture
async def api(kind, cluster, namespace):
    """A cache whose tag epoch is on the first node, with a tagged entry on the second."""
    api = CacheAdapter(kind, cluster.url, namespace, wire={"timeout": 600})
    caches = (api.client.cache(name, ttl=3600) for name in NAMES)
    api.cache = next(cache for cache in caches if fails(cache._context.tag_key(TAG_EPOCH)))
    ctx = api.cache._context
    api.lost = next(key for key in NAMES if fails(ctx.entry(key)))
    api.kept = next(key for key in NAMES if not fails(ctx.entry(key)))
    api.tag = next(tag for tag in NAMES if not fails(ctx.tag_key(tag)))
    await api.set_many({api.kept: "old", api.lost: "old"}, tags=[api.tag])
    names = (ctx.entry(api.kept), ctx.tag_key(api.tag))
    api.is_served = lambda: all(cluster.execute(1, "EXISTS", name) for name in names)
    assert api.is_served()
    yield api
    await api.close()


@contextlib.asynccontextmanager
async def waiting(cluster, removal):
    cluster.nodes[0].pause()
    call = asyncio.ensure_future(removal)
    try:
        yield
        assert not call.done()
    finally:
        cluster.nodes[0].resume()
        await call


@pytest.mark.parametrize("method", REMOVALS)
async def test_removal_does_not_wait_for_a_frozen_node(cluster, api, method):
    async with waiting(cluster, REMOVALS[method](api)):
        await until(lambda: not api.is_served())
    assert await api.peek(api.lost) is None
    assert (await api.entry(api.kept, lambda: "new")).published


async def test_soft_invalidation_of_a_tag_does_not_wait_either_and_stays_soft(cluster, api):
    await api.set(api.kept, Loaded("old", stale=3600), tags=[api.tag])
    version = partial(cluster.execute, 1, "GET", api.cache._context.tag_key(api.tag))
    before = version()
    async with waiting(cluster, api.invalidate_tags(api.tag, hard=False)):
        await until(lambda: version() != before)
    assert (await api.peek(api.kept)).status == "stale"


async def test_control_entry_is_served_until_the_hedge_acts(cluster, api, monkeypatch):
    attempts = []

    async def skip(self, nodes):
        attempts.append(nodes)

    monkeypatch.setattr(hedge.Hedge, "_remove_from", skip)
    async with waiting(cluster, api.clear()):
        await until(lambda: attempts)
        assert api.is_served()


async def test_many_keys_are_removed_from_every_node(api):
    await api.set_many(dict.fromkeys(NAMES, "old"))
    await api.invalidate(*NAMES)
    assert [key for key in NAMES if await api.peek(key)] == []
    assert (await api.entry(api.lost, lambda: "new")).published
