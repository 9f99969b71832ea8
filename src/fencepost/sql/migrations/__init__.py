"""Versioned schemas, upgraded with Alembic.

Each feature that owns tables declares a ``Schema`` with its own linear history and its own version
table, ``fencepost_version_<name>``. The application's ``alembic_version`` table is never touched.

To change a table, edit its definition and add a file such as ``r0002_index_due_time.py`` to the
schema's revisions folder::

    revision = "0002"
    down_revision = "0001"
    additive = True

    def upgrade(migration: Migration) -> None:
        migration.create_index("ix_fencepost_outbox_due", "fencepost_outbox", ["due"])

A revision must be safe to run twice. MySQL commits each DDL statement separately, so an interrupted
revision is partly applied. Tables may also predate version tables, or come from the application's
own migrations. The methods of ``Migration`` therefore skip work that is already done.

A revision is ``additive`` if the code from before it stays correct on the new tables. That holds for a
new table, an index that is not unique, and a column that is nullable or has a server default. The new
code must then accept rows that the old code has written without that column. The version table lists
the additive revisions, and a process accepts unknown revisions only if all of them are listed there.

Each upgrade also hides the tables from a hosted PostgreSQL's HTTP API, which needs no revision.
"""

from fencepost.sql.migrations.runner import Migration, upgrade, upgrade_async, upgrade_sql
from fencepost.sql.migrations.schema import Schema, SchemaStatus

__all__ = ["Migration", "Schema", "SchemaStatus", "upgrade", "upgrade_async", "upgrade_sql"]
