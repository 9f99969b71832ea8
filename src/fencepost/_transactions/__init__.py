"""The transactions that the application has open when it calls fencepost.

Nothing may escape such a transaction, so work that must follow it waits for its end. That work stays on
the caller's thread, because another thread would lack the caller's tenant and its connection's settings.

``base`` holds the waiting work. ``django`` and ``sqlalchemy`` find the transactions and report their
ends, and ``statements`` recognizes their writes. Neither library is imported unless the process has it.
"""

from __future__ import annotations

import asyncio
import functools
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent import futures
from operator import methodcaller
from typing import Any, Final

from fencepost._core.aio import run_to_end, running_loop
from fencepost._core.port import Port
from fencepost._transactions import django
from fencepost._transactions.base import Step, Transaction, Usage, tick, watching

__all__ = ["Step", "Transaction", "Watch", "around", "of_caller", "of_others", "run_on", "track"]
_LOOP_WAIT: Final = 1.0
_has_watch: Final = methodcaller("watch")
_loaded: Any = None


class _Thread(threading.local):
    modules = 0
    """How many modules the process had when this thread last searched for transactions."""


_thread: Final = _Thread()


def track() -> None:
    """Observe the transactions of the libraries that the process has imported, from now on."""
    django.track()
    sqlalchemy_adapter()


def sqlalchemy_adapter() -> Any:
    """Return the module ``sqlalchemy`` of this package, or None without SQLAlchemy 2."""
    version = getattr(sys.modules.get("sqlalchemy"), "__version__", None)
    return version and _adapter_for(version)


@functools.cache
def _adapter_for(version: str) -> Any:
    if version.startswith(("0.", "1.")):
        return None
    import fencepost._transactions.sqlalchemy as adapter

    global _loaded
    _loaded = adapter
    return adapter


def of_caller(io: Port) -> list[Transaction]:
    """Return the open transactions of the code that calls a port, other than those around a test."""
    own, _ = around(io, passed=False)
    return [each for each in own if each.is_real]


def around(io: Port, *, passed: bool = True) -> tuple[list[Transaction], list[Transaction]]:
    """Return the open transactions that the caller has used, and the *passed* ones.

    A passed transaction has outlasted the context that last used it, as one from a sync dependency of
    FastAPI has. It may belong to any request.
    """
    own = django.of_caller(io) if "django.db" in sys.modules else []
    adapter = "sqlalchemy" in sys.modules and (_loaded or sqlalchemy_adapter())
    if not (adapter and adapter.live):
        return own, []
    own += adapter.claimed()
    return own, [each for each in adapter.passed() if each not in own] if passed else []


def of_others() -> list[Transaction]:
    """Return the passed transactions, and those that a coroutine cannot yet tell from passed ones.

    A worker thread keeps its context for a moment after it has woken the coroutine that awaited it.
    """
    if not (_loaded and _loaded.live):
        return []
    found: list[Transaction] = _loaded.in_threads() if running_loop() else _loaded.passed()
    return found


class Watch:
    """Finds the transactions in which the caller writes from now on.

    Until it stops, it adds each SQLAlchemy connection that writes to ``written_to``.

    Attributes:
        has_sent: Whether ``stop()`` has found a statement that writes, even a committed one.
    """

    __slots__ = ("__weakref__", "_began", "_io", "_unflushed", "_usage", "has_sent")

    def __init__(self, io: Port, written_to: set[object] | None = None) -> None:
        self._io = io
        self.has_sent = False
        self._unflushed: dict[Transaction, object] = {}
        # Each lock has a watch, so search only if a session is open or a hook may be missing.
        if _thread.modules != len(sys.modules) or (_loaded and _loaded.live):
            own, passed = around(io)
            self._unflushed = {each: each.unflushed() for each in own + passed}
            _thread.modules = len(sys.modules)
        self._began = tick()
        usage = self._usage = Usage()
        usage.watch = weakref.ref(self)
        usage.written_to = written_to
        watching.set((*filter(_has_watch, watching.get()), usage))

    def stop(self) -> list[Transaction]:
        """Return those that are still open. From now on, they count as the caller's."""
        usage, began = self._usage, self._began
        usage.is_complete, usage.written_to = True, None
        if tick() == began + 1 and not (_loaded and _loaded.live):  # Nobody has written.
            return []
        own, passed = around(self._io)
        if not (own or passed or usage):
            return []
        used = [*own, *usage]
        if not any(each is usage for each in watching.get()):  # It began in another context.
            used += passed
        found = [each for each in used if each.has_written_since(began)]
        # Nothing shows who has changed a row, so a caller that has sent no write is suspected of it.
        self.has_sent = any([*usage.values()])
        if not self.has_sent:
            found += [each for each in own if isinstance(each.unflushed(), int)]
            used += [each for each in passed if each.last_claim < began]
        found += [
            each for each in used if each.unflushed() not in (None, self._unflushed.get(each))
        ]
        usage.clear()
        found = [each for each in dict.fromkeys(found) if each.is_open and each.is_real]
        for each in found:
            each.adopt()
        return found


def run_on(
    loop: asyncio.AbstractEventLoop | None, work: Callable[[], Coroutine[Any, Any, None]]
) -> bool:
    """Run async work at the end of a transaction and wait for it. Return False if that is impossible."""
    if loop is None or not loop.is_running():
        return False
    if (current := running_loop()) is None:
        # The wait has a limit, because the event loop may be waiting for this thread.
        futures.wait([asyncio.run_coroutine_threadsafe(work(), loop)], _LOOP_WAIT)
        return True
    adapter = sqlalchemy_adapter()
    if current is not loop or not (adapter and adapter.can_await()):
        return False
    adapter.await_only(run_to_end(work()))
    return True
