"""Name templates in decorators, non-string names and timedelta durations."""

import datetime
import inspect
import uuid
from dataclasses import replace
from datetime import timedelta

import pytest

from fencepost import LeaseLost, Quorum, Refused
from fencepost.hotkeys import HotKeysOptions
from support.adapters.lock import each_api

DECORATORS = {
    "lock": lambda client, name: client.lock(name),
    "semaphore": lambda client, name: client.semaphore(name, permits=1),
    "read": lambda client, name: client.rwlock(name).read(),
    "write": lambda client, name: client.rwlock(name).write(),
}
MINUTE = timedelta(minutes=1)


def is_free(lock):
    lease = lock.try_acquire()
    return lease is not None and lease.release()


@each_api
@pytest.mark.parametrize("which", DECORATORS)
async def test_decorator_locks_the_name_of_each_call(api, client, which):
    probe = DECORATORS["write" if which == "read" else which]

    def locked_names(number, *, region="eu"):
        return [name for name in ("eu:1", "eu:2", "us:2") if not is_free(probe(client, name))]

    async def locked_names_async(number, *, region="eu"):
        return locked_names(number)

    function = locked_names_async if api.kind == "async" else locked_names
    decorated = DECORATORS[which](api.client, "{region}:{number}")(function)
    assert inspect.signature(decorated) == inspect.signature(function)
    assert await api.call(decorated, 1) == ["eu:1"]
    assert await api.call(decorated, number=2, region="us") == ["us:2"]


@pytest.mark.parametrize(
    "value",
    ["42", "a-b c@d", "{x}", -1, None, uuid.UUID(int=7), datetime.date.min],
)
def test_template_matches_an_f_string(client, value):
    @client.lock("item:{value}")
    def check(value):
        return is_free(client.lock(f"item:{value}"))

    assert not check(value)


def test_templates_work_with_the_quorum_protocol(client, server_url):
    with Quorum([server_url], namespace=client.namespace, timeout=20) as quorum:
        quorum.init()
        for decorator in (quorum.lock("n:{n}"), client.lock("n:{n}", after_restart="wait")):
            free = decorator(lambda n: [is_free(quorum.lock(f"n:{other}")) for other in (1, 2)])
            assert free(2) == [True, False]


@pytest.mark.parametrize("reentrant", [False, True])
def test_nesting_is_checked_per_name(client, reentrant):
    @client.lock("n:{n}", reentrant=reentrant)
    def visit(n, *rest):
        return not is_free(client.lock(f"n:{n}")) and (not rest or visit(*rest))

    assert visit(1, 2, 3)
    if reentrant:
        assert visit(1, 2, 1)
    else:
        with pytest.raises(Refused):
            visit(1, 2, 1)
    assert is_free(client.lock("n:1"))


@pytest.mark.parametrize("name", [42, uuid.UUID(int=7)])
def test_integer_and_uuid_names_equal_their_strings(client, name):
    with client.lock_all([name, "other"]) as leases:
        assert leases[name].fence == client.lock(str(name)).locked_by().fence
    named = [client.election(name), *(make(client, name) for make in DECORATORS.values())]
    assert {item.name for item in named} == {str(name)}


@each_api
async def test_leases_accept_timedelta(api):
    client, options = api.client, {"ttl": MINUTE, "wait": MINUTE, "max_hold": 2 * MINUTE}
    for lock in (
        client.lock_all(["a", "b"], **options),
        client.semaphore("x", permits=1, **options),
        client.rwlock("x", **options).write(),
        client.lock("x", **options),
    ):
        lease = await api.call(lock.acquire, wait=MINUTE)
        assert 20 < lease.check(at_least=MINUTE / 3) < 60
        with pytest.raises(LeaseLost):
            lease.check(at_least=MINUTE)
        assert await api.call(lease.release)
    assert not await api.call(lease.wait_lost, MINUTE)
    key = f"{client.namespace}:value"
    await api.call(client.fenced_set, key, 1, lease, ttl=MINUTE, remember=MINUTE)
    assert 20 < await api.command("TTL", key) <= 60
    assert replace(lock.options, fair=True).max_hold == 120


def test_elections_quorums_and_hot_keys_accept_timedelta(client, server_url):
    election = client.election(
        "x", ttl=3 * MINUTE, renew_deadline=2 * MINUTE, retry=MINUTE, drain=MINUTE
    )
    with election.lead(wait=MINUTE) as term:
        assert term.sleep(timedelta(milliseconds=1))
        assert term.leader.ttl == 180
    with Quorum([server_url], max_ttl=MINUTE, timeout=MINUTE) as quorum:
        assert quorum.lock("x", ttl=MINUTE).options.ttl == quorum.max_ttl == 60
    assert client.lock("x", after_restart="wait", max_ttl=MINUTE).options.max_ttl == 60
    assert HotKeysOptions(interval=MINUTE).interval == 60
