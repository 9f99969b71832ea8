"""Replace the database rows in a value with declared classes that are built from their attributes."""

from __future__ import annotations

import copy
import functools
import inspect
import types
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any, Final

import msgspec

from fencepost._core.serialization import orm_rows
from fencepost._core.serialization.allowed_types import (
    AllowedType,
    allows_anything,
    field_aliases,
    record_fields,
)
from fencepost._core.serialization.hints import lazy_signature
from fencepost._core.serialization.partial_rows import missing_columns
from fencepost._core.serialization.row_loads import LoadGuard
from fencepost.errors import Refused

_ABSENT: Final = object()
_QUERIES: Final = ("dynamic", "write_only")
_NEVER_LOADED: Final = ("noload", None)
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


class UnconvertibleRow(Refused):
    """A row is not allowed by the declared type, and cannot be converted to it."""


def convert_rows(value: Any, allowed: list[AllowedType], *, narrows: bool) -> Any:
    """Return a copy that has only allowed rows, or the value itself if it has no others.

    Args:
        value: Any value. It is not changed.
        allowed: Its declared types.
        narrows: Whether the row of a subclass is converted too, unless the declared class is mapped.

    Raises:
        UnconvertibleRow: A row fits no declared class, or more than one.
    """
    with LoadGuard() as guard:
        return _Walk(guard, narrows=narrows).convert(value, allowed)


class _Walk:
    """Visits the parts of one value, each with the types that are allowed in its place."""

    def __init__(self, guard: LoadGuard, *, narrows: bool) -> None:
        self._guard = guard
        self._narrows = narrows
        self._ancestors: set[int] = set()

    def convert(self, value: Any, allowed: list[AllowedType]) -> Any:
        if allows_anything(allowed):
            return value
        kind: Any = type(value)
        if orm_rows.mapper_of(kind):
            is_allowed = any(self._allows(each, value) for each in allowed)
            return value if is_allowed else self._convert_row(value, allowed)
        if orm_rows.is_row_class(kind) and not any(_holds_result(each, value) for each in allowed):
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
                _check_relationships(row, target)
                records.append(self._build(target, row))
            except Exception as error:  # An application's validator or property may raise anything.
                errors.append(error)
        has_dict_too = bool(errors) and any(each.cls is dict for each in allowed)
        if has_dict_too and not (records or self._narrows) and _has_whole_dump(row):
            return row.model_dump(by_alias=True, round_trip=True)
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
                raise _Misfit("it has none of the fields")
            return related.convert(model, [target])
        parameters = _parameters(target.cls)
        names = [name for name in names if name in parameters]
        missing = [name for name, required in parameters.items() if required and name not in names]
        if missing or not names:
            raise _Misfit(f"it has no {', '.join(missing or parameters)}")
        fields = {name: related.convert(_read(source, name), target.fields[name]) for name in names}
        return target.cls(**fields)


def _is_record(allowed: AllowedType) -> bool:
    """Return whether a row can be converted to a class. A mapped class needs a query instead."""
    return not orm_rows.mapper_of(allowed.cls) and bool(allowed.fields)


def _holds_result(allowed: AllowedType, row: Any) -> bool:
    """Return whether a query's result row can stand for a type, as it can for a tuple or a dict."""
    if allowed.fields:
        return issubclass(allowed.cls, tuple) and len(allowed.fields) == len(row)
    return issubclass(allowed.cls, Iterable) and not issubclass(allowed.cls, str | bytes)


def _has_whole_dump(row: Any) -> bool:
    state = getattr(row, orm_rows.STATE, None)
    return hasattr(row, "model_dump") and (state is None or not missing_columns(state))


def _check_relationships(
    row: Any, target: AllowedType, ancestors: frozenset[Any] = frozenset()
) -> None:
    """Fail at the first declared collection that is not loaded, or at the first cycle.

    A lazy load would bypass the filters of the cached function, and include uncommitted rows.
    pydantic would find a cycle only after it has tried every path.
    """
    if (mapper := orm_rows.mapper_of(type(row))) is None:
        return
    if (step := (id(row), target.cls)) in ancestors:
        raise _Misfit("its relationships form a cycle")
    state = getattr(row, orm_rows.STATE)
    sources = {name: name for name in target.fields} | field_aliases(target.cls)
    unloaded = sources.keys() - state.dict.keys()
    for link in mapper.relationships:
        would_load = state.has_identity and link.key in unloaded and link.lazy not in _NEVER_LOADED
        if would_load and link.uselist:
            raise _Misfit(
                f"its collection {link.key} is not loaded; if readers must not see all of it, "
                "call invalidate() instead of writing the row"
            )
    for name in sources.keys() & mapper.relationships.keys():
        allowed = target.fields[sources[name]]
        items = [member for each in allowed for member in each.part(0)]
        for inner in filter(_is_record, allowed + items):
            related = _read(row, name)
            rows = _parts(related).values() if mapper.relationships[name].uselist else [related]
            for each in rows:
                _check_relationships(each, inner, ancestors | {step})


def _read(source: Any, name: str) -> Any:
    """Return an attribute. SQLAlchemy's collections become plain, as they refer to their owner."""
    value = getattr(source, name)
    if not (type(value).__module__.startswith("sqlalchemy.") and isinstance(value, Iterable)):
        return value
    if isinstance(value, Mapping):
        return dict(value)
    return set(value) if isinstance(value, Set) else list(value)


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


class _Misfit(Exception):
    """A reason why a row does not fit a class. It quotes no column's value."""


def _refusal(
    row: Any, allowed: list[AllowedType], errors: list[Exception], *, fits_several: bool
) -> UnconvertibleRow:
    if len(errors) == 1 and isinstance(errors[0], UnconvertibleRow):
        return errors[0]  # It names a related row.
    names = " or ".join(each.cls.__name__ for each in allowed if each.cls is not types.NoneType)
    kind = type(row).__name__ if orm_rows.mapper_of(type(row)) else "result"
    problem = f"a {kind} row cannot be converted to {names or 'the declared type'}"
    if reasons := ["it fits more than one"] if fits_several else [*map(_reason, errors)]:
        problem += f" ({'; '.join(reasons)})"
    if not (unloaded := sorted(_to_refresh(row, allowed))):
        return UnconvertibleRow(f"{problem}; convert it yourself")
    return UnconvertibleRow(
        f"{problem}. If the row is still in its session, flush and then call "
        f"session.refresh(row, {unloaded}) after any commit, with await on an AsyncSession. "
        "Otherwise convert it yourself before the session ends"
    )


def _to_refresh(row: Any, allowed: list[AllowedType]) -> set[str]:
    """Return the attributes that a row has not loaded, and that its conversion or dump needs."""
    if (state := getattr(row, orm_rows.STATE, None)) is None:
        return set()
    records = filter(_is_record, allowed)
    if wanted := {name for each in records for name in (*each.fields, *field_aliases(each.cls))}:
        queries = {link.key for link in state.mapper.relationships if link.lazy in _QUERIES}
        return wanted.intersection(state.unloaded) - queries
    return missing_columns(state) if hasattr(row, "model_dump") else set()


def _reason(error: Exception) -> str:
    """Describe an error without its message, which may quote a private column."""
    if type(error).__module__.startswith("pydantic") and hasattr(error, "errors"):
        first = error.errors()[0]
        problem = "cannot be read" if first["type"] == "get_attribute_error" else first["type"]
        field = first["loc"][0] if first["loc"] else "the model"  # The rest can be a column's keys.
        return f"{field}: {problem}"
    return str(error) if isinstance(error, _Misfit) else type(error).__name__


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
    return inspect.getattr_static(owner, name, _ABSENT) is not _ABSENT
