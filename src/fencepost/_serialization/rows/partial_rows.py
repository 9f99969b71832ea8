"""Find the attributes that an SQLAlchemy row lacks, and tell the user how to load them.

A ``state`` is SQLAlchemy's ``InstanceState`` of a row.
"""

import functools
import sys
from collections.abc import Iterable
from typing import Any, Final

from fencepost._core.load_warnings import warn_after_load

_EAGER: Final = ("joined", "selectin", "subquery", "immediate", False)
_NEVER_LAZY: Final = ("raise", "write_only", "dynamic")
_reported_missing: Final[set[tuple[type, str]]] = set()


def missing_columns(state: Any) -> set[str]:
    """Return the columns of a saved row that have expired, or that its insert has left unset."""
    missing = default_columns(state.mapper)[0] - state.dict.keys()
    # load_only() and defer() leave a loader for each column that they omit.
    return missing.difference(state.callables) if missing and state.has_identity else set()


def omitted_by_copy(state: Any, fields: Iterable[str]) -> set[str]:
    """Return what ``split`` would load, but a copy in no session has lacked since it was stored."""
    stored = getattr(state, "fencepost_stored", None)
    if stored is None or state.session_id:
        return set()
    unloaded: set[str] = state.unloaded.intersection(to_load(state, fields))
    return unloaded.difference(stored, _never_loaded(state.mapper))


@functools.lru_cache(maxsize=1024)
def _never_loaded(mapper: Any) -> set[str]:
    """Return the attributes that even a row in a session does not load when they are read."""
    links = {link.key for link in mapper.relationships if link.lazy in _NEVER_LAZY}
    return links | default_columns(mapper)[1]


def to_load(state: Any, fields: Iterable[str]) -> list[str]:
    """Return the expired columns and the declared ``fields`` that a row does not hold."""
    links, loaded = state.mapper.relationships, state.dict
    expired = [name for name in state.expired_attributes if name not in links]
    unloaded = [name for name in (*expired, *fields) if name not in loaded]
    # Following two-way relationships could load the whole database.
    return [name for name in unloaded if not (name in links and links[name].back_populates)]


def handle_unloaded(error: BaseException) -> bool:
    """Return whether an error means that a row cannot or may not load an attribute.

    The second case is logged once.
    """
    if "sqlalchemy.orm" not in sys.modules:
        return False
    from sqlalchemy.exc import InvalidRequestError
    from sqlalchemy.orm.exc import DetachedInstanceError

    if isinstance(error, InvalidRequestError):
        _warn_of_forbidden_load(str(error))
    return isinstance(error, DetachedInstanceError | InvalidRequestError)


@functools.lru_cache(maxsize=1024)
def _warn_of_forbidden_load(error: str) -> None:
    warn_after_load("write_through has saved a row, but cannot cache it: %s", error)


@functools.lru_cache(maxsize=1024)
def default_columns(mapper: Any) -> tuple[set[str], set[str]]:
    """Return the columns that a query loads by default, and the ``query_expression()`` names."""
    columns = {name: column for name, column in mapper.column_attrs.items() if not column.deferred}
    expressions = {
        name
        for name, column in mapper.column_attrs.items()
        if ("query_expression", True) in column.strategy_key
    }
    return columns.keys() - expressions, expressions


def warn_of_missing_columns(state: Any) -> None:
    """Log that a row lacks columns which a refresh can supply, unless each has been logged."""
    missing = missing_columns(state)
    if not (missing and _is_news(state, missing - omitted_by_copy(state, ()))):
        return
    mapper = state.mapper
    # Other writes need the earlier columns. A refresh without names would drop lazy relationships.
    columns = default_columns(mapper)[0]
    names = sorted(name for name in columns if (state.class_, name) in _reported_missing)
    names += [link.key for link in mapper.relationships if _needs_refresh(state, link)]
    warn_after_load(
        "a %s row for a cache or a job lacks the columns %s, as it can after a flush or a commit. "
        "Its copies can raise for them, and write_through does not cache it; after that step, call "
        "session.refresh(row, %s), with await on an AsyncSession. "
        "Also load any relationship that it lacks and its readers use",
        state.class_.__name__,
        ", ".join(sorted(missing)),
        names,
    )


def _needs_refresh(state: Any, link: Any) -> bool:
    """Return whether readers would miss a relationship, or get that of an old foreign key."""
    if link.key not in state.dict:
        return link.lazy in _EAGER
    return not link.uselist and link.lazy != "noload"  # A collection would lose its query's filter.


def warn_of_partial_copy(state: Any, omitted: set[str]) -> None:
    """Log that ``write_through`` has refused a copy, unless each attribute has been logged."""
    if _is_news(state, {f"copy.{name}" for name in omitted}):
        warn_after_load(
            "write_through does not cache a copy of a %s row from a cache or a job, because it lacks "
            "%s; write a row that a session has loaded instead",
            state.class_.__name__,
            ", ".join(sorted(omitted)),
        )


def _is_news(state: Any, names: set[str]) -> bool:
    """Mark attributes of a row's class as reported, and return whether any was not yet."""
    new = {(state.class_, name) for name in names} - _reported_missing
    _reported_missing.update(new)
    return bool(new)
