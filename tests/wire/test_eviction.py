"""The check of the server's eviction policy on a feature's first use."""

import contextlib
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

from fencepost import AsyncClient, Refused
from fencepost.wire.eviction import EvictionGuard
from support.adapters.lock import renew_now
from support.until import until

from .clients import both_apis
from .features import LONG, Features

pytestmark = both_apis


async def hold(api, lock):
    lease = await api.call(lock.acquire)
    await api.call(lease.release)


async def lead(api):
    term = api.client.election("e").lead(wait=30)
    if api.kind == "async":
        async with term:
            return
    with term:
        return


def welcome() -> None:
    """A job that is sent and never run."""


HOLDER = SimpleNamespace(fence=1, token="holder")
FEATURES = {
    "lock": lambda api: hold(api, api.client.lock("x")),
    "semaphore": lambda api: hold(api, api.client.semaphore("x", permits=2)),
    "rwlock": lambda api: hold(api, api.client.rwlock("x").write()),
    "fenced_set": lambda api: api.call(api.client.fenced_set, "k", 1, HOLDER, remember=60),
    "election": lead,
    "jobs": lambda api: api.call(api.client.jobs("mail").job()(welcome).send),
}


@pytest.fixture
async def admin(connect, own_server):
    return connect(own_server.url)


async def test_locks_pass_the_strict_check_under_volatile_eviction(connect, own_server, admin):
    await admin.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    for feature in ("lock", "semaphore", "rwlock", "election"):
        await FEATURES[feature](connect(own_server.url, eviction_check="strict"))
    assert len(await admin.command("KEYS", "*:n")) == 4


@pytest.mark.parametrize("feature", ["fenced_set", "jobs"])
async def test_small_risk_warns_once_unless_strict(connect, own_server, admin, caplog, feature):
    await admin.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    await FEATURES[feature](connect(own_server.url, eviction_check="off"))
    assert not caplog.records
    for _ in range(2):
        await FEATURES[feature](connect(own_server.url))
    [message] = caplog.messages
    assert "noeviction" in message
    with pytest.raises(Refused, match="volatile-lru"):
        await FEATURES[feature](connect(own_server.url, eviction_check="strict"))


@pytest.mark.parametrize("feature", FEATURES)
async def test_allkeys_refuses_new_data(connect, own_server, admin, caplog, feature):
    await admin.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
    api = connect(own_server.url)
    with pytest.raises(Refused, match=r"allkeys-lfu.*noeviction.*eviction_check='off'"):
        await FEATURES[feature](api)
    await api.close()
    assert all(b"}:x:" in key for key in await admin.command("KEYS", "*"))  # Only tombstones.
    await FEATURES[feature](connect(own_server.url, eviction_check="off"))
    [message] = caplog.messages
    assert "allkeys-lfu" in message


@pytest.mark.parametrize("feature", ["jobs", "locks", "likes", "write-behind", "fencing"])
async def test_policy_that_can_evict_keys_without_a_ttl_is_refused(kind, feature):
    guard = EvictionGuard("warn", 1)
    for policy in ("volatile-lru", "noeviction", ""):
        guard.check_feature(feature, "server", policy)
    with pytest.raises(Refused, match="optimistic-volatile"):
        guard.check_feature(feature, "server", "optimistic-volatile")


async def test_running_client_follows_the_policy(connect, own_server, admin):
    api = connect(own_server.url, health=0.01)

    async def is_refused():
        try:
            await FEATURES["lock"](api)
        except Refused:
            return True
        return False

    for policy in ("noeviction", "allkeys-lru", "noeviction"):
        await admin.command("CONFIG", "SET", "maxmemory-policy", policy)
        with anyio.fail_after(LONG):
            while await is_refused() == (policy == "noeviction"):
                await anyio.lowlevel.checkpoint()


async def test_stored_jobs_run_and_one_that_needs_a_lock_keeps_its_retries(own_server, admin):
    async with AsyncClient.from_url(own_server.url, timeout=LONG) as sender:
        for name in ("plain", "locking"):
            await sender.jobs("mail").task(name).send()
    await admin.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    async with AsyncClient.from_url(own_server.url, timeout=LONG) as client:
        queue, ran = client.jobs("mail"), []

        @queue.job(name="plain", retries=0)
        async def plain():
            await follow_up.send()

        @queue.job()
        async def follow_up():
            ran.append("follow-up")

        @queue.job(name="locking", retries=0)
        async def locking():
            async with client.lock("x"):
                ran.append("locking")

        await queue.worker().run(burst=True)
        counts = await queue.count()
        with pytest.raises(Refused):
            await follow_up.send()
    assert (ran, counts.due, counts.dead) == (["follow-up"], 1, 0)


@pytest.mark.parametrize("has_led", [False, True])
async def test_running_election_outlasts_an_unsafe_policy(own_server, admin, caplog, has_led):
    async def set_policy(policy):
        await admin.command("CONFIG", "SET", "maxmemory-policy", policy)

    async with AsyncClient.from_url(own_server.url, timeout=LONG, health=0.01) as client:
        election, seen, terms = client.election("e", retry=0.05), [], []

        async def work(term):
            terms.append(term)
            while not caplog.records:  # The refusal ends this term.
                await client.jobs("mail").task("welcome").send()
                await anyio.sleep(0.01)
            election.stop()

        async with anyio.create_task_group() as group:
            async with contextlib.AsyncExitStack() as stack:
                if not has_led:
                    await stack.enter_async_context(client.election("e").lead())
                group.start_soon(partial(election.run, work, new_leader=seen.append))
                await until(lambda: terms if has_led else seen)
                await set_policy("allkeys-lru")
                await until(lambda: "leadership can be evicted" in caplog.text)
            await set_policy("noeviction")
    assert len(terms) == 1 + has_led


async def test_noeviction_passes_strict_check(connect, own_server, caplog):
    for use in FEATURES.values():
        await use(connect(own_server.url, eviction_check="strict"))
    assert not caplog.records


async def test_plain_cache_may_use_evicting_server(connect, own_server, admin, caplog):
    await admin.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    api = connect(own_server.url, eviction_check="strict")
    cache = api.client.cache("lock", ttl=60, max_loads_total=2)
    assert await api.call(cache.get, "jobs", lambda: 1) == 1
    assert not caplog.records
    with pytest.raises(Refused):  # The cache's permits have used the same script.
        await FEATURES["semaphore"](api)


@pytest.mark.parametrize(
    ("denied", "message"), [(["-info"], "volatile-ttl"), (["-info", "-config"], "does not report")]
)
async def test_strict_check_without_info(connect, own_server, admin, denied, message):
    await admin.command("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
    await admin.command("ACL", "SETUSER", "default", *denied)
    with pytest.raises(Refused, match=message):
        await FEATURES["jobs"](connect(own_server.url, eviction_check="strict"))


async def test_held_lock_is_renewed_after_the_policy_changes(connect, own_server, admin):
    strict = connect(own_server.url, eviction_check="strict", timeout=LONG)
    lease = await strict.call(strict.client.lock("x", ttl=600).acquire)
    deadline = lease._until
    await admin.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    renew_now(lease)  # The renewer connects now, so it sees the new policy.
    await until(lambda: lease._until > deadline)
    assert await strict.call(lease.release)


async def test_token_without_ttl_is_at_risk_only_under_allkeys(connect, own_server, admin):
    def run(api, **options):
        return api.call(api.client.fenced_script("return 7").run, HOLDER, ["k"], **options)

    await admin.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    strict = connect(own_server.url, eviction_check="strict")
    assert await run(strict) == 7
    with pytest.raises(Refused, match="fencing token"):
        await run(strict, remember=60)
    await admin.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    with pytest.raises(Refused, match="fencing token"):
        await run(connect(own_server.url, eviction_check="strict"))


@pytest.mark.parametrize("use", [Features.likes, Features.write_behind])
async def test_strict_journal_rejects_a_hidden_policy(own_server, admin, tmp_path, use):
    await admin.command("ACL", "SETUSER", "default", "-info", "-config")
    async with AsyncClient.from_url(
        own_server.url, eviction_check="strict", timeout=LONG
    ) as client:
        with pytest.raises(Refused, match="does not report"):
            await use(Features(client, tmp_path))
