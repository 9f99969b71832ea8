"""The format for cached values that msgpack would change. It keeps every type, or raises.

A *column* is a list of the values at one place in a value, such as the prices of all rows. Each is
converted with a few calls that loop in C, so Python runs once per place and not once per value. A
*node* is a stored column: a msgpack array that starts with a tag. A column that msgpack does not
change is the node ``["", column]``, however deeply it is nested.

Decoding builds the standard types in this module, and what ``Classes`` and ``by_name`` find. It imports
only the library of a time zone. Its nesting is limited, and it builds at most ``_CELLS_PER_BYTE`` cells
per byte.

Django's instances and querysets are the exception. The root node ``["pickled", pickle, node]`` has one
signed pickle of them all, and each node ``["django", start, count]`` refers to some of its items.
"""

import collections
import datetime as dt
import decimal
import enum
import fractions
import functools
import ipaddress as ip
import pathlib
import sys
import types
import uuid
import zoneinfo
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, count, islice, repeat, starmap
from operator import attrgetter, itemgetter, length_hint, methodcaller
from typing import Any, Final

import msgspec

from fencepost._serialization import by_name, instances
from fencepost._serialization.classes import Classes
from fencepost._serialization.columns import Inexact, UnstorableAttribute
from fencepost._serialization.dates import Standard, replaced_class
from fencepost._serialization.hints import field_names
from fencepost._serialization.rows import django_rows, orm_rows
from fencepost._serialization.values import minimum_size, parts_of, to_standard

Column = list[Any]
Node = Any

MAX_DEPTH: Final = 200
"""The limit on nested nodes. A list takes one of them, and a record with its fields takes two."""

_MAX_NODES: Final = 100_000
_MAX_CELLS: Final = 2**23
_CELLS_PER_BYTE: Final = 16
_FEW_FIELDS: Final = 32
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_FIELDS_SET: Final = "__pydantic_fields_set__"
_SEQUENCES: Final = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}
_DECIMAL_BYTES: Final = decimal.Decimal(0).__sizeof__()
_run: Final = collections.deque[Any](maxlen=0).extend
_tzinfo: Final = attrgetter("tzinfo")
_fold: Final = attrgetter("fold")


def _zone_key(zone: zoneinfo.ZoneInfo) -> str:
    if zone.key is None:
        raise Inexact("a ZoneInfo from a file has no name; use ZoneInfo(name)")
    return zone.key


def _view_format(view: memoryview) -> str:
    if view.ndim != 1 or view.format not in ("B", "c"):
        raise Inexact("a memoryview must be of bytes")
    return view.format


_TEXTS: Final = (
    *(pathlib.PosixPath, pathlib.PurePosixPath, pathlib.WindowsPath, pathlib.PureWindowsPath),
    *(ip.IPv4Address, ip.IPv4Network, ip.IPv4Interface),
    *(ip.IPv6Address, ip.IPv6Network, ip.IPv6Interface),
)
_PARTS: Final[dict[Any, tuple[Any, ...]]] = {
    **{cls: (cls, str) for cls in _TEXTS},
    dt.time: (
        lambda text, zone, fold: dt.time.fromisoformat(text).replace(tzinfo=zone, fold=fold),
        *(lambda at: at.replace(tzinfo=None).isoformat(), _tzinfo, _fold),
    ),
    dt.timedelta: (dt.timedelta, *map(attrgetter, ("days", "seconds", "microseconds"))),
    dt.timezone: (lambda args: dt.timezone(*args), methodcaller("__getinitargs__")),
    zoneinfo.ZoneInfo: (zoneinfo.ZoneInfo, _zone_key),
    complex: (complex, attrgetter("real"), attrgetter("imag")),
    fractions.Fraction: (
        lambda ratio: fractions.Fraction(*map(int.__int__, ratio)),
        methodcaller("as_integer_ratio"),
    ),
    bytearray: (lambda data: bytearray(memoryview(data)), bytes),
    memoryview: (lambda data, format: memoryview(data).cast(format), bytes, _view_format),
    collections.OrderedDict: (collections.OrderedDict, dict),
    collections.Counter: (collections.Counter, dict),
    collections.deque: (collections.deque, list, attrgetter("maxlen")),
    collections.defaultdict: (
        lambda factory, items: collections.defaultdict(by_name.build_factory(factory), items),
        *(by_name.describe_factory, dict),
    ),
    frozendict: (frozendict, dict),
    sentinel: (by_name.build_sentinel, by_name.describe_sentinel),
    dt.tzinfo: (by_name.build_zone, by_name.describe_zone),
    # These two are used only if msgpack refuses a value.
    int: (lambda digits: int(digits, 16), lambda number: b"%x" % number),
    str: tuple(methodcaller(name, "utf-8", "surrogatepass") for name in ("decode", "encode")),
}
"""For each class, what builds a value from its parts, followed by what gets each part."""

_BUILDERS: Final = {cls.__name__: parts[0] for cls, parts in _PARTS.items()}
_PARSERS: Final = {
    cls.__name__: msgspec.json.Decoder(list[cls]).decode  # type: ignore[valid-type]
    for cls in (decimal.Decimal, uuid.UUID, Standard.date, Standard.datetime)
}
_NUMPY: Final = ("bool", "bool_", "float16", "float32", "float64")
_FOREIGN: Final[dict[tuple[str, str], Callable[[Any], Any]]] = {
    ("asyncpg.pgproto.pgproto", "UUID"): attrgetter("bytes"),
    ("pydantic_core._pydantic_core", "TzInfo"): lambda zone: zone.utcoffset(None).total_seconds(),
    **{
        ("numpy", name): methodcaller("item")
        for name in (*_NUMPY, *(f"{u}int{bits}" for u in ("", "u") for bits in (8, 16, 32, 64)))
    },
}
"""The scalars of other libraries, each with what gets the one argument of its constructor."""
_REST_FRAMEWORK: Final[dict[tuple[str, str], Callable[[Any], Any]]] = {
    ("rest_framework.utils.serializer_helpers", "ReturnDict"): dict,
    ("rest_framework.utils.serializer_helpers", "ReturnList"): list,
    ("rest_framework.relations", "Hyperlink"): str.__str__,
}
"""The parts of ``serializer.data`` that refer to its serializer or its rows, which are left out."""


class TooLarge(Exception):
    """The value has at least ``args[0]`` bytes."""


class _TooManyParts(Exception):
    """Encoding has reached its limit on work. The value may share its parts, or contain itself."""


def encode(
    value: Any, classes: Classes, limit: int, check: Callable[[type], None]
) -> tuple[bytes, Any]:
    """Return the bytes of a value, and the copy that decoding them would give.

    ``check`` is called with the class of each row, and of each zone of pytz or dateutil, before it is read.
    For a queryset, it gets the model.

    Raises:
        Inexact: This value would come back changed.
        TypeError: No value of some part's class can be stored.
        TooLarge: The value has more than ``limit`` bytes.
    """
    try:
        try:
            encoder = _Encoder(classes, limit, check, _SCALARS)
            data = msgspec.msgpack.encode((classes.schema, node := encoder.root(value)))
        except OverflowError, UnicodeEncodeError:
            # An integer is huge, or a string has a surrogate.
            encoder = _Encoder(classes, limit, check, _SCALARS - {int, str})
            data = msgspec.msgpack.encode((classes.schema, node := encoder.root(value)))
    except _TooManyParts:
        if (size := minimum_size(value)) > limit:
            raise TooLarge(size) from None
        raise Inexact("it has too many parts, or contains itself") from None
    except RecursionError:
        raise Inexact("it is nested too deeply, or contains itself") from None
    if len(data) > limit:
        raise TooLarge(len(data))
    try:
        return data, _Copier(classes, len(data), encoder.immutable).value(node)
    except ValueError as error:
        raise Inexact(f"it cannot be rebuilt: {error}") from error


def decode(data: bytes, classes: Classes) -> tuple[bytes, Any]:
    """Return the writer's schema and the value, or raise one of msgspec's errors or ValueError."""
    schema, node = msgspec.msgpack.decode(data)
    return schema, _Decoder(classes, len(data)).value(node)


class _Encoder:
    """Converts the columns of one value to nodes.

    Attributes:
        immutable: By the id of its node, each column that a copy of the value can share with it.
    """

    def __init__(
        self, classes: Classes, limit: int, check: Callable[[type], None], scalars: frozenset[type]
    ) -> None:
        self._classes = classes
        self._limit = limit
        self._check = check
        self._scalars = scalars
        self._size = self._nodes = self._depth = 0
        self._records: Column = []  # An id is unique only while its object exists.
        self._numbers: dict[int, int] = {}
        self._named: dict[Any, type] = {}
        self._pickled: Column = []
        self.immutable: dict[int, tuple[Node, Column]] = {}

    def _count(self, size: int) -> None:
        """Check the size first, because msgspec crashes the process if it cannot grow its buffer."""
        self._size += size
        if self._size > self._limit:
            raise TooLarge(self._size)

    def _name(self, cls: type) -> Any:
        name = self._classes.name(cls)
        if self._named.setdefault(name[1:3], cls) is not cls:
            raise Inexact(f"two classes are named {name[1]}; define the class only once")
        return name

    def _lengths(self, containers: Column) -> list[int]:
        lengths = [*map(len, containers)]
        self._count(cells := sum(lengths))
        if cells > _MAX_CELLS:
            raise _TooManyParts
        return lengths

    def _shares(self, node: Node, values: Column) -> Node:
        self.immutable[id(node)] = node, values
        return node

    def root(self, value: Any) -> Node:
        """Return the node of a whole value."""
        node = self.node([value])
        if not self._pickled:
            return node
        self._count(len(data := django_rows.dumps(self._pickled)))
        return "pickled", data, node

    def node(self, values: Column) -> Node:
        """Return the node of a column."""
        kinds = {*map(type, values)}
        if kinds <= self._scalars:
            if str in kinds or bytes in kinds:
                self._count(sum(map(len if len(kinds) == 1 else length_hint, values)))
            return self._shares(("", values), values)
        self._nodes += 1
        if self._nodes > _MAX_NODES:
            raise _TooManyParts
        if self._depth >= MAX_DEPTH - 1:
            raise RecursionError
        self._depth += 1
        try:
            if len(kinds) > 1:
                return self._mixed(kinds - self._scalars, values)
            (kind,) = kinds
            if kind is dict:
                return self._dicts(values)
            if _SEQUENCES.get(kind.__name__) is kind:
                return self._sequences(kind, values)
            if kind is Standard.datetime:
                return self._shares(self._datetimes(values), values)
            if kind in (decimal.Decimal, uuid.UUID, Standard.date):
                return self._shares(self._texts(kind, values), values)
            if kind in _PARTS:
                return kind.__name__, *[self.node([*map(get, values)]) for get in _PARTS[kind][1:]]
            return self._objects(kind, values)
        finally:
            self._depth -= 1

    def _texts(self, kind: type, values: Column) -> Node:
        if kind is decimal.Decimal:  # Each byte holds more than two digits.
            self._count(2 * (sum(map(kind.__sizeof__, values)) - _DECIMAL_BYTES * len(values)))
        return kind.__name__, msgspec.json.encode(values)

    def _datetimes(self, values: Column) -> Node:
        zones = [*map(_tzinfo, values)]
        folds = [*map(_fold, values)]
        if not any(folds) and {id(None), id(dt.UTC)}.issuperset(map(id, zones)):
            return self._texts(Standard.datetime, values)
        places, distinct = _distinct(zones)
        kind = Standard.datetime
        walls = self._texts(kind, [*map(kind.combine, values, map(kind.time, values))])
        return "zoned", walls, places, self.node(distinct), folds if any(folds) else None

    def _mixed(self, others: set[type], values: Column) -> Node:
        """Split a column by type. Group 0 has the scalars."""
        labels = [*map(dict(zip(others, count(1))).get, map(type, values), repeat(0))]
        groups: list[Column] = [[] for _ in range(len(others) + 1)]
        _run(map(list.append, map(groups.__getitem__, labels), values))
        nodes = [*map(self.node, groups)]
        return ("mixed", labels, *nodes) if any(map(itemgetter(0), nodes)) else ("", values)

    def _splits(self) -> bool:
        """Return whether each field may get its own column, which in a tree doubles them per level."""
        return self._nodes < _MAX_NODES // 10

    def _sequences(self, kind: type, values: Column) -> Node:
        lengths = self._lengths(values)
        cells = [*chain.from_iterable(values)]
        width = lengths[0]
        if kind is tuple and 0 < width < len(values) == lengths.count(width) and self._splits():
            return "tuples", *[self.node(cells[n::width]) for n in range(width)]
        node = self.node(cells)
        return (kind.__name__, lengths, node) if node[0] or kind is not list else ("", values)

    def _dicts(self, values: Column) -> Node:
        lengths = self._lengths(values)
        keys = [*chain.from_iterable(values)]
        cells = [*chain.from_iterable(map(dict.values, values))]
        width = lengths[0]
        names = keys[:width]
        # The keys must be strings, because 1 equals True and a str equals its subclass.
        has_names = self._splits() and {*map(type, keys)} == {str} <= self._scalars
        if has_names and len(values) == 1 and width <= _FEW_FIELDS:
            return self._fields(values[0])
        if has_names and len(values) > 1 and width and keys == names * len(values):
            nodes = [self.node(cells[n::width]) for n in range(width)]
            if any(map(itemgetter(0), nodes)):
                self._count(sum(map(len, names)))
                return "table", names, *nodes
            self._count(len(values) * sum(map(len, names)))
            return "", values
        nodes = [self.node(keys), self.node(cells)]
        return ("dict", lengths, *nodes) if nodes[0][0] or nodes[1][0] else ("", values)

    def _fields(self, mapping: dict[str, Any]) -> Node:
        """Store one dict as it is, beside the nodes of the items that msgpack would change."""
        plain = dict.fromkeys(mapping)
        changed = {}
        for name, cell in mapping.items():
            self._count(len(name))
            if (node := self.node([cell]))[0]:
                changed[name] = node
            else:
                plain[name] = cell
        return ("fields", ("", [plain]), changed) if changed else ("", [mapping])

    def _objects(self, cls: Any, values: Column) -> Node:
        if django_rows.is_pickled(cls):
            for model in {*map(django_rows.model_of, values)}:
                self._check(model)
            self._pickled += values
            return "django", len(self._pickled) - len(values), len(values)
        if orm_rows.is_row_class(cls):
            self._check(cls)
            if orm_rows.mapper_of(cls):
                return self._records_of(cls, values)
            tag, names, cells = orm_rows.split_result_rows(values)
            places, distinct = _distinct(names, key=tuple)
            labels = [[name and str(name) for name in each] for each in distinct]
            return "result", tag, places, labels, self.node(cells)
        if _is_record(cls):
            return self._records_of(cls, values)
        path = cls.__module__, cls.__name__
        if get := _FOREIGN.get(path):
            return "foreign", cls.__module__, cls.__name__, self.node([*map(get, values)])
        if issubclass(cls, enum.Enum):
            places, members = _distinct(values)
            return "enum", self._name(cls), places, self.node([m.value for m in members])
        if base := orm_rows.tracked_base(cls) or _REST_FRAMEWORK.get(path):
            return "copy", self.node([*map(base, values)])
        if replaced_class(cls):
            return "copy", self.node([*map(to_standard, values)])
        return self._instances(cls, values)

    def _instances(self, cls: Any, values: Column) -> Node:
        if issubclass(cls, dt.tzinfo):
            self._check(cls)
            return "tzinfo", self.node([*map(by_name.describe_zone, values)])
        is_container = instances.container_base(values[0]) is not None
        loses_state = instances.has_hidden_state if is_container else _resembles_a_builtin
        if loses_state(values[0]):
            raise Inexact(f"a {cls.__name__} cannot be rebuilt; convert it to a standard type")
        contents, attributes = map(list, instances.split(cls, values))
        name = self._name(cls)
        return "instance", name, self.node(contents), self._attributes(cls, attributes)

    def _records_of(self, cls: Any, values: Column) -> Node:
        """Store each record once. It gets its number before its fields, which can refer back to it."""
        ids = [*map(id, values)]
        new = dict(zip(ids, values, strict=True))
        for known in new.keys() & self._numbers.keys():
            del new[known]
        records = [*new.values()]
        self._numbers.update(zip(new, count(len(self._records))))
        self._records += records
        places = None if len(new) == len(ids) else [*map(self._numbers.__getitem__, ids)]
        is_mapped = orm_rows.mapper_of(cls) is not None
        head = "mapped" if is_mapped else "record", self._name(cls), len(new), places
        if not records:
            return head
        saved: Column = []
        if is_mapped:  # This comes first, because it can load attributes.
            fields = [name for name in field_names(cls) or () if not name.startswith("__")]
            saved, attributes = orm_rows.split_all(records, fields)
        else:
            attributes = [each.__dict__ for each in records] if cls.__dictoffset__ else []
        slots = [self._slot(cls, slot, records) for slot in _slots(cls)]
        stored = instances.without_type_arguments(cls, attributes)
        return *head, slots, self._attributes(cls, stored), saved

    def _slot(self, cls: Any, slot: Any, records: Column) -> Node:
        try:
            cells = [*map(slot.__get__, records)]
        except AttributeError:
            raise Inexact(f"{cls.__name__}.{slot.__name__} is not set") from None
        if slot.__name__ != _FIELDS_SET:
            return self._attribute(cls, slot.__name__, cells)
        if cells.count(cells[0]) == len(cells):
            return [0] * len(cells), [[*cells[0]]]
        places, distinct = _distinct(cells, key=frozenset)
        return places, [*map(list, distinct)]

    def _attributes(self, cls: Any, attributes: Column) -> Node:
        if django_rows.has_models():
            for name in {*chain.from_iterable(attributes)}:
                _keep_instances_public(cls, name, (each.get(name) for each in attributes))
        try:
            return self.node(attributes)
        except Inexact, UnstorableAttribute:
            raise
        except TypeError:  # Find the attribute that has failed.
            for name in dict.fromkeys(chain.from_iterable(attributes)):
                self._attribute(cls, name, [each.get(name) for each in attributes])
            raise

    def _attribute(self, cls: Any, name: str, cells: Column) -> Node:
        """Encode one attribute. Only a declared field makes the whole class impossible to store."""
        if django_rows.has_models():
            _keep_instances_public(cls, name, cells)
        try:
            return self.node(cells)
        except Inexact, UnstorableAttribute:
            raise
        except TypeError as error:
            kind = UnstorableAttribute if _is_public_field(cls, name) else Inexact
            raise kind(f"in {cls.__name__}.{name}, {error}") from error


def _distinct(values: Column, key: Callable[[Any], Any] = id) -> tuple[list[int], Column]:
    """Return the distinct values, after the place of each value among them."""
    keys = [*map(key, values)]
    distinct = dict(zip(keys, values, strict=True))
    return [*map(dict(zip(distinct, count())).__getitem__, keys)], [*distinct.values()]


def _resembles_a_builtin(value: Any) -> bool:
    """Return whether a value is a mapping but no dict, a scalar with slots, or like pendulum's dates."""
    cls: Any = type(value)
    if _slots(cls) and issubclass(cls, (*instances.SCALAR_BASES,)):
        return True
    return isinstance(value, Mapping) or to_standard(value) is not None


def _keep_instances_public(cls: Any, name: str, cells: Iterable[Any]) -> None:
    """Raise ``Inexact`` for a Django instance outside a class's fields, which may hide its columns."""
    if _is_public_field(cls, name):
        return
    for kind in {*map(type, parts_of([*cells]))}:
        if django_rows.is_pickled(kind):
            raise Inexact(
                f"{cls.__name__}.{name} holds a {kind.__name__} of Django, but is no public field; "
                "if readers may see all its columns, make it one. Otherwise leave it out of the value"
            )


def _is_public_field(cls: Any, name: str) -> bool:
    if (mapper := orm_rows.mapper_of(cls)) is not None:
        return name in mapper.attrs
    if hasattr(cls, "model_validate"):
        field = cls.model_fields.get(name)
        return name == "__pydantic_extra__" or (field is not None and not field.exclude)
    return name in (field_names(cls) or ()) and not name.startswith("_")


@functools.lru_cache(maxsize=1024)
def _is_record(cls: Any) -> bool:
    """Return whether the whole state of an instance is in its slots and its ``__dict__``."""
    special = (msgspec.Struct, enum.Enum, dict, list, set, tuple, *instances.SCALAR_BASES)
    return field_names(cls) is not None and not issubclass(cls, special)


@functools.lru_cache(maxsize=1024)
def _slots(cls: Any) -> list[Any]:
    members: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        members |= vars(base)
    return [slot for _, slot in sorted(members.items()) if type(slot) is types.MemberDescriptorType]


class _Decoder:
    """Converts the nodes of one value back. ``size`` is the number of its bytes."""

    def __init__(self, classes: Classes, size: int) -> None:
        self._classes = classes
        self._cells = _CELLS_PER_BYTE * size
        self._depth = 0
        self._records: Column = []
        self._links: Column = []
        self._pickled: Column = []

    def value(self, node: Node) -> Any:
        """Return the only value of a node, or raise ValueError."""
        try:
            (value,) = self.column(node)
            if self._links:
                orm_rows.set_relationships(self._links)
        except Exception as error:  # An application's __hash__ may raise anything.
            raise ValueError(f"malformed value: {error!r}") from error
        return value

    def column(self, node: Node) -> Column:
        """Return the values of a node."""
        tag = node[0]
        if not tag:
            values: Column = node[1]
        elif tag in _PARSERS:
            values = _PARSERS[tag](node[1])
        else:
            self._depth += 1
            if self._depth > MAX_DEPTH:
                raise ValueError("the value is nested too deeply")
            if tag in _BUILDERS:
                values = [*map(_BUILDERS[tag], *map(self.column, node[1:]))]
            else:
                values = _METHODS[tag](self, *node)
            self._depth -= 1
        self._cells -= len(values)
        if self._cells < 0 or type(values) is not list:
            raise ValueError("the value has more parts than its bytes allow")
        return values

    def _read_pickled(self, _: str, data: bytes, node: Node) -> Column:
        self._pickled = django_rows.loads(data)
        return self.column(node)

    def _read_django(self, _: str, start: int, number: int) -> Column:
        return self._pickled[start : start + number]

    def _read_copy(self, _: str, node: Node) -> Column:
        return self.column(node)

    def _sequences(self, tag: str, lengths: list[int], cells: Node) -> Column:
        return _cut(_SEQUENCES[tag], self.column(cells), lengths)

    def _read_tuples(self, _: str, *nodes: Node) -> Column:
        return [*zip(*map(self.column, nodes), strict=True)]

    def _read_dict(self, _: str, lengths: list[int], keys: Node, cells: Node) -> Column:
        return _cut(dict, zip(self.column(keys), self.column(cells), strict=True), lengths)

    def _read_fields(self, _: str, plain: Node, changed: dict[str, Node]) -> Column:
        values = self.column(plain)
        (mapping,) = values
        for name, node in changed.items():
            (mapping[name],) = self.column(node)
        return values

    def _read_table(self, _: str, names: list[str], *nodes: Node) -> Column:
        columns = [*map(self.column, nodes)]
        if len({*map(len, columns)}) != 1:
            raise ValueError("the columns of a table differ in length")
        rows = [*map(dict.copy, repeat(dict.fromkeys(names), len(columns[0])))]
        for name, column in zip(names, columns, strict=True):
            for row, cell in zip(rows, column, strict=True):
                row[name] = cell
        return rows

    def _read_mixed(self, _: str, labels: list[int], *nodes: Node) -> Column:
        groups = [iter(self.column(node)) for node in nodes]
        values = [*map(next, map(groups.__getitem__, labels))]
        if len(values) != len(labels):
            raise ValueError("a group is too short")
        return values

    def _read_zoned(
        self, _: str, walls: Node, places: list[int], zones: Node, folds: Any
    ) -> Column:
        kind = Standard.datetime
        naive = self.column(walls)
        tzinfos = _pick(self.column(zones), places)
        values = [*map(kind.combine, naive, map(kind.time, naive), tzinfos)]
        if folds:
            return [at.replace(fold=n) for at, n in zip(values, folds, strict=True)]
        return values

    def _read_foreign(self, _: str, module: str, name: str, node: Node) -> Column:
        if (module, name) not in _FOREIGN:
            raise ValueError(f"unknown class {name!r}")
        return [*map(getattr(sys.modules[module], name), self.column(node))]

    def _read_enum(self, _: str, name: Any, places: list[int], members: Node) -> Column:
        if not issubclass(cls := self._classes.find(name), enum.Enum):
            raise TypeError(f"{cls.__name__} is not an enum")
        values = self.column(members)
        if cls._missing_.__module__ != "enum":  # The class's own hook must not get stored data.
            known = [member.value for member in cls.__members__.values()]
            if not all(map(known.__contains__, values)):
                raise ValueError(f"{cls.__name__} has no such member")
        return [*_pick([*map(cls, values)], places)]

    def _read_result(self, _: str, tag: str, places: list[int], names: Any, cells: Node) -> Column:
        factories = [orm_rows.result_row_factory(tag, tuple(each)) for each in names]
        rows = self.column(cells)
        if [*map(len, rows)] != [*_pick([*map(len, names)], places)]:
            raise ValueError("a row needs one name per value")
        builders = _pick(factories, places)
        return [build(tuple(row)) for build, row in zip(builders, rows, strict=True)]

    def _read_instance(self, _: str, name: Any, contents: Node, attributes: Node) -> Column:
        if _is_record(cls := self._classes.find(name)) or issubclass(cls, enum.Enum):
            raise TypeError(f"{cls.__name__} has another kind of node")
        return [*instances.build(cls, self.column(contents), self.column(attributes))]

    def _read_record(self, tag: str, name: Any, number: int, places: Any, *state: Any) -> Column:
        cls = self._classes.find(name)
        is_mapped = tag == "mapped"
        self._cells -= number
        if number < 0 or self._cells < 0 or bool(number) != bool(state):
            raise ValueError("the value has more records than its bytes allow")
        if is_mapped != bool(orm_rows.mapper_of(cls)) or not (is_mapped or _is_record(cls)):
            raise TypeError(f"{cls.__name__} is not a {tag} class")
        # Validators and __post_init__ have already run once, and may not be idempotent.
        create = orm_rows.creator(cls) if is_mapped else functools.partial(object.__new__, cls)
        records = [*starmap(create, repeat((), number))]
        self._records += records
        if state:
            self._fill(cls, records, *state)
        return records if places is None else [*_pick(self._records, places)]

    def _fill(self, cls: Any, records: Column, slots: Any, attributes: Node, saved: Any) -> None:
        for slot, node in zip(_slots(cls), slots, strict=True):
            if slot.__name__ == _FIELDS_SET:
                if any(
                    len(names) > _CELLS_PER_BYTE * self._cells // len(records) for names in node[1]
                ):
                    raise ValueError("the value has more parts than its bytes allow")
                cells = [*map(set.copy, _pick([*map(set, node[1])], node[0]))]
            else:
                cells = self.column(node)
            _run(map(slot.__set__, records, _as_long_as(records, cells)))
        if cls.__dictoffset__:
            dicts = _as_long_as(records, self.column(attributes))
            if saved:
                self._links += orm_rows.fill(records, saved, dicts)
            else:
                _run(map(object.__setattr__, records, repeat("__dict__"), dicts))


_METHODS: Final[dict[str, Callable[..., Column]]] = {
    **{name[6:]: method for name, method in vars(_Decoder).items() if name.startswith("_read_")},
    **dict.fromkeys(_SEQUENCES, vars(_Decoder)["_sequences"]),
    "mapped": vars(_Decoder)["_read_record"],
}
"""The method that reads the nodes of each tag."""


class _Copier(_Decoder):
    """Decodes an encoder's own nodes, without parsing the immutable columns again."""

    def __init__(
        self, classes: Classes, size: int, immutable: dict[int, tuple[Node, Column]]
    ) -> None:
        super().__init__(classes, size)
        self._immutable = immutable

    def column(self, node: Node) -> Column:
        if known := self._immutable.get(id(node)):
            node = "", known[1]
        elif not node[0]:
            node = "", msgspec.msgpack.decode(msgspec.msgpack.encode(node[1]))
        return super().column(node)


def _pick(choices: Column, places: list[int]) -> Iterable[Any]:
    return map(choices.__getitem__, places)


def _as_long_as(records: Column, cells: Column) -> Column:
    if len(cells) != len(records):
        raise ValueError("a column needs one value per record")
    return cells


def _cut(kind: Any, cells: Iterable[Any], lengths: list[int]) -> Column:
    return [*map(kind, map(islice, repeat(iter(cells)), lengths))]
