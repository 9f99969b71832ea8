"""Take SQLAlchemy and SQLModel rows apart, and rebuild them outside a session.

SQLAlchemy is imported only after the application has passed one of its rows or classes.
"""

import contextlib
import functools
import operator
import sys
import types
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextvars import ContextVar
from itertools import repeat
from typing import Any, Final

from fencepost._libraries import drivers
from fencepost._libraries.sqlalchemy import undocumented
from fencepost._serialization.columns import Inexact
from fencepost._serialization.rows import partial_rows

STATE: Final = "_sa_instance_state"
RESULT_ROWS: Final = {
    "Row": ("sqlalchemy", "Row"),
    "Record": ("asyncpg", "Record"),
    "sqlite3.Row": ("sqlite3", "Row"),
}
_BOOKKEEPING: Final = ("_sa_", "_AssociationProxy", "__orig_class__")
given_session: Final[ContextVar[Any]] = ContextVar("fencepost_session", default=lambda: None)
"""A weak reference to the session of the latest cached call that had one."""


def note_session(database: Any) -> None:
    """Remember the session of a cached call, whose commit answers for edits of the result."""
    if hasattr(type(database), "merge"):
        given_session.set(weakref.ref(database))


def settle_edit(row: object) -> None:
    """Let commits ignore the edit of a rebuilt row, because something else will save it."""
    if settle := getattr(getattr(row, STATE), "settle_edit", None):
        settle()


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
    """Return the names of a result row's labelled columns, followed by all of its values."""
    return tuple(name for name in undocumented.column_names(row) if name is not None), *row


def split_result_rows(rows: list[Any]) -> tuple[str, list[Any], list[Any]]:
    """Return the tag of result rows of one class, the column names of each, and the values of each."""
    names = [*map(undocumented.column_names, rows)]
    if tag := result_row_tag(type(rows[0])):
        return tag, names, [*map(tuple, rows)]
    return "RowMapping", names, [tuple(row.values()) for row in rows]


def build_result_row(tag: str, names: tuple[str, ...], *values: Any) -> Any:
    """Rebuild a result row. It raises LookupError if the application does not use its library."""
    if len(names) != len(values):
        raise ValueError("a row needs one name per value")
    return result_row_factory(tag, names)(values)


@functools.lru_cache(maxsize=1024)
def result_row_factory(tag: str, names: tuple[str, ...]) -> Any:
    """Return what builds a result row from the tuple of its values."""
    if tag == "RowMapping":
        build = result_row_factory("Row", names)
        return lambda values: build(values)._mapping  # noqa: SLF001 (it is documented)
    library = sys.modules[RESULT_ROWS[tag][0]]
    if tag == "Row":
        return library.result_tuple(names)
    if tag == "Record":
        positions = _Positions(names)
        return functools.partial(drivers.asyncpg_record_factory(library), positions)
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
    columns, expressions = partial_rows.default_columns(state.mapper)
    for name, value in state.dict.items():
        if name in columns:
            if isinstance(value, dict | list | set):
                return False
        elif not name.startswith(_BOOKKEEPING) and not (value is None and name in expressions):
            return False
    if state.modified or getattr(state.obj(), "__pydantic_private__", None):
        return False
    return bool(columns - state.dict.keys() <= state.expired_attributes)


def split(row: Any, fields: Collection[str]) -> dict[str, Any]:
    """Return the loaded attributes of a row.

    Expired columns and the class's declared ``fields`` are loaded first, if the session allows it.
    """
    from sqlalchemy.exc import InvalidRequestError
    from sqlalchemy.orm.collections import collection_adapter

    state = getattr(row, STATE)
    links = state.mapper.relationships
    if (unloaded := partial_rows.to_load(state, fields)) and state.async_session is None:
        omitted = partial_rows.omitted_by_copy(state, fields)
        for name in unloaded:
            if name not in omitted:
                with contextlib.suppress(InvalidRequestError):
                    getattr(row, name, None)
    # An unset column must not become None, because merge() would write that over a later value.
    partial_rows.warn_of_missing_columns(state)
    attributes: dict[str, Any] = {}
    for name, value in vars(row).items():
        if name in links and links[name].uselist:
            attributes[name] = list(collection_adapter(value))
        elif base := tracked_base(value.__class__):
            attributes[name] = base(value)
        elif not name.startswith(_BOOKKEEPING):
            attributes[name] = value
    return attributes


def refuse_dynamic(mapper: Any) -> None:
    """Raise ``Inexact`` if a copy of such a row would give wrong answers instead of raising."""
    if names := [link.key for link in mapper.relationships if link.lazy == "dynamic"]:
        raise Inexact(
            f'the lazy="dynamic" relationship {mapper.class_.__name__}.{names[0]} would look empty '
            'outside a session; use the row\'s id or columns, or declare it as lazy="write_only"'
        )


def split_all(rows: list[Any], fields: Collection[str]) -> tuple[list[bool], list[dict[str, Any]]]:
    """Apply ``split`` to rows of one class. Rows that hold exactly their columns are just copied."""
    mapper = mapper_of(type(rows[0]))
    refuse_dynamic(mapper)
    columns = partial_rows.default_columns(mapper)[0]
    attributes: list[Any] = [row.__dict__.copy() for row in rows]
    states: list[Any] = [*map(dict.pop, attributes, repeat(STATE), repeat(None))]
    if None in states:
        raise Inexact("a row from model_construct() cannot be rebuilt")
    if not columns.issuperset(fields) or not all(
        map(operator.eq, map(dict.keys, attributes), repeat(columns))
    ):
        attributes = [split(row, fields) for row in rows]
    return [state.key is not None for state in states], attributes


@functools.lru_cache(maxsize=1024)
def tracked_base(cls: Any) -> Any:
    """Return the builtin class that one of SQLAlchemy's stands for, such as a relationship's list."""
    if not any(str(base.__module__).startswith("sqlalchemy.") for base in cls.__mro__):
        return None
    return next((base for base in (dict, list, set, str) if issubclass(cls, base)), None)


def creator(cls: Any) -> Callable[[], Any]:
    """Return what makes an empty row without running its constructor, as a query does."""
    mapper = mapper_of(cls)
    mapper.registry.configure(cascade=True)
    return mapper.class_manager.new_instance  # type: ignore[no-any-return]


def fill(rows: list[Any], saved: Iterable[bool], attributes: Iterable[Any]) -> list[Any]:
    """Give empty rows of one class what ``split_all`` returned, except their relationships.

    Returns:
        The argument of ``set_relationships``, which must wait until all rows have their columns.
    """
    from sqlalchemy.orm import make_transient_to_detached

    from fencepost._serialization.rows.detached_rows import RebuiltState

    mapper = mapper_of(type(rows[0]))
    links, columns = dict(mapper.relationships.items()), {*mapper.column_attrs.keys()}
    key_names = [mapper.get_property_by_column(column).key for column in mapper.primary_key]
    key_class = mapper.identity_key_from_primary_key(())[0]
    trackers = undocumented.mutable_trackers(mapper)
    related, given = [], given_session.get()
    for row, is_saved, stored in zip(rows, saved, attributes, strict=True):
        names = tuple(stored)
        if links:
            related += [(row, links[name], stored.pop(name)) for name in links.keys() & names]
        row.__dict__.update(stored)
        state = row.__dict__[STATE]
        for track in trackers:
            track(state)
        if is_saved:  # Reading an unloaded relationship now raises instead of looking empty.
            if stored.keys() >= columns:
                state.key = key_class, tuple(map(stored.get, key_names)), None
            else:
                make_transient_to_detached(row)
            state.__class__ = RebuiltState
            state.fencepost_stored = names
            state.fencepost_session = given
    return related


def set_relationships(related: list[tuple[object, Any, object]]) -> None:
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
