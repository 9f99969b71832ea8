"""Detect whether other processes are using a journal.

Each process subscribes to a channel, and ``PUBLISH`` counts the subscribers. Unlike a heartbeat, a
subscription ends as soon as its process is killed, and it lasts while its process is paused.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator
from typing import Protocol

from fencepost._core.forks import after_fork
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.errors import ClientClosed, Denied, ServerError
from fencepost.wire.endpoint import Endpoint, one_key_per_primary
from fencepost.wire.push.subscriber import Subscriber


class _Client(Protocol):
    endpoint: Endpoint

    @property
    def closed(self) -> bool: ...
    @property
    def subscriber(self) -> Subscriber: ...


_in_this_process: weakref.WeakSet[Presence] = weakref.WeakSet()
after_fork(_in_this_process.clear)


class Presence:
    """The subscription of one journal object. It ends with the object or with its client."""

    def __init__(self, client: _Client) -> None:
        self._client = client
        self._subscriber: Subscriber | None = None
        self._unsubscribe: weakref.finalize[..., Presence] | None = None
        self.channel = ""
        self.flushers = 0

    def join(self, channel: str) -> None:
        """Subscribe to ``channel`` in the background, instead of any earlier channel."""
        with contextlib.suppress(ClientClosed, RuntimeError):  # No thread may be available.
            subscriber, name = self._client.subscriber, f"presence:{id(self)}"
            if (subscriber, channel) != (self._subscriber, self.channel):
                self.leave()
                self._subscriber, self.channel = subscriber, channel
                self._unsubscribe = weakref.finalize(self, subscriber.remove, channel, name)
                self._unsubscribe.atexit = False
                _in_this_process.add(self)
                subscriber.add(channel, name, _ignore, _ignore)

    def leave(self) -> None:
        """End the subscription."""
        self.channel = ""
        if self._unsubscribe is not None:
            self._unsubscribe()

    @contextlib.contextmanager
    def flushing(self) -> Iterator[None]:
        """Count this object as in use even for other objects of this process."""
        self.flushers += 1
        try:
            yield
        finally:
            self.flushers -= 1

    async def in_use(self, io: Port, channel: str) -> bool:
        """Return whether another process, or a flusher in this one, has joined ``channel``."""
        # A test suite creates one database after another, and need not close the earlier clients.
        idle = [p for p in list(_in_this_process) if p.channel == channel and not p.flushers]
        for presence in idle:
            presence.leave()
        try:
            for _ in range(10):  # The server may not have seen a disconnection yet.
                calls = [
                    Call("publish", ("PUBLISH", channel, ""), int, (key,), resend=True)
                    for key in one_key_per_primary(self._client.endpoint)
                ]
                subscribers = await io.all(calls)
                if not any(subscribers):
                    return False
                await io.sleep(0.1)
        except (Denied, ServerError):  # Without pub/sub, only pending changes are protected.
            return False
        finally:
            for presence in idle:
                presence.join(channel)
        return True


def _ignore() -> None:
    """Nobody waits for a message on this channel."""
