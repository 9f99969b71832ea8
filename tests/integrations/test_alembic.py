"""Autogenerate leaves fencepost's tables alone and still sees the application's."""

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext

from fencepost.doctor.schemas import CAMPUS_SCHEMAS, SCHEMA_MODULES, load_schema
from fencepost.integrations import alembic
from fencepost.sql import migrations


@pytest.mark.parametrize("hook", alembic.__all__)
def test_filter_hides_only_our_tables(fencepost_database, hook):
    schemas = [load_schema(name) for name in SCHEMA_MODULES if name not in CAMPUS_SCHEMAS]
    migrations.upgrade(fencepost_database, *schemas)
    with fencepost_database.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE unused (id INTEGER)")

        def dropped(options):
            context = MigrationContext.configure(connection, opts=options)
            return [change[1].name for change in compare_metadata(context, sa.MetaData())]

        assert dropped({hook: getattr(alembic, hook)}) == ["unused"]
        assert "fencepost_outbox" in dropped({})
