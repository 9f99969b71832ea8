"""Process many similar values at once.

A page of 100 models has 100 values of each field. Handling such a column with one ``map`` call is
several times faster than visiting each value in Python.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain, count, islice
from typing import Any, Final

from fencepost._core.iterables import grouped

Column = Sequence[Any]
_MIN_ROWS: Final = 4


class Inexact(TypeError):
    """This value would come back changed, although other values of its class may not."""


class UnstorableAttribute(TypeError):
    """A field of a record or row has a value that no reader could rebuild."""


def positions(labels: Column) -> dict[Any, list[int]]:
    """Return the indexes at which each label occurs."""
    return grouped(zip(labels, count()))


def map_groups(
    convert: Callable[[Any, Column], Iterable[Any]], labels: Column, values: Column
) -> Column:
    """Call ``convert(label, group)`` for the values of each label, and keep their order."""
    if labels and labels.count(labels[0]) == len(labels):
        return list(convert(labels[0], values))
    results = list(values)
    for label, indexes in positions(labels).items():
        converted = convert(label, [values[index] for index in indexes])
        for index, result in zip(indexes, converted, strict=True):
            results[index] = result
    return results


def is_table(rows: Sequence[Collection[Any]]) -> bool:
    """Return whether there are enough rows of one length to handle them by column."""
    return len(rows) >= _MIN_ROWS and len(rows[0]) > 0 and len(set(map(len, rows))) == 1


def map_cells(convert: Callable[[Column], Column], rows: Sequence[Collection[Any]]) -> Column:
    """Convert the items of all rows. ``convert`` returns its argument if nothing changes."""
    if len(rows) == 1:
        return [convert(list(rows[0]))]
    if is_table(rows):
        return list(zip(*map(convert, zip(*rows, strict=True)), strict=True))
    cells = list(chain.from_iterable(rows))
    if (converted := convert(cells)) is cells:
        return rows
    remaining = iter(converted)
    return [list(islice(remaining, len(row))) for row in rows]
