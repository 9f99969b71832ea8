"""Send a job if and only if a Django transaction commits. This needs the ``sql`` extra."""

from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from fencepost.errors import Refused
from fencepost.integrations.django.clients import get_client, project_settings
from fencepost.integrations.django.db.database import get_engine
from fencepost.jobs import Message
from fencepost.jobs.outbox import Relay, insert_statement
from fencepost.jobs.outbox.tables import DELIVERED
from fencepost.sql.guards import dialect_for

__all__ = ["add", "relay"]


def add(message: Message) -> None:
    """Write a job to the outbox, in the current transaction of the ``OUTBOX`` database.

    Tasks of ``django.tasks`` do not need this, because ``enqueue()`` calls it.

    Args:
        message: The result of a fencepost task's ``message()``, such as ``welcome.message(7)``.
    """
    if not isinstance(message, Message):
        raise Refused(f"outbox.add() takes the result of task.message(), got {message!r}")
    if message.repeated_job() is not None:
        return
    connection = _connection()
    dialect = dialect_for(connection.vendor)
    with connection.cursor() as cursor:
        cursor.execute(*_compile(insert_statement(message, dialect).inline(), dialect))


def relay() -> Relay:
    """Create a relay for the project's outbox. The ``fencepost_worker`` command runs one."""
    return Relay(get_client(), get_engine(_connection().alias))


def contains(job_id: str) -> bool:
    """Return whether the caller's transaction sees a row with this stored job id."""
    return stored_job(job_id) is not None


def stored_job(job_id: str) -> bytes | None:
    """Return the encoded job, if the caller's transaction sees its undelivered row."""
    with _connection().cursor() as cursor:
        cursor.execute(
            "SELECT record FROM fencepost_outbox WHERE id = %s AND task NOT LIKE %s",
            [job_id, f"{DELIVERED}%"],
        )
        row = cursor.fetchone()
    return None if row is None else bytes(row[0])


def fetch(query: Any) -> list[Any]:
    """Run a SQLAlchemy query on Django's connection to the outbox, and return its rows."""
    connection = _connection()
    with connection.cursor() as cursor:
        cursor.execute(*_compile(query, dialect_for(connection.vendor)))
        return list(cursor.fetchall())


def _compile(statement: Any, dialect: Any) -> tuple[str, list[Any]]:
    compiled = statement.compile(dialect=dialect)
    params = compiled.params
    return compiled.string, [params[name] for name in compiled.positiontup]


def _connection() -> Any:
    alias = project_settings().get("OUTBOX")
    if alias not in connections:
        raise ImproperlyConfigured(
            f'FENCEPOST["OUTBOX"] must be a database alias such as "default", got {alias!r}'
        )
    return connections[alias]
