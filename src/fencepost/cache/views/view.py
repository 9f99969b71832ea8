"""The hook through which a cache learns what a loader can see of its database.

A lease protects a load from the changes that follow it. A loader that uses its caller's transaction
can read data from before the lease, or data that is never committed. A ``SourceView`` reports both.
"""

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, Final

from fencepost._transactions import django
from fencepost._transactions.base import tick
from fencepost.cache.views import uncommitted
from fencepost.cache.views.requests import EarlierReads


class SourceView(ABC):
    """A transaction or session as its loader sees it. Pass one to a read as ``session=``.

    The cache calls these methods before and after a load. They must not do I/O. Other callers
    of the cache may call ``has_connection()`` from other threads.
    """

    __slots__ = ()

    @abstractmethod
    def age(self) -> float | None:
        """Return the seconds since the first read of the transaction, or of a retained row.

        Return None if the loader can only read current data, and ``math.inf`` if the age is unknown.
        """

    @abstractmethod
    def has_written(self) -> bool:
        """Return whether the loader can see changes that are not committed."""

    def has_connection(self) -> bool:
        """Return whether the transaction keeps a connection from the pool."""
        return self.age() is not None

    def _explain_writes(self) -> str:
        """Return the cause of ``has_written()`` and its remedy, for a warning."""
        return uncommitted.explanation()

    def _sessions(self) -> list[Any]:
        """Return the ORM sessions whose rows the loader may return."""
        return []

    def _has_attached_row(self) -> bool:
        """Return whether the age is unknown because a detached row has joined an ORM session."""
        return False

    def _earlier_reads(self) -> EarlierReads | None:
        """Return the reads of the loader's request, which may have had no transaction."""
        return None


class _Combined(SourceView):
    def __init__(self, views: list[SourceView]) -> None:
        self._views = views

    def _explain_writes(self) -> str:
        writer = next((view for view in self._views if view.has_written()), self._views[0])
        return writer._explain_writes()  # noqa: SLF001

    def _sessions(self) -> list[Any]:
        return [session for view in self._views for session in view._sessions()]  # noqa: SLF001

    def _has_attached_row(self) -> bool:
        return any(view._has_attached_row() for view in self._views)  # noqa: SLF001

    def _earlier_reads(self) -> EarlierReads | None:
        return next(filter(None, (view._earlier_reads() for view in self._views)), None)  # noqa: SLF001

    def age(self) -> float | None:
        return max((age for view in self._views if (age := view.age()) is not None), default=None)

    def has_written(self) -> bool:
        return any(view.has_written() for view in self._views)

    def has_connection(self) -> bool:
        return any(view.has_connection() for view in self._views)


class _DjangoWriters(SourceView):
    """The Django transactions that have written, in a process without the Django integration."""

    def __init__(self, writers: list[django.OfConnection]) -> None:
        self._writers = writers
        self._began = tick()

    def age(self) -> float | None:
        return None

    def has_written(self) -> bool:
        return any(each.last_statement > self._began for each in self._writers)


class EarlierReadsView(SourceView):
    """The view of a loader about which only some earlier reads are known."""

    def __init__(self, reads: EarlierReads) -> None:
        self._reads = reads

    def age(self) -> float | None:
        """Return None, because no snapshot is known."""
        return None

    def has_written(self) -> bool:
        """Return false. The observer of the load looks for writes."""
        return False

    def _earlier_reads(self) -> EarlierReads | None:
        return self._reads


def combine(views: Iterable[SourceView | None]) -> SourceView | None:
    """Return the view of a loader that uses all of ``views``."""
    found = [view for view in views if view is not None]
    return _Combined(found) if len(found) > 1 else found[0] if found else None


_providers: Final[list[Callable[[], SourceView | None]]] = []


def add_view_provider(provider: Callable[[], SourceView | None]) -> None:
    """Register a function that returns the view of the current thread or task, if it has one.

    This is for frameworks whose transactions are implicit. Every cache calls the function before a
    refresh, in the thread or task that runs the refresh. A hit does not call it.
    """
    if provider not in _providers:
        _providers.append(provider)


def current_view(explicit: SourceView | None) -> SourceView | None:
    """Return the view of a load that starts here, given the view that its caller passed."""
    if _providers:
        return combine([explicit, *(provider() for provider in _providers)])
    if "django.db" in sys.modules and (writers := [t for t in django.of_thread() if t.has_written]):
        return combine([explicit, _DjangoWriters(writers)])
    return explicit
