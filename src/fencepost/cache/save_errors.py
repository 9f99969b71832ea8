"""Decides whether an exception from ``save_many`` was caused by a value or by the source.

Only a value's own failures may lead to a dead letter. An exception of neither kind counts against a
value only if other values were saved in the same flush, so a bug in ``save_many`` discards nothing.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from fencepost.errors import OutcomeUnknown, Unavailable

# Class names from PEP 249, which drivers and ORMs share, and of pool timeouts.
_VALUE_ERRORS: Final = frozenset({"IntegrityError", "DataError"})
_SOURCE_ERRORS: Final = frozenset({"OperationalError", "InterfaceError", "TimeoutError"})


def is_value_failure(error: Exception) -> bool:
    """Return whether the source rejected a value, so that other values may succeed."""
    if (wrapped := _sqlalchemy_error(error)) is not None:
        from fencepost.sql import failures

        return failures.is_row_error(wrapped)
    return _has_class(error, _VALUE_ERRORS)


def is_source_failure(error: Exception) -> bool:
    """Return whether the source was unreachable or busy, so that no value is at fault."""
    if is_value_failure(error):
        return False  # MySQL drivers report a failed CHECK constraint as an OperationalError.
    if (wrapped := _sqlalchemy_error(error)) is not None:
        from fencepost.sql import failures

        if (
            failures.is_retryable(wrapped)
            or failures.is_locked(wrapped)
            or failures.is_denied(wrapped)
        ):
            return True
    return isinstance(error, Unavailable | OutcomeUnknown | OSError) or _has_class(
        error, _SOURCE_ERRORS
    )


def _sqlalchemy_error(error: Exception) -> Any:
    module = sys.modules.get("sqlalchemy.exc")  # SQLAlchemy is an optional dependency.
    return error if module is not None and isinstance(error, module.DBAPIError) else None


def _has_class(error: Exception, names: frozenset[str]) -> bool:
    return any(base.__name__ in names for base in type(error).__mro__)
