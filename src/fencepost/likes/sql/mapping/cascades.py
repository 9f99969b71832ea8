"""Finds the rows that ``ON DELETE CASCADE`` is declared to remove together with another row."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from sqlalchemy import Column, Connection, select
from sqlalchemy.exc import NoReferenceError

from fencepost.likes.sql.mapping.lookup import rows_in


class Cascades:
    """The chains of one-column foreign keys through which a deletion reaches the ``targets``.

    Attributes:
        children: The columns that refer to each column of a chain.
        columns: The targets, and the columns that a chain refers to.
    """

    def __init__(self, targets: Sequence[Column[Any]]) -> None:
        self.children: dict[Column[Any], list[Column[Any]]] = {}
        tables = list(dict.fromkeys(column.table for column in targets))
        for table in tables:  # The list grows, so this is a breadth-first search.
            for constraint in table.foreign_key_constraints:
                key, *others = constraint.elements
                if others or (constraint.ondelete or "").upper() != "CASCADE":
                    continue
                with suppress(NoReferenceError):
                    self.children.setdefault(key.column, []).append(key.parent)
                    if key.column.table not in tables:
                        tables.append(key.column.table)
        self.columns = dict.fromkeys([*targets, *self.children])

    def follow(
        self, connection: Connection, rows: Mapping[Column[Any], set[Any]]
    ) -> defaultdict[Column[Any], set[Any]]:
        """Lock the rows that depend on those with the given values, and return their ids by column."""
        found: defaultdict[Column[Any], set[Any]] = defaultdict(set)
        pending = [*rows.items()]
        while pending:
            parent, values = pending.pop()
            for child in self.children.get(parent, ()):
                columns = [each for each in child.table.c if each in self.columns]
                query = select(*columns).order_by(*columns).with_for_update()
                reached = rows_in(connection, query, child, [*values], exact=False)
                for index, column in enumerate(columns):
                    if new := {each[index] for each in reached} - found[column] - {None}:
                        found[column] |= new
                        pending.append((column, new))
        return found
