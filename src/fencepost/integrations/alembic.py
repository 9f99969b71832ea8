"""Create fencepost's tables in your own migrations, and keep autogenerate from dropping them.

Call ``create_tables`` in a migration. Autogenerate needs no change of ``env.py``, because Alembic
finds fencepost's plugin by itself. If ``env.py`` sets ``autogenerate_plugins`` without
``alembic.autogenerate.*``, pass either filter to ``context.configure()``. This module needs the
``sql`` extra.
"""

from typing import Final

from sqlalchemy import Connection

from fencepost.errors import Refused

__all__ = ["create_tables", "include_name", "include_object"]

_PREFIX: Final = "fencepost_"


def create_tables(connection: Connection) -> None:
    """Create or upgrade the tables of likes, reactions, write-behind, the guards and the outbox.

    The statements run in the connection's transaction, which the caller commits. Tables that are up
    to date are only read. Like the rest of a migration, this must run in one process at a time.

    If the role may not create or read the tables of reactions, they are skipped with a warning, and
    the transaction stays usable. No other feature needs them.

    Args:
        connection: In a migration, ``op.get_bind()``. With an ``AsyncConnection``, call
            ``await connection.run_sync(create_tables)``.

    Raises:
        ConfigMismatch: A newer version of fencepost has upgraded the tables. Nothing was changed.
        Refused: ``connection`` is not a connection, as in Alembic's offline mode, or the tables
            cannot be upgraded.
    """
    if not isinstance(connection, Connection):
        raise Refused(
            f"connection must be a Connection, got {type(connection).__name__}; pass op.get_bind() "
            "or the result of engine.begin(), or use `await connection.run_sync(create_tables)`. "
            "In Alembic's offline mode, get the statements from `fencepost db upgrade --sql`"
        )
    # Importing a feature adds its tables to every store's create_tables(). An application that only
    # uses the filters must not come to need those tables.
    from fencepost.jobs import outbox
    from fencepost.likes.sql import schema as likes
    from fencepost.likes.sql.schema import reactions
    from fencepost.sql import fence, gate, guards
    from fencepost.sql.migrations import runner

    # This comes first, so that nothing is changed if the tables of reactions are too new.
    status = runner.status_if_allowed(connection, reactions.SCHEMA)
    runner.upgrade_in(connection, [each.SCHEMA for each in (fence, gate, guards, likes, outbox)])
    if status is not None and not status.current:
        runner.upgrade_if_allowed(connection, reactions.SCHEMA)


def include_name(name: str | None, type_: str, parent_names: object) -> bool:
    """Return false for fencepost's tables, so that Alembic does not reflect them."""
    return not (type_ == "table" and (name or "").startswith(_PREFIX))


def include_object(
    item: object, name: str | None, type_: str, reflected: bool, compare_to: object
) -> bool:
    """Return false for fencepost's tables, even if the application's metadata includes them."""
    return include_name(name, type_, None)
