"""Store each row's destination, and stop SQLite from reusing the numbers of deleted rows."""

from sqlalchemy import Column, MetaData, String, Table

from fencepost.jobs.outbox.revisions import r0001_baseline
from fencepost.sql.migrations import Migration

revision = "0002"
down_revision = "0001"


def upgrade(migration: Migration) -> None:
    name = "fencepost_outbox"
    if migration.dialect == "sqlite" and not migration.has_column(name, "destination"):
        # SQLite can add AUTOINCREMENT only by rebuilding the table.
        old = Table(name, MetaData(), *r0001_baseline.columns(), schema=migration.schema)
        with migration.op.batch_alter_table(
            name,
            migration.schema,
            recreate="always",
            copy_from=old,
            table_kwargs={"sqlite_autoincrement": True},
        ):
            pass
    # Existing rows get the empty destination.
    migration.add_column(name, Column("destination", String(32), nullable=False, server_default=""))
