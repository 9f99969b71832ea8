"""Column types that behave alike on every supported database.

Each one produces the plain SQLAlchemy type on SQLite and PostgreSQL and corrects a MySQL default.
"""

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import DateTime, LargeBinary, String, Text
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.types import TypeEngine

from fencepost import _lazy

MYSQL: Final = ("mysql", "mariadb")

#: MySQL's TEXT and BLOB hold only 64 KB.
LONG_TEXT: Text
LONG_BINARY: LargeBinary
#: MySQL's DATETIME drops microseconds by default. It has no time zone either, so store UTC.
TIMESTAMP: DateTime

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Build the three types above on first use, because they import the MySQL dialect."""
        if name not in ("LONG_TEXT", "LONG_BINARY", "TIMESTAMP"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        mysql = _lazy.load("sqlalchemy.dialects.mysql")
        plain, variant = {
            "LONG_TEXT": (Text(), mysql.LONGTEXT(charset="utf8mb4")),
            "LONG_BINARY": (LargeBinary(), mysql.LONGBLOB()),
            "TIMESTAMP": (DateTime(timezone=True), mysql.DATETIME(fsp=6)),
        }[name]
        return globals().setdefault(name, plain.with_variant(variant, *MYSQL))


# By the name of SQLAlchemy's class, which needs no import of a dialect.
_INTEGER_BITS: Final = {
    "BigInteger": 64,
    "Integer": 32,
    "MEDIUMINT": 24,
    "SmallInteger": 16,
    "TINYINT": 8,
}


def integer_range(type_: TypeEngine[Any]) -> range:
    """Return the values that an integer type holds on PostgreSQL or MySQL, or BIGINT's if unknown."""
    names = [cls.__name__ for cls in type(type_).__mro__]
    bits = next((_INTEGER_BITS[name] for name in names if name in _INTEGER_BITS), 64)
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
