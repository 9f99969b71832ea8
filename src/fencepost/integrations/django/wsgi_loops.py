"""An async client for a process in which each async view gets an event loop of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, TypeVar

from asgiref.sync import AsyncToSync

from fencepost import AsyncClient, Client, FencepostError
from fencepost.port import Call
from fencepost.wire.transport import AsyncTransport

T = TypeVar("T")


class DjangoAsyncClient(AsyncClient):
    """Borrows the connections of ``sync_client`` on the short-lived loops of ``async_to_sync``."""

    sync_client: Client

    def _open(self, loop: asyncio.AbstractEventLoop) -> AsyncTransport:
        transport = super()._open(loop)  # It has not connected yet.
        if loop in getattr(AsyncToSync, "loop_thread_executors", ()):
            transport = self._servers[loop] = _ThreadedTransport(self.sync_client)
        return transport


class _ThreadedTransport(AsyncTransport):
    def __init__(self, client: Client) -> None:
        self._client = client

    async def run(self, call: Call[T]) -> T:
        return await asyncio.to_thread(self._client.transport().run, call)

    async def all(self, calls: Sequence[Call[T]], return_exceptions: bool = False) -> list[T]:
        return await asyncio.to_thread(self._client.transport().all, calls, return_exceptions)

    async def retry(
        self, call: Call[T], error: FencepostError | None, start: float | None = None
    ) -> T:
        return await self.run(call)  # try_send() never sends, so this is the first attempt.

    def try_send(self, call: Call[T], shared: bool = False) -> None:
        return None

    def _try_send_all(self, calls: Sequence[Call[Any]]) -> Sequence[None]:
        return [None] * len(calls)

    def server_ms(self) -> float:
        return self._client.transport().server_ms()

    async def aclose(self) -> None:
        """Do nothing, because the sync client owns the connections."""

    def close_nowait(self) -> None:
        """Do nothing, because the sync client owns the connections."""

    def forget(self) -> None:
        """Do nothing, because the sync client owns the connections."""
