"""Caches on the shared server, in a namespace of their own."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

from fencepost import Client
from support.adapters.cache import CacheFace

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator


@pytest.fixture
async def make(
    kind: str, server_url: str, namespace: str
) -> AsyncIterator[Callable[..., CacheFace]]:
    """Makes caches of either face; each of its own client, all on the same keys."""
    made: list[CacheFace] = []

    def one(name: str = "products", **options: Any) -> CacheFace:
        made.append(CacheFace(kind, server_url, namespace, name, **options))
        return made[-1]

    yield one
    for face in made:
        await face.close()


@pytest.fixture
def open_client(namespace: str, server_url: str) -> Iterator[Callable[..., Client]]:
    """Opens clients of threads, all on the same keys; on the shared server unless they are given another."""
    with ExitStack() as stack:
        yield lambda url=server_url, **more: stack.enter_context(
            Client.from_url(url, namespace=namespace, **more)
        )
