"""Measure a value, visit its parts, and compare it with what a format has made of it."""

import contextlib
import datetime
import decimal
import enum
import functools
import gc
import marshal
import operator
import sys
import uuid
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from itertools import chain, compress, islice, repeat
from types import FunctionType, ModuleType
from typing import Any, Final

from fencepost._serialization.columns import Column, is_table, positions
from fencepost._serialization.dates import Standard, replaced_class
from fencepost._serialization.hints import CONTAINERS, declared_types, field_names, field_types
from fencepost._serialization.rows import orm_rows

PLAIN_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes, list, dict})
"""The types that msgpack represents directly."""

_SCALARS: Final = frozenset({type(None), bool, int, str, bytes, Standard.date, uuid.UUID})
LEAVES: Final = _SCALARS | {float, decimal.Decimal, Standard.datetime}
_BUILTIN: Final = LEAVES - {uuid.UUID} | {*CONTAINERS}
_STRINGS: Final = (str, bytes, bytearray, memoryview)
_MAX_DEPTH: Final = 200
_FEW_PARTS: Final = 24
_SMALL_VALUE: Final = 100
_MAX_PARTS: Final = 4_000_000
_TO_STANDARD: Final[dict[Any, Callable[[Any], Any]]] = {
    uuid.UUID: lambda value: uuid.UUID(int=value.int),
    decimal.Decimal: decimal.Decimal,
    Standard.datetime: lambda value: Standard.datetime.combine(
        value, Standard.datetime.timetz(value)
    ),
    Standard.date: lambda value: Standard.date(value.year, value.month, value.day),
    datetime.time: lambda value: datetime.datetime.combine(datetime.date.min, value).timetz(),
    datetime.timedelta: datetime.timedelta.__pos__,
    memoryview: bytes,
}


def to_standard(value: Any) -> Any:
    """Return the equal standard value for a driver's own type, such as asyncpg's UUID, or None."""
    for base, convert in _TO_STANDARD.items():
        if isinstance(value, base) and not isinstance(value, enum.Enum):
            standard = convert(value)
            return standard if base is memoryview or value == standard else None
    numpy = sys.modules.get("numpy")  # Its float64 is a subclass of float, and stays as it is.
    if numpy and isinstance(value, numpy.integer | numpy.bool_ | numpy.float32 | numpy.float16):
        return value.item()
    return None


def minimum_size(value: Any) -> int:
    """Return a lower bound of a value's encoded size, from its strings and containers.

    msgspec crashes the process if it cannot grow its buffer, so callers check this first.
    """
    return measure(value)[0]


def measure(
    value: Any, *, keeps_references: bool = False, only: Set[Any] | None = None
) -> tuple[int, Set[Any]]:
    """Return ``minimum_size``, and the classes that it has met. ``object`` stands for unvisited parts.

    Each level of builtin data is measured at C speed. ``keeps_references`` is for a format such as
    pickle, which stores a shared container only once. The walk ends at a class outside ``only``.
    """
    if (size := _small_plain_size(value)) is not None and not keeps_references:
        return size, PLAIN_TYPES
    size = 0
    key_size = 0
    parts = 0
    level = [value]
    met: set[Any] = set()
    for _ in range(_MAX_DEPTH):
        kinds = set(map(type, level))
        met |= kinds
        if only is not None and not kinds <= only:
            return size, met
        if not kinds <= _BUILTIN:
            level = [part if type(part) in _BUILTIN else _as_builtin(part) for part in level]
            kinds = set(map(type, level))
        size += (added := sum(map(operator.length_hint, level)))
        # The limits end the walk of a cyclic value, and bound the memory for the next level.
        if (parts := parts + len(level)) + added > _MAX_PARTS and (
            parts + sum([len(part) for part in level if type(part) in CONTAINERS]) > _MAX_PARTS
        ):
            break
        if dict in kinds and not keeps_references:
            keys = chain.from_iterable([part for part in level if type(part) is dict])
            key_size += sum(map(operator.length_hint, keys))
        if decimal.Decimal in kinds and not keeps_references:
            size += _decimal_size(level)
        if not (level := gc.get_referents(*level)):
            # The referents of a dict include its keys only sometimes, so a sum could be too large.
            return max(size, key_size), met
    return size if keeps_references else max(size, _expanded_size(value)), {object}


def plain_size(value: Any) -> int | None:
    """Return ``minimum_size`` if msgpack changes nothing in a value. Otherwise return None early."""
    if (size := _small_plain_size(value)) is not None:
        return size
    size, kinds = measure(value, only=PLAIN_TYPES)
    return size if kinds <= PLAIN_TYPES else None


def has_few_parts(value: Any) -> bool:
    """Return whether a value is too small to gain from being handled by column."""
    parts = [value]
    for part in parts:
        contents = getattr(part, "__dict__", part) if field_names(part.__class__) else part
        if isinstance(contents, CONTAINERS):
            if len(parts) + len(contents) > _SMALL_VALUE:
                return False
            parts += contents.values() if isinstance(contents, dict) else contents
    return True


def _small_plain_size(value: Any) -> int | None:
    """Return ``minimum_size`` for a few items of plain data, where a simple loop is fastest."""
    size = 0
    parts = [value]
    for part in parts:
        kind = type(part)
        if kind is str or kind is bytes:
            size += len(part)
        elif kind is dict or kind is list:
            if len(parts) + len(part) > _FEW_PARTS:
                return None
            size += len(part)
            parts += part
            if kind is dict:
                parts += part.values()
        elif kind not in PLAIN_TYPES:
            return None
    return size


def _expanded_size(value: Any) -> int:
    """Return ``minimum_size`` by visiting each container once, however often it is referenced."""
    sizes: dict[int, int] = {}
    visited = []  # An id is unique only while its object exists.
    pending: list[tuple[Any, list[Any] | None]] = [(value, None)]
    while pending:
        part, nested = pending.pop()
        if nested is not None:
            sizes[id(part)] += sum(sizes[id(each)] for each in nested)
        elif id(part) not in sizes:
            visited.append(part)
            builtin = part if type(part) in _BUILTIN else _as_builtin(part)
            contents = builtin if type(builtin) in CONTAINERS else ()
            if type(builtin) is dict:
                contents = chain(builtin, builtin.values())
            children = [*islice(contents, _MAX_PARTS)]  # The limit bounds the memory.
            leaves = [child for child in children if type(child) in LEAVES]
            sizes[id(part)] = sum(map(operator.length_hint, [builtin, *leaves]))
            sizes[id(part)] += len("0.0") * operator.countOf(map(type, leaves), float)
            sizes[id(part)] += _decimal_size(leaves)
            nested = [child for child in children if type(child) not in LEAVES]
            pending.append((part, nested))
            pending += {id(child): (child, None) for child in nested}.values()
    return min(sizes[id(value)], sys.maxsize)


def _decimal_size(parts: list[Any]) -> int:
    """Return the printed length of the decimals among ``parts``. A shared one is printed once."""
    numbers = [part for part in parts if type(part) is decimal.Decimal]
    distinct = {id(number): number for number in numbers}
    lengths = {identity: len(str(number)) for identity, number in distinct.items()}
    return sum(lengths[id(number)] for number in numbers)


def _as_builtin(part: Any) -> Any:
    """Return a builtin object that is at most as large as the part, and contains what it contains."""
    kind: Any = type(part)
    if kind is uuid.UUID:
        return None
    if issubclass(kind, _STRINGS):
        return range(len(part))
    if fields := _verbatim_fields(kind):
        return [getattr(part, name, None) for name in fields]
    if issubclass(kind, dict):
        return dict(dict.items(part))
    if kind is frozendict:
        return dict(part)
    return [*part] if issubclass(kind, (*CONTAINERS, deque)) else None


@functools.lru_cache(maxsize=1024)
def _verbatim_fields(cls: Any) -> list[str]:
    """Return the fields that are stored as they are, and that can be read without a query."""
    if orm_rows.mapper_of(cls) is not None:
        return []
    if not hasattr(cls, "model_validate"):
        return [name for name in field_names(cls) or () if not name.startswith("_")]
    hooks = cls.__pydantic_decorators__
    fields = {} if hooks.field_serializers or hooks.model_serializers else cls.model_fields
    return [
        name
        for name, field in fields.items()
        # Other metadata than a constraint may be a serializer.
        if not field.exclude
        and all(type(item).__module__ == "annotated_types" for item in field.metadata)
    ]


def may_have_rows(kinds: Set[Any]) -> bool:
    """Return false if the classes that ``measure`` has met show that a value has no database row."""
    return not kinds <= _BUILTIN and any(map(_may_hide_rows, kinds))


@functools.lru_cache(maxsize=1024)
def _may_hide_rows(cls: Any) -> bool:
    """Return whether an instance can be a row, or have one in a part that ``measure`` skips."""
    if cls is object or orm_rows.is_row_class(cls):
        return True
    if (names := field_names(cls)) is None:
        return issubclass(cls, Mapping) and not issubclass(cls, dict)
    skipped = {name for name in names if not name.startswith("__")} - {*_verbatim_fields(cls)}
    hints = [field_types(cls).get(name, Any) for name in skipped]
    classes = {part for hint in hints for _, part in declared_types(hint)}
    return any(part is Any or field_names(part) or orm_rows.mapper_of(part) for part in classes)


def rows_in(value: Any) -> list[Any]:
    """Return the state of each ORM row that is part of a value, including related rows."""
    parts = parts_of(value)
    mapped = {kind for kind in set(map(type, parts)) if orm_rows.mapper_of(kind)}
    rows = [row for row in parts if type(row) in mapped]
    # SQLModel's model_construct() gives a row no state.
    return [getattr(row, orm_rows.STATE) for row in rows if orm_rows.STATE in vars(row)]


def parts_of(value: Any) -> Collection[Any]:
    """Return the containers and objects in a value, or nothing if it is only builtin data."""
    with contextlib.suppress(ValueError):
        marshal.dumps(value)  # This succeeds, at C speed, only for builtin data.
        return []
    seen: dict[int, Any] = {}
    level: list[Any] = [value]
    while new := {id(p): p for p in level if type(p) not in LEAVES and id(p) not in seen}:
        seen |= new
        kinds: Iterable[Any] = map(type, new.values())
        level = [*chain.from_iterable(map(operator.call, map(_parts_getter, kinds), new.values()))]
    return seen.values()


@functools.lru_cache(maxsize=1024)
def _parts_getter(kind: Any) -> Callable[[Any], Iterable[Any]]:
    """Return a function that gives the objects which an instance stores, without any query."""
    if issubclass(kind, (*CONTAINERS, deque, frozendict)) or field_names(kind) is not None:
        return gc.get_referents
    if str(kind.__module__).startswith("sqlalchemy."):  # Only a Row or a RowMapping holds data.
        if issubclass(kind, Mapping):
            return operator.methodcaller("values")
        return tuple if issubclass(kind, Sequence) else lambda item: ()
    if issubclass(kind, type | ModuleType | FunctionType):
        return lambda item: ()
    return _attribute_values


def _attribute_values(item: Any) -> Iterable[Any]:
    try:
        return getattr(item, "__dict__", {}).values()
    except Exception:  # A proxy may raise anything once its target is gone.
        return ()


def are_alike(original: Any, copy: Any) -> bool:
    """Return whether two values are the same builtin data, at C speed. Any buffer counts as bytes."""
    try:
        return type(original) is type(copy) and marshal.dumps(copy, 2) == marshal.dumps(original, 2)
    except ValueError:
        return False


def differences(original: Any, copy: Any, kinds: Set[Any] | None = None) -> list[tuple[Any, Any]]:
    """Return the pairs of parts in which ``copy`` differs from ``original`` in value or type.

    ``kinds`` is what ``measure`` has met in the original, if the caller has that.
    """
    if are_alike(original, copy) and (kinds or measure(original, only=_BUILTIN)[1]) <= _BUILTIN:
        return []
    comparison = _Comparison()
    try:
        comparison.compare([original], [copy])
    except Exception:  # The value is nested too deeply, or its own __eq__ raised.
        return [(original, copy)]
    return comparison.found


class _Comparison:
    """Compares two columns of values position by position."""

    def __init__(self) -> None:
        self.found: list[tuple[Any, Any]] = []
        self._visited: dict[int, Any] = {}

    def compare(self, left: Column, right: Column) -> None:
        kinds = list(map(type, left))
        if kinds != list(map(type, right)):
            alike = (uuid.UUID, *filter(replaced_class, set(kinds)))
            left = [to_standard(old) if isinstance(old, alike) else old for old in left]
            left, right = self._matching(type, left, right)
            kinds = list(map(type, left))
        distinct = set(kinds)
        if len(distinct) == 1 or (distinct and distinct <= _SCALARS):
            self._compare_kind(kinds[0], left, right)
            return
        for kind, indexes in positions(kinds).items():
            self._compare_kind(kind, [left[i] for i in indexes], [right[i] for i in indexes])

    def _compare_kind(self, kind: Any, left: Column, right: Column) -> None:
        if kind in _SCALARS:
            if left != right:
                self.found += [pair for pair in zip(left, right, strict=True) if operator.ne(*pair)]
        elif (names := field_names(kind)) is not None:
            self._compare_records(kind, names, left, right)
        elif issubclass(kind, (*CONTAINERS, deque)):
            left, right = self._matching(len, left, right)
            self._compare_rows(_members(kind, left), _members(kind, right))
        elif issubclass(kind, datetime.datetime | datetime.time):
            self._matching(lambda at: (at, at.tzinfo, type(at.tzinfo), at.fold), left, right)
        elif issubclass(kind, float | decimal.Decimal):
            self._matching(str, left, right)  # This treats NaN as equal to itself.
        # An object without value equality, such as a lock, is recreated by its owner's class.
        elif kind.__eq__ is not object.__eq__ or issubclass(kind, enum.Enum):
            self.found += [(a, b) for a, b in zip(left, right, strict=True) if (a == b) is not True]

    def _matching(
        self, key: Callable[[Any], Any], left: Column, right: Column
    ) -> tuple[Column, Column]:
        """Record the pairs whose keys differ, and return the others."""
        same = list(map(operator.eq, map(key, left), map(key, right)))
        if all(same):
            return left, right
        self.found += compress(zip(left, right, strict=True), map(operator.not_, same))
        return list(compress(left, same)), list(compress(right, same))

    def _compare_rows(self, left: Column, right: Column) -> None:
        if is_table(left):
            for pair in zip(zip(*left, strict=True), zip(*right, strict=True), strict=True):
                self.compare(*pair)
            return
        pairs = zip(chain.from_iterable(left), chain.from_iterable(right), strict=True)
        if rest := [(a, b) for a, b in pairs if not (type(a) is type(b) in _SCALARS and a == b)]:
            self.compare(*zip(*rest, strict=True))

    def _compare_records(
        self, kind: Any, names: tuple[str, ...], left: Column, right: Column
    ) -> None:
        # A constructor can create cycles, such as a child that points to its parent.
        unseen = [id(record) not in self._visited for record in right]
        left, right = list(compress(left, unseen)), list(compress(right, unseen))
        self._visited.update(zip(map(id, right), right, strict=True))
        others = set(chain.from_iterable(map(getattr, left, repeat("__dict__"), repeat(()))))
        if orm_rows.STATE in others:
            self.found += compress(
                zip(left, right, strict=True), map(orm_rows.has_related_state, left)
            )
        elif hasattr(kind, "model_validate"):
            # model_dump(exclude_unset=True) depends on which fields were set.
            self._matching(operator.attrgetter("__pydantic_fields_set__"), left, right)
        attributes = [  # These are neither fields nor cached properties.
            name
            for name in others.difference(names, [orm_rows.STATE])
            if not name.startswith("__") and not hasattr(getattr(kind, name, None), "__get__")
        ]
        names = (*names, *attributes)
        self._compare_rows(_attributes(left, names), _attributes(right, names))


def _attributes(records: Column, names: tuple[str, ...]) -> Column:
    if len(names) > 1:
        with contextlib.suppress(AttributeError):
            return list(map(operator.attrgetter(*names), records))
    return [[getattr(record, name, None) for name in names] for record in records]


def _members(kind: type, containers: Column) -> Column:
    if issubclass(kind, dict):
        return [[*mapping, *mapping.values()] for mapping in containers]
    if issubclass(kind, set | frozenset):
        return [sorted(members, key=str) for members in containers]
    return containers
