"""Column types that behave alike on every supported database.

Each one produces the plain SQLAlchemy type on SQLite and PostgreSQL and corrects a MySQL default.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import BigInteger, DateTime, Integer, LargeBinary, SmallInteger, String, Text
from sqlalchemy.dialects import mysql
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.types import TypeEngine

MYSQL: Final = ("mysql", "mariadb")

#: MySQL's TEXT and BLOB hold only 64 KB.
LONG_TEXT: Final = Text().with_variant(mysql.LONGTEXT(charset="utf8mb4"), *MYSQL)
LONG_BINARY: Final = LargeBinary().with_variant(mysql.LONGBLOB(), *MYSQL)
#: MySQL's DATETIME drops microseconds by default. It has no time zone either, so store UTC.
TIMESTAMP: Final = DateTime(timezone=True).with_variant(mysql.DATETIME(fsp=6), *MYSQL)

# Subclasses come before Integer.
_INTEGER_BITS: Final = {
    BigInteger: 64,
    mysql.MEDIUMINT: 24,
    SmallInteger: 16,
    mysql.TINYINT: 8,
    Integer: 32,
}


def integer_range(type_: TypeEngine[Any]) -> range:
    """Return the values that an integer type holds on PostgreSQL or MySQL, or BIGINT's if unknown."""
    bits = next((bits for cls, bits in _INTEGER_BITS.items() if isinstance(type_, cls)), 64)
    start = 0 if getattr(type_, "unsigned", False) else -(1 << (bits - 1))
    return range(start, start + (1 << bits))


class _BinaryVarchar(String):
    """A VARCHAR with the binary, non-padding collation of MySQL or MariaDB."""


@compiles(_BinaryVarchar, *MYSQL)
def _compile_binary_varchar(type_: _BinaryVarchar, compiler: Any, **_: Any) -> str:
    collation = exact_collation(compiler.dialect)
    return f"VARCHAR({type_.length}) CHARACTER SET utf8mb4 COLLATE {collation}"


def exact_collation(dialect: Any) -> str:
    """Return the MySQL or MariaDB collation under which only identical strings are equal."""
    return "utf8mb4_nopad_bin" if dialect.is_mariadb else "utf8mb4_0900_bin"


def exact_string(length: int) -> String:
    """Return a VARCHAR type for keys and ids, which must be compared exactly.

    MySQL's default collations ignore case, accents and sometimes trailing spaces, which would make
    two different keys share a row.
    """
    return String(length).with_variant(_BinaryVarchar(length), *MYSQL)
