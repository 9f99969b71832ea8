"""Ports that raise redis-py's errors too, and that fail at once while their server is down.

A call without a fallback still waits, until one such call has been refused for ``reconnect_timeout``
or has got no reply within ``timeout``. The client's health record does the rest.
"""

from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from types import SimpleNamespace
from typing import Any, Protocol, cast

from fencepost import AsyncClient, Client
from fencepost._core.aio import AsyncPort
from fencepost._core.sync import SyncPort
from fencepost.errors import FencepostError
from fencepost.integrations.django.translation import prepare, translate, translating
from fencepost.port import Call


class Copies(Protocol):
    """The near cache of an alias, as a guard uses it."""

    def after_calls(self, calls: Sequence[Call[Any]]) -> None:
        """Drop what some calls may have changed, whether or not they have succeeded."""

    def clear(self) -> None:
        """Drop everything."""


class Guard:
    """The ports of a sync and an async client that share a health record.

    Attributes:
        port: The guarded sync port.
        async_port: The guarded async port.
        fallback_ports: The same two for callers that have a fallback, and so never wait.
        worker_port: A sync port that always tries.
        check_owed: Raises if a call would read a value whose deletion is owed.
        near_caches: The near caches on this server, by their settings.
    """

    def __init__(self, client: Client, async_client: AsyncClient) -> None:
        self.client, self._async_client, self.health = client, async_client, client._health
        prepare()
        self.check_owed: Callable[[Call[Any]], None] = lambda _: None
        self.near_caches: dict[object, Copies] = {}
        self.port, self.async_port = self._ports(fallback=False)
        self.fallback_ports = self._ports(fallback=True)
        self.worker_port = SyncPort(self._send, partial(self._all, False), client.port.server_ms)

    def wrap[C: (Client, AsyncClient)](self, client: C) -> C:
        """Return a stand-in for ``client`` whose port is guarded, to create features with."""
        port = self.port if isinstance(client, Client) else self.async_port
        barrier = partial(self._barrier, client)
        return cast("C", _StandIn(client, port=port, _health=self.health, _barrier=barrier))

    def _barrier(self, client: Client | AsyncClient, copies: Any, key: str) -> object:
        """Guard a replication barrier, whose connections bypass the port."""
        with translating():
            barrier = client._barrier(copies, key)

        def ready(key: str) -> Any:
            if rejection := self.rejection(key):
                raise rejection
            return barrier.ready(key)

        run = _translated if isinstance(client, Client) else _translated_async
        return SimpleNamespace(ready=partial(run, ready), confirm=partial(run, barrier.confirm))

    def rejection(self, key: str) -> FencepostError | None:
        """Return the error to raise if the server of ``key`` is known to be down."""
        outage = self.health.outage(key)
        return None if outage is None else translate(outage.rejection(), outage.timed_out)

    def _ports(self, fallback: bool) -> tuple[SyncPort, AsyncPort]:
        run, run_all = partial(self._run, fallback), partial(self._all, fallback)
        arun, arun_all = partial(self._arun, fallback), partial(self._aall, fallback)
        return (
            SyncPort(run, run_all, self.client.port.server_ms),
            AsyncPort(arun, arun_all, self._async_client.port.server_ms),
        )

    def _prepare(self, call: Call[Any], fallback: bool) -> Call[Any]:
        """Mark a call that the transport must reject in an outage."""
        outage = self.health.outage(_key(call)) if self.health.failing else None
        if fallback or (outage is not None and outage.confirmed):
            call.fallback = True
        if self.health.failing and not (outage is not None and call.fallback):
            self.check_owed(call)
        return call

    def _run(self, fallback: bool, call: Call[Any]) -> Any:
        if self.health.failing:
            self._prepare(call, fallback)
        elif fallback:  # A hit saves the call above.
            call.fallback = True
        return self._send(call)

    def _send(self, call: Call[Any]) -> Any:
        start = monotonic()
        try:
            return self.client._transport().run(call)
        except FencepostError as error:
            raise self._translate(call, error, start) from error.__cause__
        finally:
            if self.near_caches:
                self._after_calls((call,))

    async def _arun(self, fallback: bool, call: Call[Any]) -> Any:
        start = monotonic()
        try:
            return await self._async_client._transport().run(self._prepare(call, fallback))
        except FencepostError as error:
            raise self._translate(call, error, start) from error.__cause__
        finally:
            if self.near_caches:
                self._after_calls((call,))

    def _all(self, fallback: bool, calls: Sequence[Call[Any]], keep_errors: bool) -> list[Any]:
        start, calls = monotonic(), [self._prepare(call, fallback) for call in calls]
        try:
            replies = self.client._transport().all(calls, True)
        finally:
            self._after_calls(calls)
        return self._collect(calls, replies, start, keep_errors)

    async def _aall(
        self, fallback: bool, calls: Sequence[Call[Any]], keep_errors: bool
    ) -> list[Any]:
        start, calls = monotonic(), [self._prepare(call, fallback) for call in calls]
        try:
            replies = await self._async_client._transport().all(calls, True)
        finally:
            self._after_calls(calls)
        return self._collect(calls, replies, start, keep_errors)

    def _after_calls(self, calls: Sequence[Call[Any]]) -> None:
        for near in [*self.near_caches.values()]:  # Another thread may add one.
            near.after_calls(calls)

    def _collect(
        self, calls: Sequence[Call[Any]], replies: list[Any], start: float, keep_errors: bool
    ) -> list[Any]:
        results = [
            self._translate(call, reply, start) if isinstance(reply, FencepostError) else reply
            for call, reply in zip(calls, replies, strict=True)
        ]
        for result in () if keep_errors else results:
            if isinstance(result, BaseException):
                raise result
        return results

    def _translate(self, call: Call[Any], error: FencepostError, start: float) -> FencepostError:
        outage = self.health.outage(_key(call))
        timed_out = monotonic() - start >= 0.9 * self.client._wire_options.timeout
        return translate(error, timed_out or (outage is not None and outage.timed_out))


class _StandIn:
    """Forwards to a client every attribute except the given ones."""

    def __init__(self, client: Client | AsyncClient, **replaced: object) -> None:
        self._wrapped = client
        vars(self).update(replaced)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)


def _translated(step: Callable[..., Any], *args: object) -> Any:
    with translating():
        return step(*args)


async def _translated_async(step: Callable[..., Any], *args: object) -> Any:
    with translating():
        return await step(*args)


def _key(call: Call[Any]) -> str:
    return str(call.keys[0] if call.keys else call.args[1] if len(call.args) > 1 else "")
