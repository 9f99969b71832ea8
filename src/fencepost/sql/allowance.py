"""Gives slow application code more time than the limit of ``fencepost.sql.idle``.

The database cannot distinguish a frozen process from a hook or a ``save_many`` that waits for another
service. Code that has lost its transaction therefore runs again at once, with twice the time that it
took. That loss is never evidence against a change.

All processes share this time through one row per journal in the fence table:

- A loss gives only an *estimate*, because the process may have been frozen. A quick run soon ends it.
- A slow run that commits gives a *measurement*. Quick runs halve it again, once per minute.

The row only saves repeats, so it is written on a best-effort basis. Earlier releases never read it.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, bindparam, select, update
from sqlalchemy.exc import SQLAlchemyError

from fencepost._core import forks
from fencepost.errors import Unavailable
from fencepost.journal import deadlines
from fencepost.sql import dialects, idle
from fencepost.sql.fence import fences

T = TypeVar("T")
Transact = Callable[[Callable[[Connection], Any]], Awaitable[Any]]
log = logging.getLogger("fencepost")

ESTIMATE_HOLD = 20.0
"""The seconds for which quick runs leave an estimate unchanged. The slow batch needs it first."""
MEASUREMENT_HOLD = 60.0
CACHE_TTL = 1.0
_NEARLY: Final = 0.9  # The database's timer starts a little earlier than ours.
_MAX_ATTEMPTS: Final = 4
_MAX_GROWTH: Final = 8  # A process that resumes after an hour must not get a limit of hours.
# The columns hold the milliseconds, the Unix time of the write, and 1 for a measurement.
_READ: Final = select(*fences.c["fence", "epoch", "shards"]).where(
    fences.c.scope == bindparam("name")
)


class IdleTimeout(Exception):
    """The database ended a transaction while application code ran. No change is at fault."""


class _Shared(NamedTuple):
    """The content of a journal's row."""

    seconds: float = 0.0
    written_at: float = 0.0
    is_measured: bool = False

    def columns(self) -> dict[str, int]:
        return {
            "fence": round(self.seconds * 1000),
            "epoch": int(self.written_at),
            "shards": int(self.is_measured),
        }

    @property
    def may_fall(self) -> bool:
        hold = MEASUREMENT_HOLD if self.is_measured else ESTIMATE_HOLD
        return time.time() - self.written_at >= hold


_cache: Final[WeakKeyDictionary[Dialect, dict[str, tuple[float, _Shared]]]] = WeakKeyDictionary()
_current: Final[ContextVar[Allowance | None]] = ContextVar("fencepost_allowance", default=None)
_running: Final[set[Allowance]] = set()
forks.after_fork(_running.clear)


class Allowance:
    """The idle time of one save to a journal's database, across its attempts.

    Args:
        journal: The journal's scope.
        transact: Runs a write transaction on the journal's database.
    """

    def __init__(self, journal: str, transact: Transact) -> None:
        self.journal = journal
        self._row = f"slow:{journal}"[:255]
        self._transact = transact
        self._shared = _Shared()
        self._is_prefetched = False
        self._limit = idle.LIMIT
        self._estimate = 0.0
        self._overran_at = -math.inf
        self._started: float | None = None
        self._longest: float | None = None

    async def prefetch(self, dialect: Dialect) -> None:
        """Read the journal's row now, so that ``start`` does not read in the application's transaction."""
        self._is_prefetched = True
        with contextlib.suppress(Exception):  # The save itself reports an outage.
            cached = _cached(dialect, self._row)
            self._shared = cached or await self._transact(partial(_read, self._row))

    async def run(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call ``attempt``, and again with more time whenever it raises ``IdleTimeout``.

        Raises:
            Unavailable: Every attempt was too slow. Nothing was applied.
        """
        token = _current.set(self)
        _running.add(self)
        try:
            return await self._repeat(attempt)
        finally:
            _running.discard(self)
            _current.reset(token)

    async def _repeat(self, attempt: Callable[[], Awaitable[T]]) -> T:
        for _ in range(_MAX_ATTEMPTS):
            self._longest = None
            try:
                result = await attempt()
            except IdleTimeout:
                await self._record_loss()
            else:
                await self._record_success()
                return result
        raise Unavailable(
            f"the application's code lost its transaction {_MAX_ATTEMPTS} times, the last time "
            f"after {self._limit:.0f} s without a statement; nothing was applied"
        )

    def start(self, connection: Connection) -> None:
        """Raise the transaction's limit as needed. Call it after the wait for other flushers."""
        if not self._is_prefetched:
            self._shared = _cached(connection.dialect, self._row) or _read(self._row, connection)
        expected = [other._expected() for other in self._others()]  # noqa: SLF001
        self._limit = max(idle.LIMIT, self._estimate, self._shared.seconds, *expected)
        if self._limit > idle.LIMIT:
            idle.extend(connection, self._limit)
        self._started = time.monotonic()

    def stop(self) -> bool:
        """Record the time since ``start``. Return whether the transaction may have ended."""
        elapsed = self._elapsed()
        self._started = None
        self._longest = max(self._longest or 0.0, elapsed)
        if elapsed < _NEARLY * self._limit:
            return False
        self._estimate = self._needed
        self._overran_at = time.monotonic()
        return True

    def others_are_slow(self) -> bool:
        """Return whether another thread or task of this process is in the journal's slow code."""
        return any(other._is_slow() for other in self._others())  # noqa: SLF001

    def _others(self) -> list[Allowance]:
        same_journal = (each for each in _running.copy() if each.journal == self.journal)
        return [each for each in same_journal if each is not self]

    def _elapsed(self) -> float:
        started = self._started
        return 0.0 if started is None else time.monotonic() - started

    def _is_slow(self) -> bool:
        """Return whether the code is about to be repeated, or is slow without appearing to hang."""
        if time.monotonic() - self._overran_at < idle.LIMIT:
            return True
        return 0.1 * idle.LIMIT < self._elapsed() < _MAX_GROWTH * self._limit

    def _expected(self) -> float:
        """Return the limit for another save of this process, which evidently is not frozen."""
        longest = _MAX_GROWTH * self._limit
        return longest if _NEARLY * self._limit <= self._elapsed() < longest else self._estimate

    @property
    def _needed(self) -> float:
        return min(2 * (self._longest or 0.0), _MAX_GROWTH * self._limit)

    async def _record_loss(self) -> None:
        deadlines.postpone(self._longest or 0.0)
        log.warning(
            "%s: the database ended a transaction after %.0f s without a statement; the process "
            "was frozen or the application's code is slow, so it runs again with %.0f s",
            *(self.journal, self._limit, self._estimate),
        )
        await self._store(_write, _Shared(self._estimate, time.time()))

    async def _record_success(self) -> None:
        # Only a loss raises the usual limit. A slow database must not.
        if self._longest is None or self._limit <= idle.LIMIT:
            return
        shared = self._shared
        kept = shared.seconds / 2 if shared.is_measured else 0.0
        measured = _Shared(max(self._needed, kept), time.time(), is_measured=True)
        if self._needed > (shared.seconds if shared.is_measured else idle.LIMIT):
            await self._store(_write, measured)
        elif shared.may_fall or (self._estimate and not shared.is_measured):
            await self._store(partial(_replace, shared), measured)

    async def _store(self, write: Callable[[str, _Shared, Connection], None], new: _Shared) -> None:
        with contextlib.suppress(Exception), dialects.brief_lock_waits():
            await self._transact(partial(write, self._row, new))


@contextlib.contextmanager
def application_code(connection: Connection) -> Iterator[None]:
    """Give the current allowance to a block that may call the application.

    Raises:
        IdleTimeout: The block has lost the transaction.
    """
    allowance = _current.get()
    if allowance is None or connection.dialect.name == "sqlite":
        yield
        return
    allowance.start(connection)
    try:
        yield
    except BaseException as error:
        # A cancellation closes the connection too, and it must not start another attempt.
        if allowance.stop() and isinstance(error, Exception) and _is_disconnected(connection):
            raise IdleTimeout from error
        raise
    if allowance.stop() and _is_disconnected(connection):
        raise IdleTimeout


def _is_disconnected(connection: Connection) -> bool:
    with contextlib.suppress(SQLAlchemyError):
        connection.exec_driver_sql("SELECT 1").close()
    return connection.invalidated


def _cached(dialect: Dialect, row: str) -> _Shared | None:
    read_at, shared = _cache.get(dialect, {}).get(row, (-math.inf, None))
    return shared if time.monotonic() - read_at < CACHE_TTL else None


def _read(row: str, connection: Connection) -> _Shared:
    found = connection.execute(_READ, {"name": row}).first()
    shared = _Shared(found[0] / 1000, found[1], bool(found[2])) if found else _Shared()
    _cache.setdefault(connection.dialect, {})[row] = time.monotonic(), shared
    return shared


def _write(row: str, new: _Shared, connection: Connection) -> None:
    upsert = dialects.upsert(connection, fences, ["scope"], [*new.columns()])
    connection.execute(upsert, {"scope": row, **new.columns()})
    _cache.get(connection.dialect, {}).pop(row, None)


def _replace(old: _Shared, row: str, new: _Shared, connection: Connection) -> None:
    """Lower the limit, unless another process has met slow code since ``old`` was read."""
    connection.execute(update(fences).filter_by(scope=row, **old.columns()).values(new.columns()))
    _cache.get(connection.dialect, {}).pop(row, None)
