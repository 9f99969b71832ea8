"""A large reply that keeps arriving restarts its deadline. The clocks are the test's own."""

import asyncio
import socket
from unittest.mock import Mock

import pytest

from fencepost import OutcomeUnknown
from fencepost.wire import resp
from fencepost.wire.aio import connection as aio
from fencepost.wire.options import WireOptions
from fencepost.wire.sync import connection as sync

PART = b"x" * 10_000
LARGE = [b"$50000\r\n" + PART, PART, PART, PART, PART + b"\r\n"]
SMALL = [b"$3\r\n", b"a", b"b", b"c", b"\r\n"]
TIMEOUT = 100


@pytest.fixture
def now(monkeypatch):
    now = [0.0]
    for module in (aio, sync):
        monkeypatch.setattr(module, "monotonic", lambda: now[0])
    return now


def read_slowly(now, parts):
    """Return the reply of a server that sends a part after each 60% of the timeout."""
    parts = [*parts]

    def receive(buffer):
        now[0] += 0.6 * TIMEOUT
        if not parts:
            raise TimeoutError
        buffer[: len(parts[0])] = parts[0]
        return len(parts.pop(0))

    sock = Mock(socket.socket, recv_into=receive, send=len)
    return sync.Connection(sock, "server", TIMEOUT).request(resp.PING, TIMEOUT)


def test_large_reply_outlasts_the_timeout(now):
    assert read_slowly(now, LARGE) == PART * 5


@pytest.mark.parametrize("parts", [SMALL, LARGE[:1]], ids=["small", "silent"])
def test_other_replies_keep_their_deadline(now, parts):
    with pytest.raises(OutcomeUnknown):
        read_slowly(now, parts)
    assert now[0] < 2 * TIMEOUT


def test_control_with_one_deadline(now, monkeypatch):
    monkeypatch.setattr(resp, "LARGE_REPLY_BYTES", 10**9)
    with pytest.raises(OutcomeUnknown):
        read_slowly(now, LARGE)


@pytest.fixture
async def connection(now):
    options = WireOptions(timeout=TIMEOUT)
    connection = aio.AsyncConnection(asyncio.get_running_loop(), "server", options, Mock())
    connection.connection_made(Mock(get_extra_info=lambda _: None))
    yield connection
    connection.abort(resp.CLOSED_BY_CLIENT)


def feed_slowly(now, connection, parts):
    connection._flush()
    for part in parts:
        now[0] += 0.6 * TIMEOUT
        for _ in ("deadline", "grace"):
            connection._check_deadline()
        connection.get_buffer(0)[: len(part)] = part
        connection.buffer_updated(len(part))


@pytest.mark.anyio
@pytest.mark.parametrize("is_retried", [False, True])
async def test_async_batch_waits_for_its_large_reply_and_a_lock_does_not(
    now, connection, is_retried
):
    value = connection.send(resp.PING)
    if is_retried:
        connection.note_batch(1, TIMEOUT)
    tag = connection.send(resp.PING)
    connection.note_batch(*((1, TIMEOUT) if is_retried else (2,)))
    lock = connection.send(resp.PING)
    feed_slowly(now, connection, LARGE[:2])
    assert isinstance(lock.exception(), OutcomeUnknown)
    assert connection.is_receiving(value)
    feed_slowly(now, connection, [*LARGE[2:-1], LARGE[-1] + b":1\r\n:2\r\n"])
    assert (await value, await tag) == (PART * 5, 1)


@pytest.mark.anyio
@pytest.mark.parametrize("holds_up", [False, True])
async def test_later_requests_take_another_connection(now, connection, holds_up):
    value = connection.send(resp.PING)
    other = connection.send(resp.PING) if holds_up else None
    feed_slowly(now, connection, LARGE[:2])
    assert connection._on_lost.called == holds_up != connection.open
    feed_slowly(now, connection, [*LARGE[2:-1], LARGE[-1] + b":1\r\n" * holds_up])
    assert await value == PART * 5
    assert bool(connection.lost) == holds_up == bool(other and other.exception())


@pytest.mark.anyio
@pytest.mark.parametrize("parts", [SMALL[:2], LARGE[:1]], ids=["small", "silent"])
async def test_async_connection_ends_without_progress(now, connection, parts):
    reply = connection.send(resp.PING)
    feed_slowly(now, connection, parts)
    now[0] += TIMEOUT
    for _ in ("deadline", "grace"):
        connection._check_deadline()
    assert isinstance(reply.exception(), OutcomeUnknown)
    assert connection.lost
