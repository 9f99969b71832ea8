"""Idempotency keys and fencing checks for Django's transactions. This needs the ``sql`` extra.

List the databases in ``FENCEPOST["GUARDS"]``, and run ``manage.py migrate``. For any other database,
these functions raise ``ImproperlyConfigured``. A failed statement raises Django's exception, and
marks the ``atomic()`` block for rollback.
"""

from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from typing import cast

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, IntegrityError, connections, transaction
from django.utils import timezone

from fencepost import _lazy
from fencepost._core.fenced import Fenced
from fencepost._core.text import brief
from fencepost._libraries.django import undocumented
from fencepost.errors import Refused
from fencepost.integrations.django.clients import guarded_databases

with _lazy.from_extra("sql"):
    from sqlalchemy import Connection, exc

    from fencepost.jobs import Job, outbox
    from fencepost.sql import guards
    from fencepost.sql.guards import ForeignConnection, Result, dialect_for

__all__ = ["forget_done", "keep_result", "once", "pass_gate"]


def once(key: str | Job, *, using: str | None = None) -> guards.Once:
    """Record an idempotency key, which commits or rolls back with the caller's ``atomic()`` block.

    Concurrent callers wait for the first transaction to end and then see its outcome.
    With a PostgreSQL schema per tenant, each tenant has its own keys.

    Args:
        key: Identifies the effect in 1 to 255 characters. A job can pass ``this_job()``.
        using: The alias of the database. None means ``"default"``.

    Returns:
        A value that is truthy if the caller must apply the effect. Otherwise its ``result`` is the
        string that the first caller passed to ``keep_result``, or None.

    Raises:
        TransactionManagementError: The caller is not inside ``atomic()`` on that database.
        Refused: The key is invalid, ``migrate`` has not created the tables, or another schema has
            the key and may be the same tenant.
    """
    if isinstance(key, Job):
        return _apply(partial(outbox.once, key), using)
    return _apply(partial(guards.once, key=key), using)


def keep_result(key: str | Job, result: str, *, using: str | None = None) -> None:
    """Store a result that later calls of ``once`` return. Use the block that recorded the key.

    Args:
        key: The key that was passed to ``once``.
        result: The string to store.
        using: The alias of the database. None means ``"default"``.

    Raises:
        TransactionManagementError: The caller is not inside ``atomic()`` on that database.
        Refused: The key has not been recorded, or an argument is invalid.
    """
    if not isinstance(key, str | Job):
        raise Refused(f"key must be a string or this_job(), got {brief(key)}")
    if not isinstance(result, str):
        raise Refused(f"result must be a string, got {result!r:.60}; use str() or json.dumps()")
    if isinstance(key, Job):
        _apply(partial(outbox.keep_result, key, result=result), using)
    else:
        _apply(partial(guards.keep_result, key=key, result=result), using)


def forget_done(before: datetime, *, using: str | None = None) -> int:
    """Delete old idempotency keys, and return their number. This needs no ``atomic()`` block.

    Args:
        before: Keys recorded before this time are deleted. With ``USE_TZ``, it needs a time zone.
        using: The alias of the database. None means ``"default"``.

    Raises:
        Refused: ``before`` is invalid.
    """
    if not isinstance(before, datetime):
        raise Refused(f"before must be a datetime, such as timezone.now() - age, got {before!r}")
    if not settings.USE_TZ and timezone.is_naive(before):
        before = timezone.make_aware(before, timezone.get_default_timezone())
    with transaction.atomic(_alias(using)):
        return _apply(partial(guards.forget_done, before=before), using)


def pass_gate(scope: str, lease: Fenced, *, using: str | None = None) -> None:
    """Check that no newer lock holder has passed this gate. Call it first in ``atomic()``.

    Other callers wait until the transaction ends. Once it commits, older holders are rejected.

    Args:
        scope: The name of the protected resource, usually the lock's name. 1 to 255 characters.
        lease: The caller's lease, or a leader's term.
        using: The alias of the database. None means ``"default"``.

    Raises:
        FenceRefused: A newer holder has passed. Let the error leave the ``atomic()`` block.
        TransactionManagementError: The caller is not inside ``atomic()`` on that database.
        Refused: An argument is invalid, or ``migrate`` has not created the tables.
    """
    if not (hasattr(lease, "fence") and hasattr(lease, "token")):
        raise Refused(
            f"lease must be a lease or a term, got {type(lease).__name__}; "
            "with cache.lock(), pass lock.lease"
        )
    _apply(partial(guards.pass_gate, scope=scope, lease=lease), using)


def _alias(using: str | None) -> str:
    alias = DEFAULT_DB_ALIAS if using is None else using
    if alias not in guarded_databases():
        raise ImproperlyConfigured(
            f'add {alias!r} to the list FENCEPOST["GUARDS"], and run `manage.py migrate`'
        )
    return alias


def _apply[T](guard: Callable[[Connection], T], using: str | None) -> T:
    """Run a guard of ``fencepost.sql.guards`` in the caller's transaction."""
    alias = _alias(using)
    _require_transaction(alias)
    schema = getattr(connections[alias], "schema_name", None)  # django-tenants sets it.
    dialect = dialect_for(connections[alias].vendor)
    connection = ForeignConnection(dialect, partial(_run, alias), schema)
    try:
        return guard(cast("Connection", connection))
    except exc.DBAPIError as error:
        original = error.__cause__ or error
    except Refused as error:
        if not isinstance(error.__context__, exc.DBAPIError):
            raise
        original = error  # It explains a statement that failed on a missing table.
    # After a lock timeout or a deadlock, MySQL would commit later statements without the guard.
    if undocumented.in_atomic_block(connections[alias]):
        transaction.set_rollback(True, alias)
    raise original


def _require_transaction(alias: str) -> None:
    blocks = undocumented.atomic_blocks(connections[alias])
    # The block of a TestCase does not count, or code that lacks its own would pass its tests.
    if transaction.get_autocommit(alias) or (blocks and undocumented.is_test_case(blocks[-1])):
        raise transaction.TransactionManagementError(
            f"call a guard inside transaction.atomic(using={alias!r}), with the writes that it guards"
        )


def _run(alias: str, sql: str, parameters: Sequence[object]) -> Result:
    try:
        with connections[alias].cursor() as cursor:
            cursor.execute(sql, parameters)
            rows = cursor.fetchall() if cursor.description else ()
            return Result(rows, cursor.rowcount)
    except Error as error:  # The guards recognize duplicate keys and missing tables in this form.
        kind = exc.IntegrityError if isinstance(error, IntegrityError) else exc.DBAPIError
        raise kind(sql, None, error.__cause__ or error) from error
