"""Experiments that show whether the database or a change caused an error. They leave no data."""

import re
from collections.abc import Callable, Mapping
from typing import Final

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from fencepost.journal.policy import Control
from fencepost.sql import failures

_DML: Final = re.compile(r"(?i)\s*(insert|update|delete|select|with)\b")
_QUOTED_OR_COMMENT: Final = re.compile(
    r"""(?sx) ('[^']*' | "[^"]*" | `[^`]*`) | --[^\r\n]* | /\*.*?\*/"""
)


def without_comments(statement: str) -> str:
    """Return a statement with a space in place of each comment."""
    return _QUOTED_OR_COMMENT.sub(lambda match: match[1] or " ", statement)


class TransactionLost(Exception):
    """The ``error`` of a statement ended the whole transaction or its connection."""

    def __init__(self, error: Exception) -> None:
        super().__init__(failures.message(error))
        self.error = error


def attempt(
    connection: Connection, work: Callable[[], object], *, keep: bool = True
) -> Exception | None:
    """Run ``work`` under a savepoint, and return its error. Without ``keep``, always undo it.

    Raises:
        TransactionLost: The savepoint did not survive the error.
    """
    execute = connection.exec_driver_sql
    execute("SAVEPOINT fencepost_attempt")
    try:
        work()
    except Exception as error:
        try:
            execute("ROLLBACK TO SAVEPOINT fencepost_attempt")
        except SQLAlchemyError, OSError:
            raise TransactionLost(error) from error
        execute("RELEASE SAVEPOINT fencepost_attempt")
        return error
    if not keep:
        execute("ROLLBACK TO SAVEPOINT fencepost_attempt")
    execute("RELEASE SAVEPOINT fencepost_attempt")
    return None


def examine(error: Exception, connection: Connection) -> Control:
    """Test whether an error of ``save_many`` would have occurred with any value."""
    if isinstance(cause := error.__cause__ or error.__context__, DBAPIError):
        error = cause  # The application has wrapped it.
    if isinstance(error, DBAPIError):
        if failures.is_locked(error):
            return Control.LOCKED
        if failures.is_read_only(error) or fails_without_values(connection, error):
            return Control.FAILED
    return Control.INCONCLUSIVE  # Only save_many can write to the application's tables.


def fails_without_values(connection: Connection, error: Exception) -> bool:
    """Return whether the statement that raised ``error`` fails regardless of its parameters.

    EXPLAIN resolves tables and columns and checks privileges, but it does not run the statement.
    """
    if not isinstance(error, DBAPIError):
        return False
    # EXPLAIN would run a second statement, so even a semicolon in a comment rules the test out.
    statement = (error.statement or "").rstrip().removesuffix(";")
    if ";" in statement or not _DML.match(without_comments(statement)):
        return False
    values = error.params[0] if isinstance(error.params, list) and error.params else error.params
    nulls = dict.fromkeys(values) if isinstance(values, Mapping) else (None,) * len(values or ())
    try:
        repeated = attempt(
            connection,
            lambda: connection.exec_driver_sql(f"EXPLAIN {error.statement}", nulls).all(),
        )
    except TransactionLost as lost:
        raise lost.error from None
    if not isinstance(repeated, DBAPIError):
        return False
    # Later lines quote the statement, which now starts with EXPLAIN.
    first_lines = {failures.message(each).partition("\n")[0] for each in (error, repeated)}
    return len(first_lines) == 1 or failures.is_locked(repeated)
