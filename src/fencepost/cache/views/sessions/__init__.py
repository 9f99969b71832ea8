"""Recognize database sessions. SQLAlchemy is imported only if the application has imported it.

- ``listeners`` follows the statements of loaders, and dates the rows of sessions.
- ``observers`` keeps those dates, collects what one loader does, and names its uncommitted changes.
- ``sqlalchemy`` has the views, which read those records.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any, Final

from fencepost import _transactions as transactions
from fencepost._serialization.rows.orm_rows import note_session
from fencepost.cache.views.view import SourceView
from fencepost.errors import Refused

_ADAPTER: Final = f"{__name__}.sqlalchemy"


def track_sessions() -> bool:
    """Observe SQLAlchemy's transactions from now on, and return whether SQLAlchemy is in use."""
    transactions.track()
    if not transactions.sqlalchemy_adapter():
        return False
    import fencepost.cache.views.sessions.sqlalchemy  # noqa: F401

    return True


@functools.lru_cache(maxsize=1024)
def view_factory(kind: type) -> Callable[[Any], SourceView] | None:
    """Return the function that gives the view of an instance, or None if ``kind`` is no session."""
    if SourceView in kind.__mro__:
        return lambda view: view
    if not track_sessions():
        return None
    from fencepost.cache.views.sessions.sqlalchemy import factory_for

    return factory_for(kind)


def earlier_rows(view: SourceView | None) -> Any:
    """Return the ``LoadObserver`` for a load that starts now, or None without SQLAlchemy."""
    if _ADAPTER not in sys.modules and not ("sqlalchemy" in sys.modules and track_sessions()):
        return None
    return _observer_class()(view)


@functools.cache
def _observer_class() -> Callable[[SourceView | None], Any]:
    from fencepost.cache.views.sessions.sqlalchemy import LoadObserver

    return LoadObserver


def view_of(session: object) -> SourceView:
    """Return the view of a session.

    Raises:
        Refused: The object is not a session.
    """
    kind: type = type(session)
    if (factory := view_factory(kind)) is None:
        raise Refused(
            "session must be an SQLAlchemy session or connection, or a SourceView, "
            f"got {kind.__name__}"
        )
    note_session(session)
    return factory(session)
