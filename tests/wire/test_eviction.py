"""The check of the server's eviction policy on a feature's first use."""

import pytest

from fencepost import Refused

from .clients import both_apis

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


FEATURES = {
    "lock": lambda api: hold(api, api.client.lock("x")),
    "semaphore": lambda api: hold(api, api.client.semaphore("x", permits=2)),
    "election": lead,
    "jobs": lambda api: api.call(api.client.jobs("mail").job()(welcome).send),
}


@pytest.fixture
async def admin(connect, own_server):
    return connect(own_server.url)


@pytest.mark.parametrize("policy", ["volatile-lru", "allkeys-lfu"])
@pytest.mark.parametrize("feature", FEATURES)
async def test_feature_at_risk_is_refused_or_warns_once(
    connect, own_server, admin, caplog, policy, feature
):
    await admin.command("CONFIG", "SET", "maxmemory-policy", policy)
    strict = connect(own_server.url, eviction_check="strict")
    with pytest.raises(Refused, match=policy):
        await FEATURES[feature](strict)
    await strict.close()
    assert all(b"}:x:" in key for key in await admin.command("KEYS", "*"))  # Only tombstones.
    await FEATURES[feature](connect(own_server.url, eviction_check="off"))
    assert not caplog.records
    for _ in range(2):
        await FEATURES[feature](connect(own_server.url))
    [message] = caplog.messages
    assert policy in message
    assert "noeviction" in message


async def test_noeviction_passes_strict_check(connect, own_server, caplog):
    for use in FEATURES.values():
        await use(connect(own_server.url, eviction_check="strict"))
    assert not caplog.records


async def test_plain_cache_may_use_evicting_server(connect, own_server, admin, caplog):
    await admin.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    api = connect(own_server.url, eviction_check="strict")
    assert await api.call(api.client.cache("lock", ttl=60).get, "jobs", lambda: 1) == 1
    assert not caplog.records


@pytest.mark.parametrize(
    ("denied", "message"), [(["-info"], "volatile-ttl"), (["-info", "-config"], "does not report")]
)
async def test_strict_check_without_info(connect, own_server, admin, denied, message):
    await admin.command("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
    await admin.command("ACL", "SETUSER", "default", *denied)
    with pytest.raises(Refused, match=message):
        await FEATURES["jobs"](connect(own_server.url, eviction_check="strict"))
