"""Take SQLAlchemy and SQLModel rows apart, and rebuild them outside a session.

SQLAlchemy is imported only after the application has passed one of its rows or classes.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import types
import weakref
from collections.abc import Collection, Iterator, Mapping
from typing import Any, ClassVar, Final

from fencepost._core import undocumented
from fencepost._core.load_warnings import warn_after_load
from fencepost._core.serialization.partial_rows import (
    default_columns,
    omitted_by_copy,
    to_load,
    warn_of_missing_columns,
)

STATE: Final = "_sa_instance_state"
RESULT_ROWS: Final = {
    "Row": ("sqlalchemy", "Row"),
    "Record": ("asyncpg", "Record"),
    "sqlite3.Row": ("sqlite3", "Row"),
}
_BOOKKEEPING: Final = ("_sa_", "_AssociationProxy")
_checked_mappers: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
log = logging.getLogger("fencepost")


def mapper_of(cls: Any) -> Any:
    """Return the mapper of a mapped class, or None for any other class."""
    manager = vars(cls).get("_sa_class_manager")
    return manager.mapper if manager is not None and manager.is_mapped else None


def attribute_types(cls: Any) -> dict[str, Any]:
    """Return the type of each column and relationship of a mapped class."""
    mapper = mapper_of(cls)
    types = {
        name: getattr(attribute.expression.type, "enum_class", None) or Any
        for name, attribute in mapper.column_attrs.items()
    }
    return types | {name: link.mapper.class_ for name, link in mapper.relationships.items()}


def result_row_tag(cls: Any) -> str | None:
    """Return the stored name of a class of query results: named tuples of SQLAlchemy or a driver."""
    for tag, (module, name) in RESULT_ROWS.items():
        if cls is getattr(sys.modules.get(module), name, None):
            return tag
    return None


@functools.lru_cache(maxsize=1024)
def is_row_class(cls: Any) -> bool:
    """Return whether a class is mapped, or is that of a query's result rows."""
    is_mapping = cls is getattr(sys.modules.get("sqlalchemy"), "RowMapping", None)
    return is_mapping or mapper_of(cls) is not None or result_row_tag(cls) is not None


def with_attributes(row: Any) -> Any:
    """Return an object whose attributes are the columns of any kind of row."""
    if mapper_of(type(row)):
        return row
    if not isinstance(row, Mapping):
        row = dict(zip(undocumented.column_names(row), row, strict=False))
    return types.SimpleNamespace(**{str(name): value for name, value in row.items()})


def split_result_row(row: Any) -> tuple[Any, ...]:
    """Return the column names of a result row, followed by its values."""
    return undocumented.column_names(row), *row


def build_result_row(tag: str, names: tuple[str, ...], *values: Any) -> Any:
    """Rebuild a result row. It raises LookupError if the application does not use its library."""
    if len(names) != len(values):
        raise ValueError("a row needs one name per value")
    return _result_row_factory(tag, names)(values)


@functools.lru_cache(maxsize=1024)
def _result_row_factory(tag: str, names: tuple[str, ...]) -> Any:
    library = sys.modules[RESULT_ROWS[tag][0]]
    if tag == "Row":
        return library.result_tuple(names)
    if tag == "Record":
        positions = _Positions(names)
        return functools.partial(undocumented.asyncpg_record_factory(library), positions)
    # A row of sqlite3 takes its names from a cursor.
    columns = ", ".join('NULL AS "{}"'.format(name.replace('"', '""')) for name in names)
    with contextlib.closing(library.connect(":memory:")) as connection:
        try:
            return functools.partial(library.Row, connection.execute(f"SELECT {columns} LIMIT 0"))
        except library.Error as error:
            raise ValueError(f"invalid column names: {error}") from error


class _Positions(dict[str, int]):
    """The columns of an asyncpg record, which reads their names, even repeated ones, by iterating."""

    def __init__(self, names: tuple[str, ...]) -> None:
        super().__init__((name, position) for position, name in enumerate(names))
        self._names = names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)


def has_related_state(row: Any) -> bool:
    """Return whether a copy of the row's columns alone would show wrong relationships."""
    state = getattr(row, STATE, None)
    return state is not None and any(
        state.has_identity or link.key in vars(row) for link in state.mapper.relationships
    )


def is_pristine(state: Any) -> bool:
    """Return whether a row certainly has just what a query without options would give it.

    SQLAlchemy cannot tell whether a list or dict in a column was changed in place.
    """
    columns, expressions = default_columns(state.mapper)
    for name, value in state.dict.items():
        if name in columns:
            if isinstance(value, dict | list | set):
                return False
        elif not name.startswith(_BOOKKEEPING) and not (value is None and name in expressions):
            return False
    if state.modified or getattr(state.obj(), "__pydantic_private__", None):
        return False
    return bool(columns - state.dict.keys() <= state.expired_attributes)


def split(row: Any, fields: Collection[str]) -> tuple[bool, dict[str, Any]]:
    """Return whether the row is in the database, and its loaded attributes.

    Expired columns and the class's declared ``fields`` are loaded first, if the session allows it.
    """
    from sqlalchemy.exc import InvalidRequestError
    from sqlalchemy.ext.mutable import Mutable
    from sqlalchemy.orm.collections import collection_adapter

    state = getattr(row, STATE)
    links = state.mapper.relationships
    if (unloaded := to_load(state, fields)) and state.async_session is None:
        omitted = omitted_by_copy(state, fields)
        for name in unloaded:
            if name not in omitted:
                with contextlib.suppress(InvalidRequestError):
                    getattr(row, name, None)
    # An unset column must not become None, because merge() would write that over a later value.
    warn_of_missing_columns(state)
    attributes: dict[str, Any] = {}
    for name, value in vars(row).items():
        if name in links and links[name].uselist:
            attributes[name] = list(collection_adapter(value))
        elif isinstance(value, Mutable) and isinstance(value, dict | list | set):
            attributes[name] = next(c for c in (dict, list, set) if isinstance(value, c))(value)
        elif not name.startswith(_BOOKKEEPING):
            attributes[name] = value
    return state.has_identity, attributes


def create(cls: Any) -> Any:
    """Return an empty row without running its constructor, as a query does."""
    mapper = mapper_of(cls)
    mapper.registry.configure(cascade=True)
    return mapper.class_manager.new_instance()


def fill(rows: list[tuple[Any, bool, dict[str, Any]]]) -> None:
    """Give empty rows what ``split`` returned. The rows may refer to each other."""
    from sqlalchemy.orm import make_transient_to_detached

    related = []
    for row, _, attributes in rows:
        links = mapper_of(type(row)).relationships
        for name, value in attributes.items():
            if name in links:
                related.append((row, links[name], value))
            elif name.startswith("__pydantic_"):
                object.__setattr__(row, name, value)
            else:
                vars(row)[name] = value
    _set_relationships(related)
    for row, persistent, attributes in rows:
        if persistent:  # Reading an unloaded relationship now raises instead of looking empty.
            make_transient_to_detached(row)
            state = getattr(row, STATE)
            state.fencepost_changes = _UnsavedChanges(type(row), state.committed_state)
            state.fencepost_stored = tuple(attributes)
            _warn_of_dynamic_relationships(state.mapper)


def _warn_of_dynamic_relationships(mapper: Any) -> None:
    """Log once per class that such a relationship of a detached row is empty, and does not raise."""
    if mapper in _checked_mappers:
        return
    _checked_mappers.add(mapper)
    if names := [link.key for link in mapper.relationships if link.lazy == "dynamic"]:
        warn_after_load(
            'a %s row from a cache or a job belongs to no session, so its lazy="dynamic" '
            "relationships (%s) look empty; query those rows by this row's id instead",
            mapper.class_.__name__,
            ", ".join(names),
        )


def _set_relationships(related: list[tuple[object, Any, object]]) -> None:
    """Set each row's relationship. Sets and dicts come last, because their keys can read the others."""
    from sqlalchemy.orm.attributes import set_committed_value

    keyed = []
    for row, link, value in related:
        if type(value) is not list or link.collection_class in (None, list):
            set_committed_value(row, link.key, value)
        else:
            keyed.append((row, link, value))
    if len({link for _, link, _ in keyed}) > 1:
        # A key can read another set or dict, which can come before or after its own.
        for row, link, value in reversed(keyed):
            with contextlib.suppress(Exception):  # The next pass raises an error that remains.
                set_committed_value(row, link.key, value)
    for row, link, value in keyed:
        set_committed_value(row, link.key, value)


class _UnsavedChanges:
    """Logs one warning per class if a rebuilt row is collected with changes that nothing saved.

    Code that changes a function's result and commits would otherwise lose its write silently once
    the function is cached. Attaching the row to the session is no remedy, because later queries of
    that session would then return the cached columns.

    Args:
        cls: The row's class.
        changes: SQLAlchemy's record of the changed attributes, which a flush empties.
    """

    __slots__ = ("_changes", "_class")
    _reported: ClassVar[set[type]] = set()

    def __init__(self, cls: type, changes: dict[str, Any]) -> None:
        self._class, self._changes = cls, changes

    def __del__(self) -> None:
        if self._changes and self._class not in self._reported:
            self._reported.add(self._class)
            log.warning(
                "a copy of a %s row was discarded with changes to %s. A row from a cache or a job "
                "belongs to no session, so commit() does not save it unless it was added or "
                "merged; query the session for a row that you want to change",
                self._class.__name__,
                ", ".join(sorted(self._changes)),
            )
