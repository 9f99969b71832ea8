"""Resolve and validate the application's item and like columns."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NotRequired, TypeAlias, TypedDict

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnElement,
    Connection,
    DateTime,
    Dialect,
    FromClause,
    Table,
    and_,
    cast,
    func,
    select,
    true,
)

from fencepost.errors import Refused
from fencepost.likes.sql.counts import Counts, is_python_default
from fencepost.likes.sql.ids import (
    IdColumn,
    ImpossibleItem,
    as_text,
    needs_text,
    on_postgresql,
    with_text_ids,
)
from fencepost.likes.sql.unique_keys import UniqueKeys
from fencepost.sql import dialects

if TYPE_CHECKING:
    from sqlalchemy.orm import QueryableAttribute

ColumnRef: TypeAlias = "ColumnElement[Any] | QueryableAttribute[Any]"
Pairs: TypeAlias = list[tuple[Any, Any]]
OnFlush: TypeAlias = Callable[[Connection, Pairs, Pairs], object]


class TableOptions(TypedDict):
    """The keyword arguments of ``SqlLikes`` and ``AsyncSqlLikes``."""

    item: ColumnRef
    count: ColumnRef | None
    likes: FromClause | type[Any]
    like_item: NotRequired[str | ColumnRef]
    like_user: NotRequired[str | ColumnRef]
    liked_at: NotRequired[str | ColumnRef | None]
    where: NotRequired[Mapping[Any, Any] | None]
    values: NotRequired[Mapping[Any, Any] | None]
    on_unlike: NotRequired[Mapping[Any, Any] | None]
    on_flush: NotRequired[OnFlush | None]
    preserve_onupdate: NotRequired[bool | None]


class LikeTables:
    """The columns that a store uses. ``SqlLikes`` documents the arguments.

    Attributes:
        is_like: The condition that a row of ``likes`` is a like. Every query of that table needs it.
        of_item: The condition that a row of ``likes`` belongs to a row of ``items``.
        count_or_zero: An item's count, for a query of ``items``. It may have to count rows.
        number_of_likes: The aggregate that counts like rows. A user's duplicate rows count once.
        values: The values of a new like, apart from its ids and its time. They include ``where``.

    Raises:
        Refused: A column is missing or has the wrong type, or a required column has no value.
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
        where: Any = None,
        values: Any = None,
        on_unlike: Any = None,
        on_flush: OnFlush | None = None,
        preserve_onupdate: bool | None = None,
    ) -> None:
        dialects.require_supported(dialect)
        if preserve_onupdate is not None and not isinstance(preserve_onupdate, bool):
            raise Refused(f"preserve_onupdate must be True or False, got {preserve_onupdate!r}")
        if on_flush is not None and (
            not callable(on_flush) or inspect.iscoroutinefunction(on_flush)
        ):
            raise Refused(
                f"on_flush must be a plain function, even with an async engine, got {on_flush!r}"
            )
        self.dialect, self.on_flush = dialect, on_flush
        self._resolve_items(item, count)
        self._resolve_likes(likes, like_item, like_user, liked_at)
        self._resolve_values(where, values, on_unlike)
        self.counts = (
            None if self.count is None else Counts(self.item, self.count, preserve_onupdate)
        )
        self.is_like = and_(true(), *(column == value for column, value in self.where.items()))
        self.keys = UniqueKeys(self.like_item, self.like_user, self.where, self.values)
        self.number_of_likes: ColumnElement[int] = func.count()
        if not self.keys.is_declared:  # Rows without a user count too, as after SET NULL.
            user = self.like_user
            self.number_of_likes += func.count(user.distinct()) - func.count(user)
        rows = select(self.number_of_likes).where(self.of_item, self.is_like).correlate(self.items)
        # Without the cast, MySQL and MariaDB return a decimal for an unsigned column.
        self.count_or_zero: ColumnElement[int] = (
            rows.scalar_subquery()
            if self.count is None
            else cast(func.coalesce(self.count, 0), BigInteger)
        )
        self.has_python_defaults = self._check_defaults()

    def likers(self) -> Any:
        """Return a query for the users of likes. The caller adds the condition on the item."""
        query = select(self.like_user).where(self.is_like)
        return query if self.keys.is_declared else query.distinct()

    def _resolve_items(self, item: Any, count: Any) -> None:
        item, count = (getattr(column, "expression", column) for column in (item, count))
        owner = getattr(item, "table", None)
        if not isinstance(owner, Table):
            raise Refused(f"item must be a column of a table, got {item}")
        if count is not None and getattr(count, "table", None) is not owner:
            raise Refused(
                f"item and count must be columns of one table, got {item} and {count}; for a count "
                "in another table, pass count=None and update it in on_flush="
            )
        self.items: Table = owner
        self.item: Column[Any] = owner.c[item.key]
        self.count: Column[Any] | None = None if count is None else owner.c[count.key]
        self.item_ids = IdColumn(self.item, self.dialect, "item id", ImpossibleItem)

    def _resolve_likes(self, likes: Any, like_item: Any, like_user: Any, liked_at: Any) -> None:
        self.likes: Table = getattr(likes, "__table__", likes)
        if like_item is None:
            like_item = self._default_like_item(like_user)
        self.like_item = self._like_column("like_item", like_item)
        self.of_item = self.like_item == self.item
        if needs_text(self.item, self.like_item):
            self.like_item = with_text_ids(self.like_item, self.item_ids.kind)
            self.likes = self.like_item.table
            self.of_item = self.like_item == as_text(self.item, self.dialect)
        self.like_user = self._like_column("like_user", like_user)
        if self.like_user.key == self.like_item.key:
            raise Refused(
                f"like_item and like_user must differ, but both are {self.like_user.key!r}"
            )
        self.user_ids = IdColumn(self.like_user, self.dialect, "user id")
        self.liked_at = None if liked_at is None else self._like_column("liked_at", liked_at)
        if self.liked_at is not None and not isinstance(on_postgresql(self.liked_at), DateTime):
            raise Refused(
                f"liked_at must be a DateTime column or None, but {self.liked_at} is {self.liked_at.type!r}"
            )
        self.written = [c for c in (self.like_item, self.like_user, self.liked_at) if c is not None]

    def _resolve_values(self, where: Any, values: Any, on_unlike: Any) -> None:
        self.where = self._by_column("where", where)
        for column, value in self.where.items():
            if callable(value) or isinstance(value, list | tuple | set | frozenset | dict):
                raise Refused(f"where= needs one fixed value for {column.key!r}, got {value!r}")
        others = self._by_column("values", values)
        if both := sorted(column.key for column in others.keys() & self.where.keys()):
            raise Refused(f"where= already sets {both[0]!r}; remove it from values=")
        self.values = self.where | others
        self.on_unlike = self._by_column("on_unlike", on_unlike)
        if on_unlike is not None and not any(
            _differs(value, self.where[column])
            for column, value in self.on_unlike.items()
            if column in self.where
        ):
            raise Refused("on_unlike= must change a column of where=, or the row would stay a like")

    def _by_column(self, option: str, values: Any) -> dict[Column[Any], Any]:
        if not isinstance(values, Mapping | None):
            raise Refused(f"{option}= must be a dict of columns and values, got {values!r}")
        found = {self._like_column(option, key): value for key, value in (values or {}).items()}
        for column in found.keys() & self.written:
            raise Refused(f"the store sets {column.key!r} itself; remove it from {option}=")
        return found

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

    def _check_defaults(self) -> bool:
        """Require a value for every column, and return whether Python computes one for each row."""
        others = [column for column in self.likes.c if column not in {*self.written, *self.values}]
        for column in others:
            has_default = column.default is not None or column.server_default is not None
            if not (has_default or column.nullable or column is self.likes.autoincrement_column):
                raise Refused(
                    f"the column {column} is NOT NULL and has no default; name it in where= or "
                    "values=, or set server_default=FetchedValue() if the database fills it"
                )
        computed = [
            *map(callable, self.values.values()),
            *(is_python_default(c.default) for c in others),
        ]
        return any(computed) or (self.counts is not None and self.counts.has_python_onupdate)


def _differs(first: Any, second: Any) -> bool:
    """Compare two values. An SQL expression is taken to differ from everything."""
    return (first == second) is not True
