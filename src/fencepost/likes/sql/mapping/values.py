"""Values of a new like that depend on its item or its user, such as a thread or a tenant."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import sqlalchemy as sa
from sqlalchemy.types import NullType, TypeDecorator, TypeEngine

from fencepost._serialization.hints import lazy_signature
from fencepost.errors import Refused
from fencepost.likes.sql.mapping.counts import is_python_default
from fencepost.likes.sql.mapping.ids import rows_in

Pairs: TypeAlias = list[tuple[Any, Any]]


@dataclass(frozen=True)
class PerLike:
    """Computes a column for a batch of (item, user) pairs, in the flush's transaction."""

    compute: Callable[[sa.Connection, Pairs], Sequence[Any]]


class NeedsContext(BaseException):
    """Stands in for the execution context of a default. Any use raises it, past the default's handlers."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name) if name.startswith("__") else self


def python_value(default: Any) -> Any:
    """Return a column default's constant, or else a function that computes it or raises ``NeedsContext``."""
    return (lambda: default.arg(NeedsContext())) if default.is_callable else default.arg


def python_defaults(table: sa.Table, kind: str) -> dict[sa.Column[Any], Any]:
    """Return the ``default`` or ``onupdate`` values that Python computes."""
    found = {column: getattr(column, kind) for column in table.c}
    return {c: python_value(default) for c, default in found.items() if is_python_default(default)}


def resolve(value: Any, item: sa.Column[Any], like_user: sa.Column[Any]) -> Any:
    """Return a ``PerLike`` if an entry of ``values`` depends on the like, and otherwise the entry.

    Raises:
        Refused: The value is a column of an unrelated table, or a function of other arguments.
    """
    if takes_pair(value):
        return PerLike(partial(_call, value))
    expression = value.expression if hasattr(value, "__clause_element__") else value
    if not isinstance(expression, sa.ColumnElement):
        return value
    sources = set(sa.select(expression).columns_clause_froms)
    if not sources:
        return value
    if sources == {item.table}:
        return PerLike(partial(_copy, expression, item, 0))
    for key in like_user.foreign_keys:
        if sources == {key.column.table}:
            return PerLike(partial(_copy, expression, key.column, 1))
    raise Refused(
        f"values= can copy columns of the item, or of the table that {like_user} refers to, got "
        f"{expression}; pass a function of the item and the user that returns a subquery"
    )


class _OrNull(TypeDecorator[Any]):
    """Converts None as another type does, or to NULL if that type does not expect None.

    Each write tries the type again. A trial call could have effects, or lack the context of a write.
    """

    impl: Any = NullType
    cache_ok = True

    def __init__(self, inner: TypeEngine[Any]) -> None:
        self.impl = self.inner = inner

    def bind_processor(self, dialect: sa.Dialect) -> Callable[[Any], Any] | None:
        convert = super().bind_processor(dialect)
        if convert is None:
            return None

        def convert_or_null(value: Any) -> Any:
            try:
                return convert(value)
            except ArithmeticError, AssertionError, AttributeError, TypeError, ValueError:
                return None
            except KeyError as error:
                if error.args != (None,):  # It lacks something else, such as its tenant.
                    raise
                return None

        return convert_or_null


def bound_nones(
    values: Mapping[sa.Column[Any], Any], dialect: sa.Dialect
) -> dict[sa.Column[Any], Any]:
    """Return a parameter for each None that its column's type may convert, as in a plain INSERT.

    Inside an expression, SQLAlchemy renders None as NULL without calling the type.
    """
    parameters = {}
    for column, value in values.items():
        if value is not None:
            continue
        parameter = sa.literal(None, column.type)
        stored = column.type.dialect_impl(dialect)
        if stored.bind_processor(dialect) or stored.bind_expression(parameter) is not None:
            # A bare parameter would lose this type when a writer coerces it to the column's.
            parameters[column] = sa.type_coerce(parameter, _OrNull(column.type))
    return parameters


def takes_pair(value: Any) -> bool:
    """Return whether a value is a function that requires an item and a user.

    Raises:
        Refused: The function requires other arguments.
    """
    try:
        signature = lazy_signature(value)
    except TypeError, ValueError:  # It is no function, or a built-in one such as time.time.
        return False
    for arguments in ((), ("item", "user")):
        try:
            signature.bind(*arguments)
        except TypeError:
            continue
        return bool(arguments)
    raise Refused(f"a value's function must take () or (item, user), but it takes {signature}")


def _call(
    function: Callable[[Any, Any], Any], connection: sa.Connection, pairs: Pairs
) -> list[Any]:
    return [_evaluate(connection, function(item, user)) for item, user in pairs]


def _evaluate(connection: sa.Connection, value: Any) -> Any:
    if isinstance(value, sa.ColumnElement):
        value = sa.select(value)
    return connection.scalar(value) if isinstance(value, sa.Select) else value


def _copy(
    expression: sa.ColumnElement[Any],
    key: sa.Column[Any],
    position: int,
    connection: sa.Connection,
    pairs: Pairs,
) -> list[Any]:
    """Read an expression from the rows whose ``key`` is the id at ``position`` of each pair."""
    ids = [pair[position] for pair in pairs]
    found = dict(rows_in(connection, sa.select(key, expression), key, [*set(ids)]))
    return [found.get(each) for each in ids]
