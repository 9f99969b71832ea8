"""Remove the keys that crashed holders leave behind.

The record of a lease has no TTL, so that eviction cannot remove it. An expired record blocks nobody,
and the next holder of its lock replaces it. Sweeping only frees the memory of locks that are never
used again.

Each lock has its own cluster slot, so no script could maintain an index of all locks. The processes
that use locks take turns to advance one SCAN instead. Its cost does not grow with their number.
"""

import re
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final

from fencepost._core import commands
from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread, FailureLog
from fencepost._core.keys import escape, escape_glob, lock_keys_from_stored, lock_sweep_keys
from fencepost._core.port import Port, run_sync
from fencepost._core.sync import SyncPort
from fencepost.errors import Denied, FencepostError, Overloaded, ServerError
from fencepost.lock.protocol import ms
from fencepost.lock.scripts import SWEEP, SWEEP_SHARE
from fencepost.observe import Hook
from fencepost.wire.factory import open_sync
from fencepost.wire.sharing import Peers
lazy from fencepost.wire.address import Endpoint
lazy from fencepost.wire.options import WireOptions

FIRST_DELAY = 1.0
"""Seconds before a client's first sweep, so that a short-lived client opens no extra connection."""
INTERVAL = 10.0
_CLEAN_INTERVALS: Final = 6  # The pause after a turn that saw every key and removed none.
_PAGES_PER_TURN: Final = 20
_PAGE_SIZE: Final = 500
_CLOSE_TIMEOUT: Final = 0.25
_KEY: Final = re.compile(r"(lock|semaphore|rwlock):([^}]+)\}:([hl])")


async def sweep_page(io: Port, namespace: str, cursor: bytes) -> tuple[bytes, int]:
    """Sweep one page of keys. Return the next cursor and the number of locks that were removed."""
    prefix = f"{{{escape(namespace)}:"
    pattern = escape_glob(prefix) + "*}:[hl]"
    scan = commands.read("SCAN", cursor, "MATCH", pattern, "COUNT", _PAGE_SIZE)
    cursor, found = await io.run(scan)
    calls = []
    for key in found:
        if match := _KEY.fullmatch(key.decode(errors="replace"), len(prefix)):
            kind, name, suffix = match.groups()
            keys = lock_keys_from_stored(namespace, name, kind)
            if kind != "lock":
                calls.append(SWEEP_SHARE((keys.lock, keys.ends)))
            elif suffix == "h":
                calls.append(SWEEP((keys.record,)))
    # A key that fencepost did not write must not stop the scan.
    replies = await io.all(calls, return_exceptions=True) if calls else []
    return cursor, replies.count(1)


async def sweep_all(io: Port, namespace: str) -> int:
    """Sweep the whole keyspace, and return the number of locks that were removed."""
    cursor, total = await sweep_page(io, namespace, b"0")
    while cursor != b"0":
        cursor, removed = await sweep_page(io, namespace, cursor)
        total += removed
    return total


async def take_turn(io: Port, namespace: str) -> bool:
    """Advance the shared scan, unless another process has done so within ``INTERVAL``.

    Returns:
        Whether this turn scanned the whole keyspace and found nothing to remove.
    """
    pause_key, cursor_key = lock_sweep_keys(namespace)
    with suppress(Overloaded):  # A full server rejects this write, but it needs the sweep.
        if not await io.run(commands.raw("SET", pause_key, 1, "NX", "PX", ms(INTERVAL))):
            return False
    # After an error the next turn starts again, since a failover can make the cursor invalid.
    cursor = await io.run(commands.raw("GETDEL", cursor_key)) or b"0"
    clean = cursor == b"0"
    for _ in range(_PAGES_PER_TURN):
        cursor, removed = await sweep_page(io, namespace, cursor)
        clean = clean and not removed
        if cursor == b"0":
            return clean
    await io.run(commands.raw("SET", cursor_key, cursor))
    return False


@dataclass(eq=False, repr=False)
class Sweeper:
    """Sweeps the servers of one client or quorum in a thread, which cannot delay a renewal."""

    endpoints: Sequence[Endpoint]
    options: WireOptions
    namespace: str
    peers: Peers | None = None

    def __post_init__(self) -> None:
        self._due = clock() + FIRST_DELAY
        self._failure_log = FailureLog("sweeping expired leases", interval=3600.0)
        self._thread = BackgroundThread("fencepost-lease-sweeper", self._step)

    def start_if_due(self) -> None:
        """Take a turn in the background. The renewer calls this while locks are in use."""
        if clock() >= self._due:
            self._due = clock() + INTERVAL
            with suppress(RuntimeError):  # No thread can be started now.
                self._thread.start()

    def stop(self) -> None:
        """End the current turn."""
        self._thread.stop(_CLOSE_TIMEOUT)

    def close(self) -> None:
        """Stop sweeping."""
        self._thread.close(_CLOSE_TIMEOUT)

    def _step(self) -> None:
        clean_servers = 0
        for endpoint in self.endpoints:
            if self._thread.stopping:
                return
            try:
                with closing(open_sync(endpoint, self.options, Hook(), peers=self.peers)) as server:
                    port = SyncPort(server.run, server.all, server.server_ms)
                    if run_sync(take_turn(port, self.namespace)):
                        clean_servers += 1
            except (ServerError, Denied) as error:
                self._failure_log.failed(error)
            except FencepostError:
                pass  # The renewer reports outages, and the next turn tries again.
        if clean_servers == len(self.endpoints):
            self._due = clock() + _CLEAN_INTERVALS * INTERVAL
