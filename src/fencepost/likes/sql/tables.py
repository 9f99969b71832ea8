"""The application's tables, as a like cache needs them: what can't work is refused when a store is made."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Column, DateTime, Table

from fencepost.errors import Refused
from fencepost.likes.sql.ids import on_postgresql

Columns = tuple[Column[Any], Column[Any], Column[Any], Column[Any], Column[Any] | None]
"""Item and count; of a like its item, user and time. The others are the application's."""


def columns_of(item: Any, count: Any, likes: Any, **named: Any) -> Columns:
    """Find them: columns or attributes of a class; ``like_item``, ``like_user``, ``liked_at`` also by name.

    Raises:
        Refused: One does not exist or can't hold what it shall, or nothing fills another one.
    """
    item, count = (getattr(one, "expression", one) for one in (item, count))
    items, same = (getattr(one, "table", None) for one in (item, count))
    if same is not items or not isinstance(items, Table):
        raise Refused(f"item and count are columns of one table, got {item} and {count}")
    likes = likes.__table__ if hasattr(likes, "__table__") else likes
    found = {option: _column(likes, option, one) for option, one in named.items()}
    at = found["liked_at"]
    if at is not None and not isinstance(on_postgresql(at), DateTime):
        raise Refused(f"liked_at is a DateTime, or None; the column {at} is {at.type!r}")
    for one in likes.c:
        if not (
            one.nullable
            or one.default is not None
            or one.server_default is not None
            or one is likes.autoincrement_column
            or one in set(found.values())
        ):
            raise Refused(
                f"nothing fills the column {one}, which may not be NULL: give it a default, or "
                "server_default=FetchedValue() if the database does"
            )
    liked = found["like_item"], found["like_user"], at
    return items.c[item.key], items.c[count.key], *liked


def _column(likes: Any, option: str, one: Any) -> Any:
    if one is None and option == "liked_at":
        return None
    name = one if isinstance(one, str) else getattr(getattr(one, "expression", one), "key", one)
    if name not in likes.c.keys():  # noqa: SIM118  # a collection of columns, no dict
        none = ", or None where no time is kept" if option == "liked_at" else ""
        raise Refused(
            f"the table {likes.name!r} has no column {name!r}; give {option}= one of "
            f"{', '.join(likes.c.keys())}{none}"
        )
    return likes.c[name]
