"""Reads the items of an INSERT, UPDATE or DELETE from the statement itself.

A SELECT before the statement would miss a row that commits between the two, and could be as large as
the table. The statement's own values and criteria cover every row that it can write.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from sqlalchemy import (
    Alias,
    BinaryExpression,
    BindParameter,
    BooleanClauseList,
    ClauseElement,
    ClauseList,
    ColumnClause,
    Delete,
    False_,
    Grouping,
    Insert,
    Join,
    Null,
    PrimaryKeyConstraint,
    Table,
    Tuple,
    UniqueConstraint,
    Update,
)
from sqlalchemy.sql import operators, visitors

from fencepost._core import undocumented

UNKNOWN: Final = object()
"""Stands for the values that only the database knows."""


def table_names(target: Any) -> list[str]:
    """Return the full names of the tables behind the target of a statement."""
    if isinstance(target, Join):
        return table_names(target.left) + table_names(target.right)
    if isinstance(target, Alias):
        return table_names(target.element)
    return [target.fullname] if hasattr(target, "fullname") else []


def written_values(
    statement: Any, sql: str, parameters: Sequence[Mapping[str, Any]], name: str
) -> list[Any]:
    """Return the values of a column in the written rows, before and after. One may be ``UNKNOWN``.

    Args:
        statement: A statement that has just run.
        sql: Its text.
        parameters: The parameters of each of its executions.
        name: The name of the column.
    """
    # A lambda hides its current values.
    if not isinstance(statement, Insert | Update | Delete) or isinstance(statement.table, Join):
        return [UNKNOWN]
    column = next((each for each in statement.table.c if each.name == name), None)
    if column is None:
        return [UNKNOWN]
    reader = _Reader(statement, column, parameters)
    if isinstance(statement, Insert):
        return reader.inserted() + reader.overwritten(sql)
    before = reader.allowed(statement.whereclause)
    return before + reader.updated() if isinstance(statement, Update) else before


def deletes_by(statement: object, column: ColumnClause[Any]) -> bool:
    """Return whether a statement is a DELETE whose criteria use a column of its own table."""
    if not isinstance(statement, Delete):
        return False
    tables = table_names(statement.table)
    return any(
        each.name == column.name and table_names(each.table) == tables
        for each in visitors.iterate(statement.whereclause)
        if isinstance(each, ColumnClause)
    )


def keeps_columns(
    statement: Any, parameters: Sequence[Mapping[str, Any]], columns: Iterable[Any]
) -> bool:
    """Return whether a statement that has just run is an UPDATE that changes none of the columns."""
    if not isinstance(statement, Update) or not isinstance(statement.table, Table):
        return False
    (row,) = undocumented.assigned_rows(statement)
    assigned = {*map(_key, row), *(key for given in parameters for key in given)}
    by_name = {each.name: each for each in statement.table.c}
    for column in columns:
        own = by_name.get(column.name, column)
        has_onupdate = any(each.onupdate or each.server_onupdate for each in (column, own))
        if has_onupdate or assigned & {own.key, own.name}:
            return False
    return True


class _Reader:
    """Finds the values of one column in the clauses of a statement."""

    def __init__(
        self, statement: Any, column: Any, parameters: Sequence[Mapping[str, Any]]
    ) -> None:
        self._statement = statement
        self._table = statement.table
        self._column = column
        self._parameters = parameters

    def inserted(self) -> list[Any]:
        """Return the values of the new rows."""
        if self._statement.select is not None:
            return [UNKNOWN]
        default = self._if_any("default", "server_default")
        rows = undocumented.assigned_rows(self._statement)
        return [value for row in rows for value in self._assigned(row) or default]

    def updated(self) -> list[Any]:
        """Return the values that an UPDATE sets."""
        (row,) = undocumented.assigned_rows(self._statement)
        return self._assigned(row) or self._if_any("onupdate", "server_onupdate")

    def overwritten(self, sql: str) -> list[Any]:
        """Return the further values of the existing rows that an upsert changes."""
        updates = undocumented.conflict_updates(self._statement)
        if sql.upper().startswith("INSERT OR REPLACE"):
            updates.append(([], {}))
        found = []
        for target, row in updates:
            if self._may_meet_other_value(target):
                found.append(UNKNOWN)
            for key, value in row.items():
                # The column's value in the existing or in the proposed row is known already.
                if self._is_key(key) and not self._is_copy(value):
                    found += self._values(value)
        return found

    def allowed(self, criteria: Any) -> list[Any]:
        """Return the values to which criteria restrict the column."""
        if isinstance(criteria, Grouping):
            return self.allowed(criteria.element)
        if isinstance(criteria, BinaryExpression):
            return self._compared(criteria)
        if isinstance(criteria, BooleanClauseList) and criteria.clauses:
            parts = [self.allowed(each) for each in criteria.clauses]
            if criteria.operator is operators.and_:
                return min(parts, key=lambda part: (is_incomplete(part), len(part)))
            return [value for part in parts for value in part]
        return [] if isinstance(getattr(criteria, "element", criteria), False_) else [UNKNOWN]

    def _compared(self, comparison: BinaryExpression[Any]) -> list[Any]:
        left = comparison.left
        right = comparison.right
        if comparison.operator in (operators.eq, operators.is_):
            if self._is_column(left):
                return self._values(right)
            if self._is_column(right):  # A comparison with a related object has this order.
                return self._values(left)
        if comparison.operator is operators.in_op:
            if self._is_column(left):
                return self._members(right)
            for index, each in enumerate(left.clauses if isinstance(left, Tuple) else ()):
                if self._is_column(each):
                    rows = self._members(right)
                    return [row if row is UNKNOWN else row[index] for row in rows]
        return [UNKNOWN]

    def _members(self, collection: Any) -> list[Any]:
        if isinstance(collection, BindParameter):
            return [member for members in self._values(collection) for member in members]
        if isinstance(collection, Grouping) and isinstance(collection.element, ClauseList):
            return [value for each in collection.element.clauses for value in self._values(each)]
        return [UNKNOWN]

    def _assigned(self, row: Mapping[Any, Any]) -> list[Any]:
        """Return the values in a row of the statement, and those that were passed with it."""
        own = [
            value for key, each in row.items() if self._is_key(key) for value in self._values(each)
        ]
        key = self._column.key
        return own + [given[key] for given in self._parameters if key in given]

    def _values(self, expression: Any) -> list[Any]:
        if isinstance(expression, BindParameter):
            own = expression.effective_value
            key = expression.key
            if key not in self._parameters[0]:
                return [own]
            return [given.get(key, own) for given in self._parameters]
        if isinstance(expression, Null):
            return [None]
        is_sql = isinstance(expression, ClauseElement) or hasattr(expression, "__clause_element__")
        return [UNKNOWN if is_sql else expression]

    def _if_any(self, *defaults: str) -> list[Any]:
        has_default = any(getattr(self._column, name, None) is not None for name in defaults)
        return [UNKNOWN] if has_default else []

    def _may_meet_other_value(self, target: Iterable[Any]) -> bool:
        """Return whether an upsert can conflict on a unique key that lacks the column."""
        if target:
            return not any(map(self._is_key, target))
        rows = [*undocumented.assigned_rows(self._statement), self._parameters[0]]
        given = {_key(key) for row in rows for key in row}
        return any(self._column.key not in key and key <= given for key in self._unique_keys())

    def _unique_keys(self) -> Iterator[set[str]]:
        for each in (
            *getattr(self._table, "constraints", ()),
            *getattr(self._table, "indexes", ()),
        ):
            is_constraint = isinstance(each, PrimaryKeyConstraint | UniqueConstraint)
            if (is_constraint or getattr(each, "unique", False)) and each.columns:
                yield {column.key for column in each.columns}

    def _is_key(self, key: Any) -> bool:
        return _key(key) in (self._column.key, self._column.name)

    def _is_copy(self, expression: Any) -> bool:
        column = getattr(expression, "expression", expression)
        return isinstance(column, ColumnClause) and column.name == self._column.name

    def _is_column(self, expression: Any) -> bool:
        """Compare by name, because the ORM copies columns. An alias has a name of its own."""
        if not self._is_copy(expression):
            return False
        table = expression.table
        return table is None or (table.name, table.schema) == (self._table.name, self._table.schema)


def is_incomplete(values: Iterable[Any]) -> bool:
    """Return whether one of the values is ``UNKNOWN``."""
    return any(value is UNKNOWN for value in values)


def _key(column: Any) -> Any:
    """Return the key of a column, which a statement may give as a string or an ORM attribute."""
    return getattr(getattr(column, "expression", column), "key", column)
