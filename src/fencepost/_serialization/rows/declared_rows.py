"""Keep a database row out of a cache whose declared type has only some of its columns.

A row is an instance of a class that SQLAlchemy maps, or a row of a query's result. If the type does
not name the row's class, ``msgspec.convert`` builds the declared class from the row's attributes.
For a union, that is the first class that fits. A sync session loads the attributes that the row lacks,
and any other incomplete row is refused.
"""

import datetime as dt
import decimal
import enum
import functools
import inspect
import sys
import types
import typing
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from fencepost._serialization.hints import declared_types, field_names, field_types
from fencepost._serialization.rows import orm_rows
from fencepost._serialization.rows.orm_rows import is_row_class, mapper_of
from fencepost._serialization.values import parts_of
from fencepost.errors import Refused

_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
_PRINTABLE: Final = (enum.Enum, uuid.UUID, decimal.Decimal, dt.date, dt.time)


class UnconvertibleRow(Refused):
    """A row is not allowed by the declared type, and cannot be converted to it."""


class DeclaredRows:
    """The classes that one declared type names.

    Args:
        annotation: The declared type.
        subject: Names the values in a message, as in ``"the result of price"``.
        narrows: Whether a subclass counts as another class, unless the declared class is mapped.

    Attributes:
        has_records: Whether the type has a class that a row could become.
        has_converted: Whether any value so far has had a row to convert.
    """

    def __init__(self, annotation: Any, subject: str, *, narrows: bool) -> None:
        self._type = annotation
        self._subject = subject
        self._narrows = narrows
        self._classes = {cls for _, cls in declared_types(annotation)} - {Any}
        records = {cls for cls in self._classes if not mapper_of(cls) and _fields_of(cls)}
        self._bases = self._classes - records
        self._fields = {name for cls in records for name in _fields_of(cls)}
        self.has_records = bool(records)
        self.has_converted = False
        self._keys = {name for cls in records if issubclass(cls, dict) for name in _fields_of(cls)}
        self._enums = {cls for cls in self._classes if issubclass(cls, enum.Enum)}
        self._texts = {name for cls in records for name in _text_fields(cls)}
        self._tuples = [cls for cls in records if issubclass(cls, tuple)]

    def declares(self, cls: type) -> bool:
        """Return whether the type names a class. A mapped class also stands for its subclasses."""
        return cls in self._classes or (
            is_row_class(cls) and not self._bases.isdisjoint(cls.__mro__)
        )

    def must_convert(self, cls: type) -> bool:
        """Return whether the rows of a class are converted or refused, and not stored whole."""
        if not self._is_misfit(cls):
            return False
        if self._narrows:
            return bool(self._fields or mapper_of(cls))
        return bool(self._fields) and self._classes.isdisjoint(cls.__mro__)

    def _is_misfit(self, cls: type) -> bool:
        return cls is _Row or (is_row_class(cls) and not self.declares(cls))

    def convert(self, value: Any) -> Any:
        """Return a copy that has only declared rows, or the value itself if it has no others.

        Raises:
            UnconvertibleRow: A row does not fit the type, or masks one of its fields.
        """
        if not (rows := [row for row in self._misfits(value) if self.must_convert(type(row))]):
            return value
        self.has_converted = True
        kind = type(rows[0]).__name__ if mapper_of(type(rows[0])) else "result"
        if not self._fields:
            raise UnconvertibleRow(
                f"{self._subject} cannot be stored: no type says which columns of a {kind} row to "
                f"cache; if readers may see all of them, pass type={kind} to the cache, or a type "
                f"that contains it. Otherwise pass a class that has only the public fields"
            )
        reason = self._masks(rows)
        for annotation, as_tuples, narrows in () if reason else self._attempts():
            reads: list[Exception | None] = []
            hook = functools.partial(_as_model, narrows=narrows)
            try:
                opened = self._opened(value, reads, as_tuples)
                result = msgspec.convert(opened, annotation, from_attributes=True, dec_hook=hook)
            except Exception as error:  # An application's validator may raise anything.
                reads.append(error)
            if failure := next(filter(None, reads), None):  # msgspec would use the field's default.
                if is_database_error(failure):
                    raise failure
                reason = reason or _reason(failure)
            elif not self._misfits(result):
                if reads or as_tuples:
                    return result
                reason = "it has none of the fields"
                break
            elif not (reads or self._narrows):  # The annotation allows anything in their places.
                return value
            else:
                reason = "the type has no class for it, or for a related row"
        advice = "convert it yourself before its session ends"
        if names := _unloadable(rows[0]) & self._fields:
            advice = f"call await session.refresh(row, {sorted(names)}) after any commit"
        raise UnconvertibleRow(
            f"{self._subject} cannot be stored: a {kind} row cannot be converted to the declared "
            f"type ({reason}); {advice}"
        )

    def _misfits(self, value: Any) -> list[Any]:
        parts = parts_of(value)
        kinds = {cls for cls in set(map(type, parts)) if self._is_misfit(cls)}
        return [part for part in parts if type(part) in kinds]

    def _masks(self, rows: list[Any]) -> str:
        """Return why the attributes of these rows must not be read, or else an empty string."""
        classes = [*set(map(type, rows))]
        for cls in classes:
            if masked := _masked_fields(cls) & {"*", *self._fields}:
                return f"{cls.__name__} has a serializer that masks {', '.join(sorted(masked))}"
            links = mapper_of(cls).relationships if mapper_of(cls) else ()
            related = {link.mapper.class_ for link in links if link.key in self._fields}
            classes += related - {*classes}
        return ""

    def _attempts(self) -> list[tuple[Any, bool, bool]]:
        """Return the ways to call msgspec, which knows no union of classes, and no row as a tuple."""
        is_union = typing.get_origin(self._type) is typing.Union
        members = typing.get_args(self._type) if is_union else [self._type]
        ways = (False, False), (False, True), (True, False)
        return [(member, *way) for member in members for way in ways]

    def _opened(
        self, value: Any, reads: list[Exception | None], as_tuples: bool, field: str = ""
    ) -> Any:
        """Replace the rows in a value, and the instances around them, which msgspec would skip."""
        opened = functools.partial(self._opened, reads=reads, as_tuples=as_tuples)
        kind: Any = type(value)
        if self._is_misfit(kind):
            if as_tuples and orm_rows.result_row_tag(kind):
                return tuple(map(opened, value))
            row = _Row(value, self._keys, opened, reads)
            if as_tuples and self._tuples:
                return [row[name] for name in self._tuples[0]._fields]
            return row
        if is_row_class(kind):
            return value
        if field in self._texts and isinstance(value, _PRINTABLE):
            return msgspec.to_builtins(value)
        if kind in self._enums and type(value.value) is int:  # msgspec accepts only the number.
            return value.value
        if kind is list and not self._enums.isdisjoint(map(type, value)):
            return [*map(opened, value)]
        is_foreign = kind.__module__.startswith("sqlalchemy.")  # Its collections hold their owner.
        if not (is_foreign and isinstance(value, Iterable)) and not self._misfits(value):
            return value
        if isinstance(value, Mapping):
            return {key: opened(item) for key, item in value.items()}
        if is_foreign or isinstance(value, _COLLECTIONS):
            return [*map(opened, value)]
        names = [name for name in field_names(kind) or () if not name.startswith("__")]
        return types.SimpleNamespace(**{name: opened(getattr(value, name)) for name in names})


class _Row:
    """Shows any kind of row as an object of no declared class, and as the source of a ``TypedDict``.

    It adds None to ``reads`` for each attribute that is read, and the error for each that fails.
    """

    __slots__ = ("_fp_keys", "_fp_opened", "_fp_reads", "_fp_source")

    def __init__(
        self, row: Any, keys: set[str], opened: Callable[..., Any], reads: list[Exception | None]
    ) -> None:
        self._fp_source = orm_rows.with_attributes(row)
        self._fp_keys = keys
        self._fp_opened = opened
        self._fp_reads = reads

    def __getattr__(self, name: str) -> Any:
        try:
            _check_loaded(self._fp_source, {name})
            value = getattr(self._fp_source, name)
        except Exception as error:
            if not isinstance(error, AttributeError):
                self._fp_reads.append(error)
            raise
        if not name.startswith("__"):
            self._fp_reads.append(None)
        return self._fp_opened(value, field=name)

    def __getitem__(self, name: str) -> Any:
        if not _has_attribute(self._fp_source, name):
            raise KeyError(name)
        return self.__getattr__(name)

    def keys(self) -> list[str]:
        if not (names := [name for name in self._fp_keys if _has_attribute(self._fp_source, name)]):
            raise TypeError("a row is not a dict")
        return names


class _NotLoaded(Exception):
    """An ``AsyncSession`` cannot load an attribute that is read."""


def _unloadable(row: Any) -> set[str]:
    state = getattr(row, orm_rows.STATE, None)
    return state.unloaded if state and state.persistent and state.async_session else set()


def _check_loaded(row: Any, names: set[str]) -> None:
    """Fail at once. An ``AsyncSession`` would first take a connection, and might discard it."""
    if not names.isdisjoint(_unloadable(row)):
        raise _NotLoaded


def _has_attribute(owner: Any, name: str) -> bool:
    """Test for an attribute without loading it."""
    return inspect.getattr_static(owner, name, _Row) is not _Row


@functools.lru_cache(maxsize=1024)
def _fields_of(cls: Any) -> set[str]:
    """Return the attributes from which an instance of a class would be built."""
    names = {name for name in field_types(cls) if not name.startswith("__")}
    for field in getattr(cls, "__pydantic_fields__", {}).values():
        choices = getattr(field.validation_alias, "choices", [field.validation_alias])
        names.update(getattr(choice, "path", [choice])[0] for choice in choices if choice)
    return names


def _text_fields(cls: Any) -> list[str]:
    """Return the fields that take a value as text. A pydantic model has its own rules."""
    fields = {} if hasattr(cls, "model_validate") else field_types(cls)
    return [name for name, hint in fields.items() if hint in (str, str | None)]


def _masked_fields(cls: Any) -> set[str]:
    """Return the fields that a model's dump hides or changes. A star stands for any field."""
    if (hooks := getattr(cls, "__pydantic_decorators__", None)) is None:
        return set()
    masked = {name for hook in hooks.field_serializers.values() for name in hook.info.fields}
    for name, field in cls.model_fields.items():
        if field.exclude or any("Serializer" in type(each).__name__ for each in field.metadata):
            masked.add(name)
    return masked | {"*"} if hooks.model_serializers else masked


def _as_model(cls: Any, source: Any, *, narrows: bool) -> Any:
    """Build a pydantic model. Its validators get the real row, unless it would keep that row whole."""
    if not hasattr(cls, "model_validate"):
        return source
    is_row = type(source) is _Row
    if is_row and not narrows:
        source._fp_reads.append(None)  # noqa: SLF001
        source = source._fp_source  # noqa: SLF001
        _check_loaded(source, _fields_of(cls))
    model = _validator(cls)(source)
    if is_row and model is not source and not model.model_fields_set:
        raise TypeError("the row has none of the fields")
    return model


@functools.lru_cache(maxsize=1024)
def _validator(model: Any) -> Callable[[Any], Any]:
    """Return what builds a pydantic model from attributes. SQLModel's own method lacks ``by_name``."""
    validate = sys.modules["pydantic"].TypeAdapter(model).validate_python
    return functools.partial(validate, strict=False, from_attributes=True, by_name=True)


def _reason(error: BaseException) -> str:
    """Describe an error without a validator's message, which may quote a private column."""
    cause: Any = error.__cause__ or error
    if type(cause).__module__.startswith("pydantic") and hasattr(cause, "errors"):
        first = cause.errors()[0]
        return f"{(*first['loc'], 'the model')[0]}: {first['type']}"  # The rest can be a column's keys.
    if isinstance(cause, NameError) and cause.name:
        return f"{cause.name} is not defined at run time, as after an import under TYPE_CHECKING"
    is_about_types = str(cause).startswith(("Expected `", "Object missing required field"))
    return str(cause) if is_about_types else type(cause).__name__.lstrip("_")


def is_database_error(error: BaseException) -> bool:
    """Return whether SQLAlchemy has raised an error of the database or its driver."""
    errors = sys.modules.get("sqlalchemy.exc")
    return errors is not None and isinstance(error, errors.DBAPIError)
