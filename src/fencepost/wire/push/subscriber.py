"""Pub/sub subscriber that serves all of a client's waiters from one connection and one thread.

A message is only a hint: it can be lost or repeated, so waiters also poll. After a reconnect, all
waiters are notified, because they may have missed a message.
"""

from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any, Final, NamedTuple

from fencepost.errors import ServerError
from fencepost.observe import log
from fencepost.wire.address import Endpoint
from fencepost.wire.notices import warn_once
from fencepost.wire.options import WireOptions
from fencepost.wire.push.base import PushConnection, message_kind
from fencepost.wire.resp import pack
from fencepost.wire.sync.connection import Connection

BROADCAST: Final = "*"
"""The message that notifies every waiter on a channel."""
LINGER: Final = 10.0
"""Seconds for which the connection stays open after its last subscription."""
_HEARTBEAT: Final = 10.0


class _Subscription(NamedTuple):
    notify: Callable[[], None]
    ready: Callable[[], None]


class Subscriber(PushConnection):
    """Delivers pub/sub messages to waiters. It connects when the first waiter is added."""

    def __init__(self, endpoint: Endpoint, options: WireOptions) -> None:
        super().__init__(
            "fencepost-listener", "the pub/sub connection", endpoint, options, _HEARTBEAT
        )
        self._channels: dict[str, dict[str, _Subscription]] = {}
        self._confirmed: set[str] = set()
        self._commands: deque[tuple[str, str]] = deque()
        self._connected = False
        self._last_used = 0.0

    @property
    def failing(self) -> bool:
        """Whether no confirmation is due, because connecting has failed or was postponed."""
        return self._thread.failure_log.failures > 0 or not self._thread.running

    def add(
        self, channel: str, message: str, notify: Callable[[], None], ready: Callable[[], None]
    ) -> None:
        """Wait for ``message`` on ``channel``.

        Args:
            channel: The channel's name.
            message: The message to wait for. It must be unique among the channel's waiters.
            notify: Called in the subscriber's thread on that message, and after a reconnect.
            ready: Called once the server has confirmed the subscription.
        """
        with self._lock:
            if channel not in self._channels:
                self._channels[channel] = {}
                self._queue_command("SUBSCRIBE", channel)
            self._channels[channel][message] = _Subscription(notify, ready)
            confirmed = channel in self._confirmed
        self.start()
        if confirmed:
            ready()

    def remove(self, channel: str, message: str) -> None:
        """Stop waiting for ``message``. The last waiter of a channel unsubscribes from it."""
        with self._lock:
            subscriptions = self._channels.get(channel)
            if subscriptions is None:
                return
            subscriptions.pop(message, None)
            if not subscriptions:
                self._last_used = monotonic()
                del self._channels[channel]
                self._confirmed.discard(channel)
                self._queue_command("UNSUBSCRIBE", channel)

    def _queue_command(self, command: str, channel: str) -> None:
        if self._connected:  # Otherwise _on_connect() subscribes to the current channels.
            self._commands.append((command, channel))
            self._wake()

    def _needed(self) -> bool:
        return bool(self._channels) or (self._connected and monotonic() - self._last_used < LINGER)

    def _on_connect(self, connection: Connection) -> None:
        with self._lock:
            self._connected = True
            self._commands = deque(("SUBSCRIBE", channel) for channel in self._channels)
            waiters = [waiter for channel in self._channels.values() for waiter in channel.values()]
        self._before_wait(connection)
        if self.connections:
            _call_all([waiter.notify for waiter in waiters])

    def _on_disconnect(self) -> None:
        with self._lock:
            self._connected = False
            self._confirmed.clear()

    def _before_wait(self, connection: Connection) -> None:
        while self._commands:
            connection.send(pack(self._commands.popleft()))

    def _on_message(self, connection: Connection, message: Any) -> None:
        if isinstance(message, ServerError) and message.code in ("ERR", "NOPERM"):
            warn_once(f"{connection.server} rejects SUBSCRIBE, so waiters poll and react later")
        kind = message_kind(message)
        if kind not in (b"subscribe", b"message"):
            return
        channel = message[1].decode()
        with self._lock:
            subscriptions = self._channels.get(channel)
            if subscriptions is None:
                return
            if kind == b"subscribe":
                self._confirmed.add(channel)
                callbacks = [waiter.ready for waiter in subscriptions.values()]
            elif (text := message[2].decode(errors="replace")) == BROADCAST:
                callbacks = [waiter.notify for waiter in subscriptions.values()]
            else:
                callbacks = [subscriptions[text].notify] if text in subscriptions else []
        _call_all(callbacks)


def _call_all(callbacks: list[Callable[[], None]]) -> None:
    for callback in callbacks:
        try:
            callback()
        except Exception:  # The other waiters must still be notified.
            log.exception("a pub/sub callback failed")
