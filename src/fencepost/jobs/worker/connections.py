"""The connections that the workers of one client share on one event loop."""

import asyncio
import contextlib
import math
import random
import secrets
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Final

from fencepost._context import ClientContext
from fencepost._core import commands
from fencepost._core.aio import AsyncPort
from fencepost._core.background import BackgroundTask, FailureLog
from fencepost._core.script import Call
from fencepost.errors import FencepostError, ServerError
from fencepost.jobs.logs.log import log
from fencepost.jobs.protocol import POLL_INTERVAL
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.factory import open_async, open_sync

Wake = Callable[[], None]
_SIGNAL_TTL_MS: Final = 10_000
_RENEWAL_CONNECTIONS: Final = 2


class TokenListener:
    """Waits with one BLPOP for the wake-up tokens of all queues whose workers have free slots."""

    def __init__(self, client: ClientContext, port: AsyncPort, first_key: str) -> None:
        # BLPOP blocks its connection, so it needs a separate one with a longer timeout.
        timeout = client._wire_options.timeout + POLL_INTERVAL
        options = replace(client._wire_options, timeout=timeout)
        self._transport = open_async(client._endpoint, options, client._hook)
        self._port = port
        self._signal = f"{first_key}:{secrets.token_hex(8)}"  # A push to this key ends the BLPOP.
        self._blocked_on: list[str] = []
        self.waiters: dict[Wake, str] = {}
        self.rejected = False
        failures = FailureLog("waiting for new jobs", log)
        self._listening = BackgroundTask(
            "fencepost-jobs-wakeup", self._listen, failure_log=failures
        )
        self._interrupting = BackgroundTask("fencepost-jobs-interrupt", self._interrupt)

    def add(self, wake: Wake, key: str) -> None:
        """Call ``wake`` for each token of ``key``."""
        if wake in self.waiters:
            return
        self.waiters[wake] = key
        self._listening.start()
        if self._blocked_on and key not in self._blocked_on:
            self._interrupting.start()

    async def close(self) -> None:
        """Stop listening, and close the connection."""
        try:
            await self._interrupting.stop()
            await self._listening.stop()
        finally:
            await self._transport.aclose()

    async def _listen(self) -> float:
        if not self.waiters:
            return math.inf
        waiters = dict(self.waiters)
        keys = self._blocked_on = list(set(waiters.values()))
        random.shuffle(keys)  # BLPOP prefers its first key.
        seconds = f"{POLL_INTERVAL * random.uniform(0.9, 1):.3f}"
        args = ("BLPOP", *keys, self._signal, seconds)
        call = Call("wake", args, commands.unchanged, (keys[0],), resend=True)
        try:
            popped = await self._transport.run(call)
        except ServerError:  # A sharding proxy rejects keys of several slots.
            self.rejected = True
            raise
        finally:
            self._blocked_on = []
        # A worker that has become busy in the meantime must poll too, which passes the token on.
        for wake, key in (waiters | self.waiters).items():
            if popped and popped[0].decode() == key:
                wake()
        return 0.0

    async def _interrupt(self) -> None:
        push = commands.raw("RPUSH", self._signal, 1)
        with contextlib.suppress(FencepostError):  # The BLPOP also ends by itself.
            await self._port.all([push, commands.raw("PEXPIRE", self._signal, _SIGNAL_TTL_MS)])


class Connections:
    """One connection for polls, one for wake-up tokens, and a pool for lease renewals.

    In a cluster, each queue needs its own connection for tokens. At the server's connection limit,
    polls, renewals and the client's own calls share the connections that are open.
    """

    def __init__(self, client: ClientContext) -> None:
        self._client = client
        peers = client._health.peers
        transport = open_async(client._endpoint, client._wire_options, client._hook, peers=peers)
        self._transport = transport
        self.port = AsyncPort(transport.run, transport.all, transport.server_ms)
        options = replace(client._wire_options, max_connections=_RENEWAL_CONNECTIONS)
        self.renewals = open_sync(client._endpoint, options, client._hook, peers=peers)
        self.workers = 0
        self._renewal_users: set[object] = {self}
        self._listeners: dict[str, TokenListener] = {}

    def listen(self, wake: Wake, key: str) -> None:
        """Call ``wake`` for each token of ``key``, until ``unlisten``."""
        group = key if isinstance(self._client._endpoint, Slots) else ""
        if (shared := self._listeners.get("")) and shared.rejected:
            shared.waiters.clear()
            group = key
        if group not in self._listeners:
            self._listeners[group] = TokenListener(self._client, self.port, key)
        self._listeners[group].add(wake, key)

    def unlisten(self, wake: Wake) -> None:
        """Leave further tokens to other workers."""
        for listener in self._listeners.values():
            listener.waiters.pop(wake, None)

    def retain_renewals(self, user: object) -> None:
        """Keep the pool for renewals open. A renewer can outlive its worker."""
        self._renewal_users.add(user)

    def release_renewals(self, user: object) -> None:
        """Close the pool for renewals after its last user. Any thread may call this."""
        self._renewal_users.discard(user)
        if not self._renewal_users:
            self.renewals.close()

    async def close(self) -> None:
        """Close all connections that no renewer needs."""
        self.release_renewals(self)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._transport.aclose)
            for listener in self._listeners.values():
                stack.push_async_callback(listener.close)


_open: Final[dict[object, Connections]] = {}


@contextlib.asynccontextmanager
async def shared_connections(client: ClientContext) -> AsyncIterator[Connections]:
    """Use the connections of a client's workers on the running loop. The last worker closes them."""
    identity = (asyncio.get_running_loop(), client)
    connections = _open[identity] = _open.get(identity) or Connections(client)
    connections.workers += 1
    try:
        yield connections
    finally:
        connections.workers -= 1
        if not connections.workers:
            del _open[identity]
            await connections.close()
