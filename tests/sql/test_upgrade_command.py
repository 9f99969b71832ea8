"""``fencepost db upgrade``, and agreement between revisions and table definitions."""

import pytest
from click.testing import CliRunner
from sqlalchemy import inspect

from fencepost.cli.db import db
from fencepost.doctor.schemas import SCHEMA_MODULES, installed_schemas, load_schema
from support.servers.databases import async_url, run_script, schema_differences


def upgrade(*args):
    return CliRunner(env={"FENCEPOST_DATABASE": None}).invoke(
        db, ["upgrade", *args], catch_exceptions=False
    )


def test_revisions_produce_the_defined_tables(engine, database_url):
    result = upgrade("--database", async_url(database_url), "--campus")
    assert result.exit_code == 0, result.output
    assert schema_differences(engine) == []


def test_every_revision_can_run_twice(engine, database_url):
    upgrade("--database", database_url, "--campus")
    for name in SCHEMA_MODULES:
        load_schema(name).version_table.drop(engine)
    result = upgrade("--database", database_url)
    assert result.exit_code == 0, result.output
    assert schema_differences(engine) == []


def test_printed_script_produces_the_defined_tables(engine, database_url):
    script = upgrade("--database", database_url, "--campus", "--sql").stdout
    assert inspect(engine).get_table_names() == []
    run_script(engine, script)
    assert schema_differences(engine) == []
    assert ";" not in upgrade("--database", database_url, "--sql").stdout


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_application_tables_are_left_alone(engine, database_url):
    run_script(engine, "CREATE TABLE activities (x TEXT); CREATE TABLE alembic_version (x TEXT);")
    upgrade("--database", database_url, "--schema", "guards")
    with engine.connect() as connection:
        assert installed_schemas(connection) == ["guards"]
    assert upgrade("--database", database_url).exit_code == 0
    others = [
        name for name in inspect(engine).get_table_names() if not name.startswith("fencepost_")
    ]
    assert others == ["activities", "alembic_version"]


def test_bad_targets_are_reported_without_secrets(tmp_path):
    assert upgrade("--data", str(tmp_path)).exit_code == 2
    for url in (
        "hunter2",
        "nosuch://user:hunter2@/db",
        f"postgresql://user:hunter2@/db?host={tmp_path}",
    ):
        result = upgrade("--database", url)
        assert result.exit_code == 1
        assert "hunter2" not in result.output
    assert list(tmp_path.iterdir()) == []
