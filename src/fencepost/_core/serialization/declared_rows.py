"""Keep a database row out of a cache whose declared type has only some of its columns.

There is one rule: a row that the declared type does not allow is converted, or refused. A row is an
instance of a class that SQLAlchemy maps, or a row of a query's result.

Some rows have a dump, such as those of SQLModel. A dump needs no query and obeys the row's own
serializers, so it is used if it fits. Otherwise ``row_conversion`` reads the row's attributes.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection
from typing import Any, Final

from fencepost._core.load_warnings import warn_after_load
from fencepost._core.serialization import orm_rows
from fencepost._core.serialization.allowed_types import (
    allowed_types,
    allows_anything,
    field_aliases,
    record_fields,
)
from fencepost._core.serialization.hints import declared_types, field_names
from fencepost._core.serialization.partial_rows import missing_columns, warn_of_missing_columns
from fencepost._core.serialization.row_conversion import UnconvertibleRow, convert_rows
from fencepost._core.serialization.values import parts_of, states_of

NO_DUMP: Final = object()


class DeclaredRows:
    """Applies the rule to the values of one declared type.

    Args:
        annotation: The declared type.
        subject: Names the values in a message, as in ``"the result of price"``.
        narrows: Whether the row of a subclass is converted too, unless the declared class is mapped.
        dump: Converts a value through its dump, or raises.
    """

    def __init__(
        self, annotation: Any, subject: str, dump: Callable[[Any], Any], *, narrows: bool
    ) -> None:
        self._dump = dump
        self._allowed = allowed_types(annotation)
        self._subject = subject
        self._narrows = narrows
        self._classes = {cls for _, cls in declared_types(annotation)}
        classes = {cls for cls in self._classes if not orm_rows.mapper_of(cls)}
        self._records = [{*record_fields(cls)} for cls in classes]
        self._fields: set[str] = set().union(*self._records, *map(field_aliases, classes))

    def convert(self, value: Any, dumped: Any = NO_DUMP) -> Any:
        """Return a copy that has only allowed rows, or the value itself if it has no others.

        Args:
            value: Any value. It is not changed.
            dumped: The conversion of the value's dump, if that has succeeded. It is returned
                instead of the value itself.

        Raises:
            UnconvertibleRow: A row could be stored only whole or empty.
        """
        unchanged = value if dumped is NO_DUMP else dumped
        parts = () if allows_anything(self._allowed) else parts_of(value)
        if not any(map(orm_rows.is_row_class, set(map(type, parts)))):
            return unchanged
        if dumped is not NO_DUMP:
            models = _models(parts)
            if not any(map(self._dumps_nothing, _distinct(models))):
                self._warn_of_omissions(models)
                return dumped
        try:
            converted = convert_rows(value, self._allowed, narrows=self._narrows)
        except UnconvertibleRow as error:
            # A validator's error would quote the row's columns.
            raise UnconvertibleRow(f"{self._subject} cannot be stored: {error}") from None
        if converted is value:
            return unchanged
        models = _models(parts_of(value))  # The conversion has loaded what the rows lacked.
        if all(map(self._dumps_its_attributes, models)):
            return converted
        with contextlib.suppress(Exception):  # An application's validator may raise anything.
            dumped = self._dump(value)
            self._warn_of_omissions(models)
            return dumped
        raise UnconvertibleRow(
            f"{self._subject} cannot be stored: a row's serializer hides or changes a declared "
            "column, but its dump does not fit the declared type; convert the row yourself"
        )

    def has_undeclared_record(self, value: Any) -> bool:
        """Return whether a value has a model or a dataclass whose class the type does not name."""
        return any(map(field_names, set(map(type, parts_of(value))) - self._classes))

    def _dumps_nothing(self, state: Any) -> bool:
        """Return whether a row has lost every column that the declared type could take."""
        columns = state.mapper.column_attrs.keys()
        wanted = self._fields.intersection(columns) or columns
        return bool(missing_columns(state) and state.dict.keys().isdisjoint(wanted))

    def _warn_of_omissions(self, models: list[Any]) -> None:
        """Log which declared fields get their defaults, because a dump omits them."""
        for state in _distinct(models):
            if missing_columns(state) & self._fields:
                warn_of_missing_columns(state)
            if names := self._declared_links(state):
                _warn_of_defaults(self._subject, state.class_.__name__, ", ".join(sorted(names)))

    def _declared_links(self, state: Any) -> set[str]:
        """Return the relationships of a row that are fields of a class to which it may be converted."""
        names = self._fields.intersection(state.mapper.relationships.keys())
        columns = {*state.mapper.column_attrs.keys()}
        fitting = [fields for fields in self._records if fields & columns or fields <= names]
        return names.intersection(set().union(*fitting))

    def _dumps_its_attributes(self, state: Any) -> bool:
        """Return false if a row's dump hides or changes a declared column, as a mask does."""
        names = self._fields.intersection(record_fields(state.class_), state.dict)
        try:
            dump = state.obj().model_dump(round_trip=True, by_alias=False)
            return all(dump[name] == state.dict[name] for name in names)
        except Exception:  # A column is excluded, or an application's serializer has raised.
            return False


@functools.lru_cache(maxsize=1024)  # Each request may decorate its own closure.
def _warn_of_defaults(subject: str, row: str, relationships: str) -> None:
    warn_after_load(
        "in %s, a %s row is converted without its relationships (%s), so those fields get their "
        "defaults; if readers need them, let the function or loader load them and build the "
        "declared class. After you have saved such a row, call invalidate() instead of caching it",
        *(subject, row, relationships),
    )


def _models(parts: Collection[Any]) -> list[Any]:
    """Return the state of each SQLModel row. The dump of a dataclass row reads its attributes."""
    return [state for state in states_of(parts) if hasattr(state.class_, "model_dump")]


def _distinct(states: list[Any]) -> list[Any]:
    """Return one of the rows of each class that have loaded the same attributes."""
    return [*{(state.class_, *state.dict): state for state in states}.values()]
