"""Ids as a column can hold them: what it can't is refused at the door, before anything is written."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from sqlalchemy import CHAR, BigInteger, Column, Dialect, Integer, SmallInteger, String, Text, Uuid
from sqlalchemy.dialects import postgresql
from sqlalchemy.types import TypeDecorator, TypeEngine

from fencepost._core.keys import bounded, unescape
from fencepost.errors import Refused
from fencepost.likes.store import Id


class IdColumn:
    """A column of ids: whole numbers, text or UUIDs.

    Args:
        column: The column.
        dialect: The database's: SQLite holds any 64 bits and any text in every column.
        what: For messages, ``an item``.

    Raises:
        Refused: It holds something else.
    """

    def __init__(self, column: Column[Any], dialect: Dialect, what: str) -> None:
        self._uuid = holds_uuids(column)
        try:
            kind = column.type.python_type
        except NotImplementedError:
            kind = object
        if self._uuid and kind is not str:  # a type of one's own does not say what it gives
            kind = UUID
        if kind not in (int, str, UUID):
            raise Refused(
                f"ids are whole numbers, text or UUIDs; the column {column} holds {kind.__name__}"
            )
        collation = getattr(column.type, "collation", None) or ""
        if isinstance(on_postgresql(column), postgresql.CITEXT) or collation.upper() == "NOCASE":
            raise Refused(
                f"the column {column} takes 'Ann' and 'ann' for one, whose likes would be counted twice here; "
                "give one that tells them apart, and ids in one spelling"
            )
        self.kind: type[int] | type[str] | type[UUID] = kind
        self._what = what
        self._strict = dialect.name == "postgresql"
        self._bits, self._length, self._padded = 64, 0, False
        if self._strict:
            held = column.type.dialect_impl(dialect)
            if isinstance(held, SmallInteger):
                self._bits = 16
            elif isinstance(held, Integer) and not isinstance(held, BigInteger):
                self._bits = 32
            elif isinstance(held, String):
                self._padded = isinstance(column.type, CHAR)
                self._length = held.length or int(self._padded)
        self._above = 2 ** (self._bits - 1)

    def key(self, value: Any) -> str:
        """An id as it stands in keys.

        Raises:
            Refused: The column can't hold it.
        """
        if self._uuid:
            return self._uuid_key(value)
        if type(value) is not self.kind:
            raise Refused(
                f"{self._what} of this store is {self.kind.__name__}, got {type(value).__name__} {value!r}"
            )
        if not isinstance(value, str):
            if not -self._above <= value < self._above:
                raise Refused(f"{self._what} is a {self._bits}-bit number, got {value!r}")
            return str(value)
        if self._strict and "\0" in value:
            raise Refused(f"{self._what} can't hold a NUL in PostgreSQL, got {value!r}")
        if self._length and len(value) > self._length:
            raise Refused(
                f"{self._what} has at most {self._length} characters, got {len(value)}: {value[:40]!r}…"
            )
        if self._padded and len(value) < self._length:
            raise Refused(
                f"{self._what} has {self._length} characters, CHAR adds blanks to {value!r}; make it VARCHAR"
            )
        return bounded(value)

    def _uuid_key(self, value: Any) -> str:
        """Of all ways to write a UUID the one that PostgreSQL has, or one user would be two."""
        try:
            return str(value if isinstance(value, UUID) else UUID(value))
        except (ValueError, AttributeError, TypeError):
            raise Refused(f"{self._what} of this store is a UUID, got {value!r}") from None

    def id(self, key: str) -> Id:
        """The inverse of ``key``."""
        return self.kind(unescape(key))


def holds_uuids(column: Column[Any]) -> bool:
    """Whether its values are UUIDs, whatever its type is called: on PostgreSQL they have one of their own."""
    return isinstance(on_postgresql(column), Uuid)


def on_postgresql(column: Column[Any]) -> TypeEngine[Any]:
    """The type that PostgreSQL has for a column, under whatever an application wrapped around it."""
    held = column.type.dialect_impl(postgresql.dialect())  # type: ignore[no-untyped-call]
    return held.impl_instance if isinstance(held, TypeDecorator) else held


def wide(of: Column[Any]) -> TypeEngine[Any]:
    """The type of an id in an array: as wide as any, so that only the column itself can refuse it."""
    if holds_uuids(of):
        return Uuid()
    return BigInteger() if of.type.python_type is int else Text()
