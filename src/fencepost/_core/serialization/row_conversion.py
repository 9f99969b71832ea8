"""Keep a database row out of a cache whose declared type has only some of its columns.

There is one rule: a row that the declared type does not allow is converted from its attributes, or
refused. A row is an instance of a class that SQLAlchemy maps, or a row of a query's result.
"""

from __future__ import annotations

import copy
import functools
import inspect
import types
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from fencepost._core.serialization import orm_rows
from fencepost._core.serialization.allowed_types import AllowedType, allowed_types, record_fields
from fencepost._core.serialization.hints import declared_types, lazy_signature
from fencepost._core.serialization.partial_rows import missing_columns, warn_of_missing_columns
from fencepost._core.serialization.row_loads import LoadGuard
from fencepost._core.serialization.values import parts_of, states_of
from fencepost.errors import Refused

NO_DUMP: Final = object()
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


class UnconvertibleRow(Refused):
    """A row is not allowed by the declared type, and cannot be converted to it."""


class RowConverter:
    """Applies the rule to the values of one declared type.

    Args:
        annotation: The declared type.
        subject: Names the values in an error, as in ``"the result of price"``.
        narrows: Whether the row of a subclass is converted too, unless the declared class is mapped.
    """

    def __init__(self, annotation: Any, subject: str, *, narrows: bool) -> None:
        self._allowed = allowed_types(annotation)
        self._subject = subject
        self._narrows = narrows
        classes = {cls for _, cls in declared_types(annotation) if not orm_rows.mapper_of(cls)}
        self._fields = {name for cls in classes for name in record_fields(cls)}

    def convert(self, value: Any, dumped: Any = NO_DUMP) -> Any:
        """Return a copy that has only allowed rows, or the value itself if it has no others.

        Args:
            value: Any value. It is not changed.
            dumped: The conversion of the value's dump, if that has succeeded. It obeys the rows' own
                serializers, so it is returned unless it lacks a declared attribute.

        Raises:
            UnconvertibleRow: A row could be stored only whole or empty.
        """
        unchanged = value if dumped is NO_DUMP else dumped
        parts = () if _allows_anything(self._allowed) else parts_of(value)
        if not any(map(orm_rows.is_row_class, set(map(type, parts)))):
            return unchanged
        # Rows of one class that have loaded the same attributes need only one check.
        states = {(state.class_, *state.dict): state for state in states_of(parts)}.values()
        has_dump = dumped is not NO_DUMP and not any(map(self._dumps_nothing, states))
        if has_dump and not any(map(self._dumps_too_little, states)):
            return dumped
        try:
            with LoadGuard() as guard:
                converted = _Walk(guard, narrows=self._narrows).convert(value, self._allowed)
        except UnconvertibleRow as error:
            if not has_dump:
                # A validator's error would quote the row's columns.
                raise UnconvertibleRow(f"{self._subject} cannot be stored: {error}") from None
            for state in states:
                warn_of_missing_columns(state)
            return dumped
        return unchanged if converted is value else converted

    def _dumps_nothing(self, state: Any) -> bool:
        """Return whether SQLModel's dump lacks every column that the declared type could take."""
        if not hasattr(state.class_, "model_dump") or not missing_columns(state):
            return False
        columns = state.mapper.column_attrs.keys()
        return bool(state.dict.keys().isdisjoint(self._fields.intersection(columns) or columns))

    def _dumps_too_little(self, state: Any) -> bool:
        """Return whether a row has a declared attribute that its dump lacks, like a relationship."""
        omitted = self._fields - (state.dict.keys() & record_fields(state.class_))
        return any(_has_attribute(state.class_, name) for name in omitted)


class _Walk:
    """Visits the parts of one value, each with the types that are allowed in its place."""

    def __init__(self, guard: LoadGuard, *, narrows: bool) -> None:
        self._guard = guard
        self._narrows = narrows
        self._ancestors: set[int] = set()

    def convert(self, value: Any, allowed: list[AllowedType]) -> Any:
        if _allows_anything(allowed):
            return value
        kind: Any = type(value)
        if orm_rows.mapper_of(kind):
            is_allowed = any(self._allows(each, value) for each in allowed)
            return value if is_allowed else self._convert_row(value, allowed)
        if orm_rows.is_row_class(kind) and _needs_record(allowed):
            return self._convert_row(value, allowed)
        if id(value) in self._ancestors or not (parts := _parts(value)):
            return value
        self._ancestors.add(id(value))
        changed = {}
        for key, part in parts.items():
            if (converted := self.convert(part, _allowed_at(key, value, allowed))) is not part:
                changed[key] = converted
        self._ancestors.remove(id(value))
        return _replace(value, parts, changed) if changed else value

    def _allows(self, allowed: AllowedType, row: Any) -> bool:
        return allowed.cls in type(row).__mro__ and not (self._narrows and _is_record(allowed))

    def _convert_row(self, row: Any, allowed: list[AllowedType]) -> Any:
        """Convert a row to the one allowed class that fits it. A guess could reveal more columns."""
        self._guard.watch(row)
        records = []
        errors = []
        for target in filter(_is_record, allowed):
            try:
                records.append(self._build(target, row))
            except Exception as error:  # An application's validator or property may raise anything.
                errors.append(error)
        if len(records) != 1:
            raise _refusal(row, allowed, [] if records else errors, fits_several=bool(records))
        return records[0]

    def _build(self, target: AllowedType, row: Any) -> Any:
        source = orm_rows.with_attributes(row)
        names = [name for name in target.fields if _has_attribute(source, name)]
        related = _Walk(self._guard, narrows=True)  # Nobody has asked to store those rows whole.
        if hasattr(target.cls, "model_validate"):
            if isinstance(row, target.cls):  # pydantic would return the row itself.
                source = {name: getattr(row, name) for name in names}
            model = _validator(target.cls)(source)
            if not model.model_fields_set:
                raise _MissingFields(target.fields)
            return related.convert(model, [target])
        parameters = _parameters(target.cls)
        names = [name for name in names if name in parameters]
        missing = [name for name, required in parameters.items() if required and name not in names]
        if missing or not names:
            raise _MissingFields(missing or parameters)
        fields = {
            name: related.convert(getattr(source, name), target.fields[name]) for name in names
        }
        return target.cls(**fields)


def _allows_anything(allowed: list[AllowedType]) -> bool:
    return any(each.cls is object for each in allowed)


def _is_record(allowed: AllowedType) -> bool:
    """Return whether a row can be converted to a class. A mapped class needs a query instead."""
    return not orm_rows.mapper_of(allowed.cls) and bool(allowed.fields)


def _needs_record(allowed: list[AllowedType]) -> bool:
    """Return whether a query's result row is not allowed, as it is in place of a tuple or a dict."""
    return all(_is_record(each) or each.cls is types.NoneType for each in allowed)


def _allowed_at(key: Any, owner: Any, allowed: list[AllowedType]) -> list[AllowedType]:
    found = [member for each in allowed for member in each.part(key)]
    if not found and any(each.cls in type(owner).__mro__[1:] for each in allowed):
        return AllowedType(type(owner)).part(key)  # A subclass has added the field.
    return found


def _parts(value: Any) -> dict[Any, Any]:
    """Return what a container holds, by key, index or field name."""
    if isinstance(value, Mapping):
        return dict(value.items())
    if isinstance(value, _COLLECTIONS) or orm_rows.result_row_tag(type(value)):
        return dict(enumerate(value))
    return {name: getattr(value, name, None) for name in record_fields(type(value))}


def _replace(value: Any, parts: dict[Any, Any], changed: dict[Any, Any]) -> Any:
    """Return a copy of a container in which some parts are replaced."""
    if isinstance(value, Mapping):
        return parts | changed
    if isinstance(value, _COLLECTIONS) or orm_rows.result_row_tag(type(value)):
        # A converted row may be unhashable, so a set becomes a list.
        build = getattr(value, "_make", list if isinstance(value, list | set | deque) else tuple)
        return build((parts | changed).values())
    record = copy.copy(value)
    is_struct = isinstance(value, msgspec.Struct)
    assign = msgspec.structs.force_setattr if is_struct else object.__setattr__
    for name, part in changed.items():
        assign(record, name, part)
    return record


class _MissingFields(Exception):
    """A row has no attribute for some required fields, or for any field."""

    def __init__(self, names: Iterable[str]) -> None:
        super().__init__(f"it has no {', '.join(names)}")


def _refusal(
    row: Any, allowed: list[AllowedType], errors: list[Exception], *, fits_several: bool
) -> UnconvertibleRow:
    if len(errors) == 1 and isinstance(errors[0], UnconvertibleRow):
        return errors[0]  # It names a related row.
    names = " or ".join(each.cls.__name__ for each in allowed if each.cls is not types.NoneType)
    problem = f"a {type(row).__name__} row cannot be converted to {names or 'the declared type'}"
    if reasons := ["it fits more than one"] if fits_several else [*map(_reason, errors)]:
        problem += f" ({'; '.join(reasons)})"
    if not (unloaded := sorted(_to_refresh(row, allowed))):
        return UnconvertibleRow(f"{problem}; convert it yourself")
    return UnconvertibleRow(
        f"{problem}. If the row is still in its session, flush and then call "
        f"session.refresh(row, {unloaded}), with await on an AsyncSession. "
        "Otherwise convert it yourself before the session ends"
    )


def _to_refresh(row: Any, allowed: list[AllowedType]) -> set[str]:
    """Return the attributes that a row has not loaded, and that its conversion or dump needs."""
    if (state := getattr(row, orm_rows.STATE, None)) is None:
        return set()
    if wanted := {name for each in filter(_is_record, allowed) for name in each.fields}:
        return wanted.intersection(state.unloaded)
    return missing_columns(state) if hasattr(row, "model_dump") else set()


def _reason(error: Exception) -> str:
    """Describe an error without its message, which may quote a private column."""
    if type(error).__module__.startswith("pydantic") and hasattr(error, "errors"):
        first = error.errors()[0]
        problem = "cannot be read" if first["type"] == "get_attribute_error" else first["type"]
        return f"{'.'.join(map(str, first['loc'])) or 'the model'}: {problem}"
    return str(error) if isinstance(error, _MissingFields) else type(error).__name__


@functools.lru_cache(maxsize=1024)
def _parameters(cls: Any) -> dict[str, bool]:
    """Return whether each argument of a class's constructor is required."""
    if hasattr(cls, "__required_keys__"):
        return {name: name in cls.__required_keys__ for name in record_fields(cls)}
    parameters = lazy_signature(cls).parameters
    return {name: each.default is each.empty for name, each in parameters.items()}


@functools.lru_cache(maxsize=1024)
def _validator(model: Any) -> Callable[[Any], Any]:
    """Return what builds a pydantic model from attributes. SQLModel's own method lacks ``by_name``."""
    from pydantic import TypeAdapter

    validate = TypeAdapter(model).validate_python
    options: dict[str, Any] = {"strict": False, "from_attributes": True}
    if "by_name" in inspect.signature(validate).parameters:  # pydantic 2.11 has added it.
        options["by_name"] = True
    return functools.partial(validate, **options)


def _has_attribute(owner: Any, name: str) -> bool:
    """Test for an attribute without loading it."""
    return inspect.getattr_static(owner, name, NO_DUMP) is not NO_DUMP
