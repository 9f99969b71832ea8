"""The type-preserving format of jobs and unsaved write-behind values, which every release reads.

The format is the msgpack array ``[schema, node]``. A node is a msgpack scalar or an array that starts
with a tag, such as ``["Decimal", "1.50"]``. ``schema`` is a hash of the writer's declared type.

ORM rows can refer to each other in cycles. A value that contains some has a third element, a table of
``[class, is persistent, attributes]``. The node ``["row", index]`` refers to it.
The ``Row`` of a query of columns is the node ``["Row", names, *values]``. The records of
asyncpg and sqlite3 have the tags ``Record`` and ``sqlite3.Row``.

Unlike pickle, decoding never imports a module or calls a function that the data names. It builds only
the standard types listed here, and the classes in the declared type and their subclasses.
If the reader has a different schema, it decodes instances as plain data and validates that against its own type.
"""

import collections
import datetime
import decimal
import fractions
import ipaddress
import pathlib
import uuid
import zoneinfo
from collections.abc import Callable, Iterable
from itertools import chain, repeat
from typing import Any, Final

import msgspec

from fencepost._serialization import instances
from fencepost._serialization.classes import Classes
from fencepost._serialization.columns import (
    Column,
    UnstorableAttribute,
    is_table,
    map_cells,
    map_groups,
    positions,
)
from fencepost._serialization.dates import Standard
from fencepost._serialization.hints import field_names
from fencepost._serialization.rows import orm_rows
from fencepost._serialization.values import to_standard

_PARSED_TYPES: Final = (
    *(int, complex, decimal.Decimal, fractions.Fraction, uuid.UUID),
    *(pathlib.PosixPath, pathlib.PurePosixPath, ipaddress.IPv4Address, ipaddress.IPv6Address),
    *(ipaddress.IPv4Network, ipaddress.IPv6Network),
    *(ipaddress.IPv4Interface, ipaddress.IPv6Interface),
)
_SEQUENCES: Final = (list, tuple, set, frozenset)
_MAPPINGS: Final = (dict, collections.OrderedDict, collections.Counter)
_TIMES: Final = (Standard.datetime, datetime.time)
_OTHER_TYPES: Final = (
    Standard.date,
    datetime.timedelta,
    bytearray,
    collections.defaultdict,
    collections.deque,
)
_BY_TAG: Final[dict[str, Any]] = {
    cls.__name__: cls
    for cls in (*_PARSED_TYPES, *_SEQUENCES, *_MAPPINGS, *_TIMES, *_OTHER_TYPES, float, str)
}
_SCALARS: Final = frozenset({type(None), bool, float, str, bytes})
_MAX_FIELDS: Final = 64
_decode_uuids: Final = msgspec.msgpack.Decoder(list[uuid.UUID]).decode


class ExactFormat:
    """Encodes and decodes the values of one declared type.

    Args:
        annotation: The declared type.
        convert: Validates plain data that was written with another schema.
    """

    def __init__(self, annotation: Any, convert: Callable[[Any], Any]) -> None:
        self._classes = Classes(annotation)
        self._convert = convert
        self._schema = self._classes.schema

    def encode(self, value: Any) -> bytes:
        """Serialize a value. It raises TypeError for a class that a reader could not rebuild."""
        encoder = _Encoder(self)
        parts = [self._schema, *encoder.nodes([value])]
        if table := encoder.row_table():
            parts.append(table)
        return msgspec.msgpack.encode(parts)

    def decode(self, data: bytes) -> Any:
        """Deserialize a value. It raises ValueError for malformed data."""
        try:
            schema, node, *table = msgspec.msgpack.decode(data)
            decoder = _Decoder(self._class_named if schema == self._schema else None)
            if table:
                decoder.read_rows(*table)
            (value,) = decoder.values([node])
            return value if schema == self._schema else self._convert(value)
        except (LookupError, AttributeError, ArithmeticError, TypeError, OSError) as error:
            raise ValueError(f"malformed value: {error!r}") from error

    def name_of(self, cls: Any) -> str:
        """Return the stored name of a declared class."""
        if self._classes.declared(cls.__qualname__) is not cls:
            raise TypeError(f"{cls.__qualname__} is not part of the declared type")
        return str(cls.__qualname__)

    def _class_named(self, name: str) -> Any:
        if (cls := self._classes.declared(name)) is None:
            raise TypeError(f"{name} is not part of the declared type")
        return cls


class _Encoder:
    """Converts the parts of one value to nodes, a column at a time."""

    def __init__(self, format: ExactFormat) -> None:
        self._format = format
        self._rows: list[Any] = []
        self._row_indexes: dict[int, int] = {}

    def nodes(self, values: Column) -> Column:
        if _SCALARS.issuperset(map(type, values)):
            return values
        return map_groups(self._nodes_of, list(map(type, values)), values)

    def row_table(self) -> list[Any]:
        """Encode the ORM rows that ``nodes`` has met, and the rows that they refer to."""
        table: list[Any] = []
        while rows := self._rows[len(table) :]:
            table += map_groups(self._row_entries, list(map(type, rows)), rows)
        return table

    def _row_entries(self, cls: Any, rows: Column) -> Iterable[Any]:
        fields = [name for name in field_names(cls) or () if not name.startswith("__")]
        persistent, attributes = orm_rows.split_all([*rows], fields)
        for row in rows:  # A flusher or a job gets the edit.
            orm_rows.settle_edit(row)
        if hasattr(cls, "model_validate"):
            for row, state in zip(rows, attributes, strict=True):
                state.update(instances.model_state(row))
        class_name = self._format.name_of(cls)
        try:
            nodes = self.nodes(attributes)
        except TypeError:
            self._raise_for_attribute(cls, attributes)
            raise
        return zip(repeat(class_name), persistent, nodes)

    def _raise_for_attribute(self, cls: type, attributes: Column) -> None:
        """Encode the attributes of rows one name at a time, to name the one that fails."""
        for name in dict.fromkeys(chain.from_iterable(attributes)):
            try:
                self.nodes([state.get(name) for state in attributes])
            except TypeError as error:
                raise UnstorableAttribute(f"in {cls.__name__}.{name}, {error}") from error

    def _row_node(self, row: Any) -> Any:
        index = self._row_indexes.setdefault(id(row), len(self._rows))
        if index == len(self._rows):
            self._rows.append(row)
        return "row", index

    def _nodes_of(self, kind: Any, values: Column) -> Iterable[Any]:
        tag = kind.__name__
        if kind in _SCALARS:
            return values
        if kind is int:
            return [n if -(2**63) <= n < 2**64 else (tag, str(n)) for n in values]
        if kind in (uuid.UUID, decimal.Decimal, Standard.date, bytearray):
            return zip(repeat(tag), values)  # msgspec writes the first three as strings.
        if kind in _PARSED_TYPES:
            return zip(repeat(tag), map(str, values))
        if kind in _TIMES:
            zones = [at.tzinfo for at in values]
            keys = [zone.key if isinstance(zone, zoneinfo.ZoneInfo) else None for zone in zones]
            # msgspec is faster, but rounds offsets to minutes. A named zone replaces the offset.
            named = kind is Standard.datetime and all(keys)
            texts = msgspec.to_builtins(values) if named else map(kind.isoformat, values)
            return zip(repeat(tag), texts, keys, [at.fold for at in values])
        if kind is datetime.timedelta:
            return [(tag, span.days, span.seconds, span.microseconds) for span in values]
        if len(set(map(id, values))) == len(values):
            return self._composite_nodes(kind, values)
        # Without this, the columns of a cyclic value would grow exponentially.
        unique = dict(zip(map(id, values), values, strict=True))
        nodes = dict(zip(unique, self._composite_nodes(kind, [*unique.values()]), strict=True))
        return map(nodes.__getitem__, map(id, values))

    def _composite_nodes(self, kind: Any, values: Column) -> Iterable[Any]:
        tag = kind.__name__
        if kind in _SEQUENCES:
            return self._tagged(tag, values)
        if kind in _MAPPINGS:
            if not is_table(values):
                return self._tagged(tag, [[*chain.from_iterable(v.items())] for v in values])
            keys, items = zip(*values, strict=True), zip(*map(kind.values, values), strict=True)
            columns = chain.from_iterable(zip(keys, items, strict=True))
            return zip(repeat(tag), *map(self.nodes, columns))
        if kind is collections.deque:
            return self._tagged(tag, [(value.maxlen, *value) for value in values])
        if kind is collections.defaultdict and all(
            value.default_factory in _BY_TAG.values() for value in values
        ):
            return self._tagged(tag, [(v.default_factory.__name__, dict(v)) for v in values])
        if orm_rows.mapper_of(kind) is not None:
            return map(self._row_node, values)
        if row_tag := orm_rows.result_row_tag(kind):
            return self._tagged(row_tag, list(map(orm_rows.split_result_row, values)))
        if base := orm_rows.tracked_base(kind):
            return self.nodes(list(map(base, values)))
        if field_names(kind) is None:
            standard = list(map(to_standard, values))
            if None not in standard:
                return self.nodes(standard)
        return self._instance_nodes(kind, values)

    def _tagged(self, tag: str, rows: Column) -> Iterable[Any]:
        if is_table(rows):
            return zip(repeat(tag), *map(self.nodes, zip(*rows, strict=True)))
        return [(tag, *row) for row in map_cells(self.nodes, rows)]

    def _instance_nodes(self, cls: Any, values: Column) -> Iterable[Any]:
        if instances.container_base(values[0]) and instances.has_hidden_state(values[0]):
            raise TypeError(f"{cls.__name__} cannot be rebuilt")
        contents, attributes = instances.split(cls, values)
        parts = self.nodes(contents), self.nodes(attributes)
        return zip(repeat("instance"), repeat(self._format.name_of(cls)), *parts)


class _Decoder:
    """Converts the nodes of one value back. Without ``class_named``, instances become plain data."""

    def __init__(self, class_named: Callable[[str], Any] | None) -> None:
        self._class_named = class_named
        self._rows: list[Any] = []

    def values(self, nodes: Column) -> Column:
        if list not in map(type, nodes):
            return nodes
        if len(nodes) == 1:
            return [*self._values_of(nodes[0][0], nodes)]
        tags = [node[0] if type(node) is list else None for node in nodes]
        return map_groups(self._values_of, tags, nodes)

    def read_rows(self, table: Column) -> None:
        names, persistent, nodes = zip(*table, strict=True)
        if self._class_named is None:
            self._rows = [{} for _ in table]
            for row, attributes in zip(self._rows, self.values(nodes), strict=True):
                row.update(instances.as_plain(None, attributes))
        else:
            self._rows = [orm_rows.creator(self._class_named(name))() for name in names]
            attributes = self.values(nodes)
            for row, stored in zip(self._rows, attributes, strict=True):
                for name in [name for name in stored if name.startswith("__pydantic_")]:
                    object.__setattr__(row, name, stored.pop(name))
            related = []
            for indexes in positions(names).values():
                columns = (self._rows, persistent, attributes)
                related += orm_rows.fill(*[[column[n] for n in indexes] for column in columns])
            orm_rows.set_relationships(related)

    def _values_of(self, tag: Any, nodes: Column) -> Iterable[Any]:
        if tag is None:
            return nodes
        if tag == "instance":
            return map_groups(self._instances, [node[1] for node in nodes], nodes)
        if tag == "row":
            return [self._rows[index] for _, index in nodes]
        if tag in orm_rows.RESULT_ROWS:
            return [orm_rows.build_result_row(tag, *row) for row in self._contents(nodes)]
        kind = _BY_TAG[tag]
        if kind in _MAPPINGS:
            mappings = self._dicts(nodes)
            return mappings if kind is dict else map(kind, mappings)
        if kind in _TIMES:
            return [_parse_time(kind, text, zone, fold) for _, text, zone, fold in nodes]
        if kind in _SEQUENCES:
            return map(kind, self._contents(nodes))
        if kind is datetime.timedelta:
            return [kind(*node[1:]) for node in nodes]
        if kind is collections.defaultdict:
            return [kind(_BY_TAG[node[1]], *self.values(node[2:])) for node in nodes]
        if kind is collections.deque:
            return [kind(self.values(node[2:]), node[1]) for node in nodes]
        return _parse_all(kind, [text for _, text in nodes])

    def _dicts(self, nodes: Column) -> Iterable[Any]:
        if is_table(nodes):
            columns = list(zip(*nodes, strict=True))
            if all(map(_is_one_string, columns[1::2])):
                template = dict.fromkeys(nodes[0][1::2])
                dicts = [template.copy() for _ in nodes]
                for key, column in zip(template, columns[2::2], strict=True):
                    for mapping, item in zip(dicts, self.values(column), strict=True):
                        mapping[key] = item
                return dicts
        return [dict(zip(row[::2], row[1::2], strict=True)) for row in self._contents(nodes)]

    def _contents(self, nodes: Column) -> Column:
        """Return the converted items of each container node."""
        rows = [node[1:] for node in nodes]
        if list not in map(type, chain.from_iterable(rows)):
            return rows
        if len(rows) > 1 or nodes[0][0] != "dict" or len(rows[0]) > _MAX_FIELDS:
            return map_cells(self.values, rows)
        # The fields of one record have different types, so grouping them would gain nothing.
        row = rows[0]
        for index, node in enumerate(row):
            if type(node) is list:
                (row[index],) = self._values_of(node[0], [node])
        return rows

    def _instances(self, name: str, nodes: Column) -> Iterable[Any]:
        _, _, contents, attributes = zip(*nodes, strict=True)
        parts = self.values(contents), self.values(attributes)
        if self._class_named is None:
            return map(instances.as_plain, *parts)
        return instances.build(self._class_named(name), *parts)


def _is_one_string(column: Column) -> bool:
    return type(column[0]) is str and column.count(column[0]) == len(column)


def _parse_time(kind: Any, text: str, zone: str | None, fold: int) -> Any:
    value = kind.fromisoformat(text)
    if zone and kind is Standard.datetime:  # combine() is much faster than replace().
        value = kind.combine(value, value.time(), zoneinfo.ZoneInfo(zone))
    elif zone:
        value = value.replace(tzinfo=zoneinfo.ZoneInfo(zone))
    return value.replace(fold=fold) if fold else value


def _parse_all(kind: Any, texts: Column) -> Iterable[Any]:
    # The checks stop corrupt data from requesting a huge allocation.
    if not {str, bytes}.issuperset(map(type, texts)):
        raise TypeError(f"expected a string for {kind.__name__}")
    if kind is fractions.Fraction:
        return [kind(*map(int, text.split("/"))) for text in texts]
    if kind is uuid.UUID:
        return _decode_uuids(msgspec.msgpack.encode(texts))  # This is faster than UUID().
    return map(kind.fromisoformat if kind is Standard.date else kind, texts)
