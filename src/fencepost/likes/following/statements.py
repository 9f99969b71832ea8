"""Finds the values of a column in the rows that an INSERT, UPDATE or DELETE is about to write.

The statement's own values and criteria cost no query, and cover every row that it can write. If they
do not name the values, a SELECT with the same criteria finds them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.sql import operators, visitors

from fencepost._core.iterables import grouped
from fencepost._libraries.sqlalchemy import undocumented
from fencepost._transactions.sqlalchemy import of_connection
from fencepost.likes.sql.mapping.ids import rows_in
from fencepost.sql.dialects import is_mysql

UNKNOWN: Final = object()
"""Stands for the values that only the database knows."""


def writes_in(context: Any) -> list[Write]:
    """Return the writes of a statement that is about to run. A ``WITH`` clause can have several."""
    statement = undocumented.without_lambda(context.invoked_statement)
    statement = getattr(statement, "element", statement)  # That of from_statement().
    found = [statement] if context.is_crud or context.is_text or statement is None else []
    ctes = getattr(context.compiled, "ctes", None) or ()
    if is_nested := any(cte.element.is_dml for cte in ctes):
        # The compiled clauses may have the values of an earlier call.
        nested = (each.element for each in visitors.iterate(statement) if isinstance(each, sa.CTE))
        found += dict.fromkeys(each for each in nested if each.is_dml)
    return [Write(context, each, is_nested) for each in found]


@dataclass
class Write:
    """A statement that is about to run. For SQL text, ``statement`` has no table.

    Attributes:
        is_nested: Whether a ``WITH`` clause writes, so that a query with the same criteria might too.
    """

    context: Any
    statement: Any
    is_nested: bool

    @property
    def connection(self) -> sa.Connection:
        """The application's connection."""
        connection: sa.Connection = self.context.root_connection
        return connection

    @property
    def sql(self) -> str:
        """The statement's text."""
        return str(self.context.statement)

    @property
    def is_flush(self) -> bool:
        """Whether the ORM has written it for objects. The application's listeners run in a flush too."""
        transaction = of_connection(self.connection)
        session = transaction and (transaction.owner or transaction.main_joined)
        is_writing = session is not None and undocumented.is_writing_objects(session.user())
        return is_writing and "compiled_cache" in self.context.execution_options

    @property
    def executions(self) -> int:
        """The number of its parameter sets."""
        return len(self._parameters)

    @property
    def only_inserts(self) -> bool:
        """Whether it leaves all existing rows as they are."""
        return isinstance(self.statement, sa.Insert) and not self._conflict_updates

    def is_on(self, table: sa.Table) -> bool:
        """Return whether it writes a table, which the application may have defined a second time."""
        default = self.connection.dialect.default_schema_name
        wanted = table.name, table.schema or default
        return any((each.name, each.schema or default) == wanted for each in self._tables)

    def assigns(self, columns: Iterable[Any]) -> bool:
        """Return whether an UPDATE may change one of the columns."""
        if not isinstance(self.statement.table, sa.Table):
            return True
        (row,) = undocumented.assigned_rows(self.statement)
        assigned = {*map(_key, row), *self._parameters[0]}
        for column in columns:
            own = self._column(column.name)
            own = column if own is None else own
            has_onupdate = any(each.onupdate or each.server_onupdate for each in (column, own))
            if has_onupdate or assigned & {own.key, own.name}:
                return True
        return False

    def named(self, name: str) -> list[Any]:
        """Return the values of a column in the written rows, before and after. One may be ``UNKNOWN``."""
        statement = self.statement
        if (column := self._column(name)) is None:
            return [UNKNOWN]
        reader = _Reader(statement, statement.table, column, self._parameters)
        try:
            if isinstance(statement, sa.Insert):
                return reader.inserted() + reader.overwritten(self._conflict_updates)
            before = reader.allowed(statement.whereclause)
            return before + reader.updated() if isinstance(statement, sa.Update) else before
        except AttributeError, LookupError, TypeError:
            # A dialect or a version has other clauses.
            return [UNKNOWN]

    def queried(self, names: Sequence[str], *, lock: bool = True) -> list[list[Any]]:
        """Return what ``named`` does for each column, but ask the database for the unknown values."""
        statement = self.statement
        found = [self.named(name) for name in names]
        columns = [self._column(name) for name in names]
        if self.is_nested or any(column is None for column in columns):
            return found
        if isinstance(statement, sa.Insert):
            selected = undocumented.selected_columns(statement)
            sources = [[selected.get(column.key)] for column in columns]
            if not self.only_inserts or any(each is None for [each] in sources):
                return found
        else:
            sources = [[column, *self._new_values(column)] for column in columns]
        rows = self._select([each for source in sources for each in source], lock=lock)
        values = iter(zip(*rows, strict=True))
        queried = [[value for _ in source for value in next(values, ())] for source in sources]
        if isinstance(statement, sa.Update):
            for column_values, known in zip(queried, found, strict=True):
                column_values.extend(value for value in known if value is not UNKNOWN)
        return queried

    def _new_values(self, column: Any) -> list[Any]:
        """Return the SQL expression that an UPDATE assigns to a column, if it does."""
        if not isinstance(self.statement, sa.Update):
            return []
        (row,) = undocumented.assigned_rows(self.statement)
        values = [value for key, value in row.items() if _key(key) in (column.key, column.name)]
        return [each for each in values if _is_sql(each) and not isinstance(each, sa.BindParameter)]

    def _select(self, columns: list[Any], *, lock: bool) -> list[Any]:
        statement, connection = self.statement, self.connection
        query = sa.select(*(column.label(None) for column in columns))
        if lock and is_mysql(connection.dialect):  # Only a locking read sees the latest rows there.
            query = query.with_for_update()
        criteria = getattr(statement, "whereclause", None)
        keys = [*statement.table.primary_key]
        if criteria is not None and len(keys) == 1 and len(self._parameters) > 1:
            ids = self.named(keys[0].name)  # One query serves all rows of a flush.
            if not is_incomplete(ids):
                return rows_in(connection, query, keys[0], ids, exact=False)
        query = query.distinct() if criteria is None else query.distinct().where(criteria)
        own = {each.key for each in visitors.iterate(query) if isinstance(each, sa.BindParameter)}
        given = ({key: row[key] for key in own & row.keys()} for row in self._parameters)
        return [row for each in given for row in connection.execute(query, each)]

    def _column(self, name: str) -> Any:
        table = getattr(self.statement, "table", None)
        columns = () if table is None or isinstance(table, sa.Join) else table.c
        return next((each for each in columns if each.name == name), None)

    @cached_property
    def _tables(self) -> list[Any]:
        return _tables_of(getattr(self.statement, "table", None))

    @cached_property
    def _conflict_updates(self) -> list[tuple[list[Any], dict[Any, Any]]]:
        replaces = self.sql.upper().startswith("INSERT OR REPLACE")
        return undocumented.conflict_updates(self.statement) + [([], {})] * replaces

    @cached_property
    def _parameters(self) -> list[dict[str, Any]]:
        """The values of each execution. SQLAlchemy has already spread the lists of IN over them."""
        first, *others = self.context.compiled_parameters
        lists: dict[str, list[Any]] = {}
        for name, members in undocumented.expanded_parameters(self.context).items():
            # The members of a tuple are named "ids_1_1", "ids_1_2" and so on.
            rows = grouped((key.removeprefix(name).split("_")[1], first[key]) for key in members)
            lists[name] = [row[0] if len(row) == 1 else tuple(row) for row in rows.values()]
        return [first | lists, *others]


def _tables_of(target: Any) -> list[Any]:
    if isinstance(target, sa.Join):
        return _tables_of(target.left) + _tables_of(target.right)
    if isinstance(target, sa.Alias):
        return _tables_of(target.element)
    return [target] if hasattr(target, "fullname") else []


def _is_sql(value: Any) -> bool:
    return isinstance(value, sa.ClauseElement) or hasattr(value, "__clause_element__")


@dataclass(eq=False, repr=False)
class _Reader:
    """Finds the values of one column in the clauses of a statement."""

    _statement: Any
    _table: Any
    _column: Any
    _parameters: Sequence[Mapping[str, Any]]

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

    def overwritten(self, updates: list[tuple[list[Any], dict[Any, Any]]]) -> list[Any]:
        """Return the further values of the existing rows that an upsert changes."""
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
        if isinstance(criteria, sa.Grouping):
            return self.allowed(criteria.element)
        if isinstance(criteria, sa.BinaryExpression):
            return self._compared(criteria)
        if isinstance(criteria, sa.BooleanClauseList) and criteria.clauses:
            parts = [self.allowed(each) for each in criteria.clauses]
            if criteria.operator is operators.and_:
                return min(parts, key=lambda part: (is_incomplete(part), len(part)))
            return [value for part in parts for value in part]
        return [] if isinstance(getattr(criteria, "element", criteria), sa.False_) else [UNKNOWN]

    def _compared(self, comparison: sa.BinaryExpression[Any]) -> list[Any]:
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
            for index, each in enumerate(left.clauses if isinstance(left, sa.Tuple) else ()):
                if self._is_column(each):
                    rows = self._members(right)
                    return [row if row is UNKNOWN else row[index] for row in rows]
        return [UNKNOWN]

    def _members(self, collection: Any) -> list[Any]:
        if isinstance(collection, sa.BindParameter):
            return [member for members in self._values(collection) for member in members]
        if isinstance(collection, sa.Grouping) and isinstance(collection.element, sa.ClauseList):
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
        if isinstance(expression, sa.BindParameter):
            own = expression.effective_value
            key = expression.key
            if key not in self._parameters[0]:
                return [own]
            return [given.get(key, own) for given in self._parameters]
        if isinstance(expression, sa.Null):
            return [None]
        return [UNKNOWN if _is_sql(expression) else expression]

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
        table = self._table
        for each in (*getattr(table, "constraints", ()), *getattr(table, "indexes", ())):
            is_constraint = isinstance(each, sa.PrimaryKeyConstraint | sa.UniqueConstraint)
            if (is_constraint or getattr(each, "unique", False)) and each.columns:
                yield {column.key for column in each.columns}

    def _is_key(self, key: Any) -> bool:
        return _key(key) in (self._column.key, self._column.name)

    def _is_copy(self, expression: Any) -> bool:
        column = getattr(expression, "expression", expression)
        return isinstance(column, sa.ColumnClause) and column.name == self._column.name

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
