"""Reservations, on one server and on a quorum."""

import contextlib
import math
from datetime import timedelta

import pytest

from fencepost import OutcomeUnknown, Quorum, Refused, Unavailable
from fencepost.lock.protocol import AcquireAttempt
from fencepost.observe import LeaseEnded
from support.adapters.lock import QuorumAdapter, each_api
from support.servers.valkey import ServerProcess
from support.until import until_sync

OPTIONS = {
    "plain": {},
    "fair": {"fair": True, "reentrant": True, "wait": math.inf, "counter_ttl": 60},
    "short": {"ttl": 0.1, "max_hold": 0.1},
    "quarantine": {"after_restart": "wait", "max_ttl": 7200},
}


async def reserve_and_release(request, job, **options):
    ours = request.lock(owner="view", **options)
    reservation = await request.call(ours.try_reserve, timedelta(hours=2))
    await request.close()
    lock = job.lock(**options)
    holder = await job.call(lock.locked_by)
    assert holder.owner == "view"
    assert holder.remaining > 7000
    assert await job.call(lock.try_reserve, 600) is None
    assert await job.call(lock.try_acquire) is None
    assert await job.call(job.lock("other", **options).release_reservation, reservation) is False
    await job.settled()
    assert await job.call(lock.release_reservation, reservation) is True
    later = await job.call(lock.try_reserve, 600)
    assert await job.call(lock.release_reservation, reservation) is False
    assert await job.call(lock.release_reservation, later) is True


@each_api
@pytest.mark.parametrize("options", OPTIONS)
async def test_reservation_outlives_its_client(open_adapter, kind, server_url, namespace, options):
    if options == "quarantine":
        with Quorum([server_url], namespace=namespace, max_ttl=7200, timeout=20) as quorum:
            quorum.init()
    await reserve_and_release(open_adapter(kind), open_adapter(kind), **OPTIONS[options])


@pytest.mark.parametrize("kind", ["async", "threads"])
async def test_reservation_on_a_quorum(kind, monkeypatch):
    # Each round waits for both of two servers, so no late vote can affect the next step.
    monkeypatch.setattr("fencepost.quorum.MIN_SERVERS", 2)
    async with contextlib.AsyncExitStack() as stack:
        urls = [stack.enter_context(ServerProcess("valkey")).url for _ in range(2)]
        request, job = (QuorumAdapter(kind, urls, "fp", max_ttl=7200, timeout=20) for _ in range(2))
        stack.push_async_callback(request.close)
        stack.push_async_callback(job.close)
        await request.init()
        with pytest.raises(Refused, match="max_ttl"):
            await request.call(request.lock().try_reserve, 7201)
        await reserve_and_release(request, job)


def test_reservation_expires_quietly(client, caplog):
    events = []
    client.observe(events.append)
    lock = client.lock("x")
    reservations = []
    until_sync(lambda: reservations.append(lock.try_reserve(0.1)) or reservations[-1])
    until_sync(lambda: lock.locked_by() is None)
    assert lock.release_reservation(reservations[-1]) is False
    assert not [event for event in events if isinstance(event, LeaseEnded)]
    assert "'x'" not in caplog.text


def test_lease_is_neither_reserved_nor_released_as_a_reservation(client):
    lock = client.lock("x", ttl=600, reentrant=True)
    valid = "reservation-0-" + "a" * 22  # Applications have stored this format.
    with lock as lease:
        assert lock.try_reserve(600) is None
        assert lock.release_reservation(valid) is False
        for invalid in (None, "", 7, lease, lease.token, valid[:-1], f"{valid}\n", valid.encode()):
            with pytest.raises(Refused, match="try_reserve"):
                lock.release_reservation(invalid)


def test_invalid_ttl_is_refused(client):
    for ttl in (None, 0, -1, True, "60", math.nan, math.inf, 86_401):
        with pytest.raises(Refused, match="ttl"):
            client.lock("x").try_reserve(ttl)
    with pytest.raises(Refused, match="max_ttl"):
        client.lock("x", after_restart="wait").try_reserve(31)


@pytest.fixture
async def proxied(open_adapter, proxy, kind):
    """A client behind the proxy, whose scripts the server has loaded."""
    api = open_adapter(kind, proxy.url, timeout=20)
    lock = api.lock()
    await api.call(lock.release_reservation, await api.call(lock.try_reserve, 600))
    return api


@each_api
@pytest.mark.parametrize("protected", [True, False])
async def test_delayed_request_does_not_repeat_a_released_reservation(
    proxied, proxy, rival, monkeypatch, protected
):
    if not protected:
        monkeypatch.setattr(AcquireAttempt, "any_in_flight", lambda _: False)
    proxy.fault("reply", "EVALSHA", "cut")
    reservation = await proxied.call(proxied.lock().try_reserve, 600)
    *_, delayed = (command for command in list(proxy.requests) if command[0] == b"EVALSHA")
    assert await rival.lock().release_reservation(reservation)
    await rival.settled()
    await rival.command("EVALSHA", *delayed[1:])
    assert (await rival.lock().locked_by() is None) == protected


@each_api
async def test_reservation_without_a_reply_is_released(proxied, proxy, rival):
    for _ in range(2):
        proxy.fault("reply", "EVALSHA", "cut")
    with pytest.raises(OutcomeUnknown):
        await proxied.call(proxied.lock().try_reserve, 600)
    await proxied.settled()
    assert await rival.keys() == set()


@each_api
async def test_failed_release_is_retried_in_the_background(proxied, proxy, rival):
    reservation = await rival.lock().try_reserve(600)
    for _ in range(2):
        proxy.fault("request", "EVALSHA", "cut")
    with pytest.raises(OutcomeUnknown):
        await proxied.call(proxied.lock().release_reservation, reservation)
    await proxied.settled()
    assert await rival.keys() == set()


@pytest.mark.parametrize("first", [OutcomeUnknown, Unavailable])
def test_failed_retry_does_not_hide_a_lost_reply(client, monkeypatch, first):
    errors = iter([first("first"), Unavailable("nothing was sent")])

    def fail(*_):
        raise next(errors)

    monkeypatch.setattr("fencepost.lock.protocol.LockTarget.acquire_call", fail)
    with pytest.raises(first):
        client.lock("x").try_reserve(600)
