"""The fault-injecting proxy of ``fencepost.testing``, in front of a ``ServerProcess``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fencepost.testing import proxy
from fencepost.testing.frames import parse_request, split
from fencepost.testing.proxy import WAIT_TIMEOUT, LoopThread

if TYPE_CHECKING:
    from support.servers.valkey import ServerProcess

__all__ = ["WAIT_TIMEOUT", "LoopThread", "Proxy", "parse_request", "split"]


class Proxy(proxy.Proxy):
    """A proxy to ``server``. The options are those of ``LoopThread``."""

    def __init__(self, server: ServerProcess, **options: Any) -> None:
        super().__init__(server.unix_url, **options)
