"""Resolve and validate the application's item and like columns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NotRequired, TypeAlias, TypedDict

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnElement,
    DateTime,
    Dialect,
    FromClause,
    Table,
    cast,
    func,
)

from fencepost.errors import Refused
from fencepost.likes.sql.counts import Counts
from fencepost.likes.sql.ids import IdColumn, on_postgresql
from fencepost.sql import dialects

if TYPE_CHECKING:
    from sqlalchemy.orm import QueryableAttribute

ColumnRef: TypeAlias = "ColumnElement[Any] | QueryableAttribute[Any]"


class TableOptions(TypedDict):
    """The keyword arguments of ``SqlLikes`` and ``AsyncSqlLikes``."""

    item: ColumnRef
    count: ColumnRef
    likes: FromClause | type[Any]
    like_item: NotRequired[str | ColumnRef]
    like_user: NotRequired[str | ColumnRef]
    liked_at: NotRequired[str | ColumnRef | None]
    preserve_onupdate: NotRequired[bool | None]


class LikeTables:
    """The columns that a store uses. ``SqlLikes`` documents the arguments.

    Raises:
        Refused: A column is missing or has the wrong type, or a required column has no default.
    """

    def __init__(
        self,
        dialect: Dialect,
        *,
        item: Any,
        count: Any,
        likes: Any,
        like_item: Any = None,
        like_user: Any = "user_id",
        liked_at: Any = "liked_at",
        preserve_onupdate: bool | None = None,
    ) -> None:
        dialects.require_supported(dialect)
        item, count = (getattr(column, "expression", column) for column in (item, count))
        owner = getattr(item, "table", None)
        if not isinstance(owner, Table) or getattr(count, "table", None) is not owner:
            raise Refused(f"item and count must be columns of one table, got {item} and {count}")
        self.dialect = dialect
        self.items: Table = item.table
        self.item: Column[Any] = self.items.c[item.key]
        self.count: Column[Any] = self.items.c[count.key]
        # Without the cast, MySQL and MariaDB return a decimal for an unsigned column.
        self.count_or_zero = cast(func.coalesce(self.count, 0), BigInteger)
        self.likes: Table = getattr(likes, "__table__", likes)
        if like_item is None:
            like_item = self._default_like_item(like_user)
        self.like_item = self._like_column("like_item", like_item)
        self.like_user = self._like_column("like_user", like_user)
        self.liked_at = None if liked_at is None else self._like_column("liked_at", liked_at)
        if self.liked_at is not None and not isinstance(on_postgresql(self.liked_at), DateTime):
            raise Refused(
                f"liked_at must be a DateTime column or None, but {self.liked_at} is {self.liked_at.type!r}"
            )
        self.counts = counts = Counts(self.item, self.count, preserve_onupdate)
        self.columns = (counts.item, counts.count, self.like_item, self.like_user, self.liked_at)
        others = [column for column in self.likes.c if column not in set(self.columns)]
        for column in others:
            self._require_default(column)
        defaults = [column.default for column in others]
        defaults += [c.onupdate for c in counts.item.table.c if c is not counts.count]
        self.has_python_defaults = any(map(_is_python_default, defaults))
        self.item_ids = IdColumn(self.item, dialect, "item id")
        self.user_ids = IdColumn(self.like_user, dialect, "user id")

    def _default_like_item(self, like_user: Any) -> str:
        if "activity_id" in self.likes.c:
            return "activity_id"
        user = self._like_column("like_user", like_user)
        # Comparing names also works while the targets of other foreign keys are not yet imported.
        targets = {f"{table}.{self.item.key}" for table in (self.items.fullname, self.items.name)}
        names = {
            key.parent.key
            for key in self.likes.foreign_keys
            if key.target_fullname in targets and key.parent is not user
        }
        if len(names) != 1:
            raise Refused(
                f"the table {self.likes.name!r} has {len(names)} foreign keys to {self.item}; "
                f"set like_item= to one of {', '.join(self.likes.c.keys())}"
            )
        return names.pop()

    def _like_column(self, option: str, reference: Any) -> Column[Any]:
        name = getattr(getattr(reference, "expression", reference), "key", reference)
        names = self.likes.c.keys()
        if name not in names:
            hint = ", or to None if likes have no timestamp" if option == "liked_at" else ""
            raise Refused(
                f"the table {self.likes.name!r} has no column {name!r}; set {option}= to one of "
                f"{', '.join(names)}{hint}"
            )
        return self.likes.c[str(name)]

    def _require_default(self, column: Column[Any]) -> None:
        has_default = column.default is not None or column.server_default is not None
        if not (has_default or column.nullable or column is self.likes.autoincrement_column):
            raise Refused(
                f"the column {column} is NOT NULL and has no default; add one, or set "
                "server_default=FetchedValue() if the database fills it"
            )


def _is_python_default(default: Any) -> bool:
    """Return whether SQLAlchemy computes this default in Python for each row."""
    return default is not None and not (default.is_clause_element or default.is_sequence)
