"""Ports that fail at once while their server is known to be down.

A server counts as down when it has refused connections for ``reconnect_timeout`` or has not replied
within ``timeout``. One thread then probes it, so that no request has to wait for a probe.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from time import monotonic
from typing import Any, Final, TypeVar, cast

from fencepost import AsyncClient, Client
from fencepost._core.aio import AsyncPort
from fencepost._core.background import BackgroundThread
from fencepost._core.breaker import Breakers
from fencepost._core.sync import SyncPort
from fencepost.errors import FencepostError, OutcomeUnknown, Unavailable
from fencepost.integrations.django.errors import translate
from fencepost.observe import log
from fencepost.port import Call, Port, command
from fencepost.wire.endpoint import endpoint_for_key

C = TypeVar("C", Client, AsyncClient)
_PROBE_INTERVAL: Final = 0.05


class Guard:
    """A circuit breaker in front of a sync and an async client of the same server.

    Attributes:
        port: The guarded sync port. Its errors are redis-py errors too.
        async_port: The guarded async port.
        worker_port: A sync port that always tries, and reports the result to the breaker.
        before_recovery: Called with an unguarded port before the probe lets calls through again.
    """

    def __init__(self, client: Client, async_client: AsyncClient) -> None:
        self.client, self._async_client = client, async_client
        self._breakers = Breakers(self._server_of, failures=1)
        self._probe = BackgroundThread("fencepost-django-probe", self._probe_servers)
        self._reason, self._timed_out = "", False
        self.before_recovery: Callable[[Port], object] = lambda _: None
        self.port = SyncPort(self._run, self._all, client.port.server_ms)
        self.async_port = AsyncPort(self._arun, self._aall, async_client.port.server_ms)
        self.worker_port = SyncPort(self._send, self._all, client.port.server_ms)

    def wrap(self, client: C) -> C:
        """Return a stand-in for ``client`` whose port is guarded, to create features with."""
        port = self.port if isinstance(client, Client) else self.async_port
        return cast("C", _WithPort(client, port))

    def rejection(self, key: str) -> FencepostError | None:
        """Return the error to raise if the server of ``key`` is known to be down."""
        found = self._breakers.failing.get(self._server_of(key))
        if found is None or not found[0].open:
            return None
        error = Unavailable(f"the server is down, so nothing was sent. Last error: {self._reason}")
        return translate(error, self._timed_out)

    @contextlib.contextmanager
    def guarding(self, key: str) -> Iterator[None]:
        """Apply the breaker to a block that reaches the server of ``key`` without a port."""
        if rejection := self.rejection(key):
            raise rejection
        start = monotonic()
        try:
            yield
        except FencepostError as error:
            raise self._failed(command("EXISTS", key), error, start) from error.__cause__

    def _run(self, call: Call[Any]) -> Any:
        if self._breakers.failing and (error := self.rejection(_key(call))):
            raise error
        return self._send(call)

    def _send(self, call: Call[Any]) -> Any:
        start = monotonic()
        try:
            reply = self.client.transport().run(call)
        except FencepostError as error:
            raise self._failed(call, error, start) from error.__cause__
        if self._breakers.failing:
            self._succeeded(_key(call))
        return reply

    async def _arun(self, call: Call[Any]) -> Any:
        if self._breakers.failing and (rejection := self.rejection(_key(call))):
            raise rejection
        start = monotonic()
        try:
            return await self._async_client.transport().run(call)
        except FencepostError as error:
            raise self._failed(call, error, start) from error.__cause__

    def _all(self, calls: Sequence[Call[Any]], return_exceptions: bool) -> list[Any]:
        start, (admitted, rejected) = monotonic(), self._admit(calls)
        replies = self.client.transport().all(admitted, True)
        return self._collect(admitted, replies, rejected, start, return_exceptions)

    async def _aall(self, calls: Sequence[Call[Any]], return_exceptions: bool) -> list[Any]:
        start, (admitted, rejected) = monotonic(), self._admit(calls)
        replies = await self._async_client.transport().all(admitted, True)
        return self._collect(admitted, replies, rejected, start, return_exceptions)

    def _admit(self, calls: Sequence[Call[Any]]) -> tuple[Sequence[Call[Any]], dict[int, Any]]:
        """Return the calls to send, and the errors of the others by position."""
        if not self._breakers.failing:
            return calls, {}
        errors = {i: error for i, call in enumerate(calls) if (error := self.rejection(_key(call)))}
        return [call for index, call in enumerate(calls) if index not in errors], errors

    def _collect(
        self,
        calls: Sequence[Call[Any]],
        replies: list[Any],
        rejected: dict[int, Any],
        start: float,
        return_exceptions: bool,
    ) -> list[Any]:
        results = [
            self._failed(call, reply, start) if isinstance(reply, FencepostError) else reply
            for call, reply in zip(calls, replies, strict=True)
        ]
        for index, error in rejected.items():
            results.insert(index, error)
        for result in () if return_exceptions else results:
            if isinstance(result, BaseException):
                raise result
        return results

    def _failed(self, call: Call[Any], error: FencepostError, start: float) -> FencepostError:
        now = monotonic()
        timed_out = now - start >= 0.9 * self.client.wire_options.timeout
        # One connection that was reset is no evidence of an outage.
        if type(error) is Unavailable or (timed_out and isinstance(error, OutcomeUnknown)):
            self._reason, self._timed_out = str(error), timed_out
            if self._breakers.failed([_key(call)], now, 0):
                log.warning("Django's calls fail at once until the server is back: %s", error)
            try:
                self._probe.start()
            except RuntimeError:  # Without the thread, nothing would close the breaker.
                self._breakers.failing.clear()
        return translate(error, timed_out)

    def _succeeded(self, key: str) -> None:
        if self._breakers.succeeded(key):
            log.info("the server at %s is back", self.client.location)

    def _probe_servers(self) -> float | None:
        for _, key in [*self._breakers.failing.values()]:
            try:
                self.client.transport().run(command("EXISTS", key, resend=True))
            except FencepostError as error:  # Callers should see any other error themselves.
                if type(error) in (Unavailable, OutcomeUnknown):
                    continue
            self.before_recovery(self.client.port)
            self._succeeded(key)
        return _PROBE_INTERVAL if self._breakers.failing else None

    def _server_of(self, key: str) -> object:
        return endpoint_for_key(self.client.endpoint, key)


class _WithPort:
    """Forwards every attribute except ``port`` to a client."""

    def __init__(self, client: Client | AsyncClient, port: SyncPort | AsyncPort) -> None:
        self._wrapped, self.port = client, port

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)


def _key(call: Call[Any]) -> str:
    return str(call.keys[0] if call.keys else call.args[1] if len(call.args) > 1 else "")
