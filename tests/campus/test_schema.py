"""Migrations, query plans, text storage and the schema health check."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import MetaData, event

from campus.running import campus, command, eventually, open_app
from campus.test_pages import as_browser, sign_in
from campus.test_seats import RULE, SPRING, make
from fencepost.campus.domain import booking_tables, detail_tables, end_tables, periodic, tables
from fencepost.campus.health import SCHEMAS
from fencepost.doctor.database import check_database
from fencepost.sql import migrations
from support.revisions import later_release


def test_revisions_produce_the_declared_tables(each_database):
    modules = [tables, booking_tables, detail_tables, end_tables]
    engine = tables.open_engine(each_database)
    migrations.upgrade(engine, *(module.SCHEMA for module in modules))
    declared = MetaData()
    for module in modules:
        for table in module.SCHEMA.tables:
            table.to_metadata(declared)
    version_tables = {module.SCHEMA.version_table.name for module in modules}
    options = {
        "compare_type": engine.dialect.name in ("sqlite", "postgresql"),
        "include_name": lambda name, *_: name not in version_tables,
    }
    with engine.connect() as connection:
        context = MigrationContext.configure(connection, opts=options)
        differences = compare_metadata(context, declared)
    engine.dispose()
    assert differences == []


@pytest.mark.parametrize("option", ["--campus", "--schema=ends"])
async def test_upgrade_command_creates_every_campus_table(settings, sqlite_url, option):
    assert (await command("db", "upgrade", "--database", sqlite_url, option)).exit_code == 0
    engine = tables.open_engine(replace(settings, database=sqlite_url))
    with engine.connect() as connection:
        pending = [schema for schema in SCHEMAS if not schema.status(connection).current]
    engine.dispose()
    assert all(table.name.startswith("fencepost_") for each in pending for table in each.tables)


def test_doctor_passes_a_database_that_only_awaits_the_table_of_ends(each_database):
    def level_without(table):
        with engine.begin() as connection:
            connection.exec_driver_sql(f"DROP TABLE {table}")
        findings = check_database(engine.url.render_as_string(hide_password=False))
        return {each.level for each in findings if "_ends" in each.text or "The ends" in each.text}

    engine = tables.open_engine(each_database)
    migrations.upgrade(engine, *SCHEMAS)
    assert level_without("campus_ends") == {"danger"}
    assert level_without("fencepost_version_ends") == {"warning"}
    engine.dispose()


async def test_text_round_trips_and_similar_names_stay_distinct(each_database):
    title = "Dance \U0001fa77\U0001fa89 \uf8ff 👩‍👩‍👧 ' \\ %s 舞"
    users = {"ada", "Ada", "adá", "\U0001fa77", "\U0001fa89"}
    async with open_app(each_database) as api:
        url = f"/api/activities/{await make(api, title=title, capacity=9)}"
        for user in users:
            (await api.put(f"{url}/likes/{user}?durability=committed")).raise_for_status()
            for path in ("", "/confirmation", "/confirmation"):
                (await api.put(f"{url}/seats/{user}{path}")).raise_for_status()
        assert (await api.get(url)).json()["title"] == title
        assert (await api.get(f"{url}/seats")).json()["taken"] == len(users)
        assert {item["user"] for item in (await api.get(f"{url}/likes")).json()["items"]} == users


async def test_health_check_fails_while_the_schema_is_unusable(each_database):
    async with open_app(replace(each_database, desk=False, flusher=False)) as api:

        async def healthy():
            return (await api.get("/healthz")).is_success

        for template, good, bad in (
            ("ALTER TABLE {} RENAME TO {}", "activities_likes", "hidden"),
            ("ALTER TABLE {} RENAME TO {}", "fencepost_fence", "hidden"),
            ("ALTER TABLE activities RENAME COLUMN {} TO {}", "place", "venue"),
            (
                "UPDATE fencepost_version_campus SET version_num = '{1}'",
                tables.SCHEMA.revisions[-1],
                "9999",
            ),
        ):
            with campus(api).engine.begin() as connection:
                connection.exec_driver_sql(template.format(good, bad))
            assert (await api.get("/healthz")).json()["type"] == "/problems/database-unavailable"
            with campus(api).engine.begin() as connection:
                connection.exec_driver_sql(template.format(bad, good))
            await eventually(healthy)


async def test_campus_accepts_an_additive_revision_but_does_not_copy_it(settings, tmp_path):
    settings = replace(settings, desk=False, flusher=False)
    later = later_release(tables.SCHEMA, tmp_path, "activities", additive=[True])
    async with open_app(settings) as api:
        migrations.upgrade(campus(api).engine, later)
        assert (await api.get("/healthz")).is_success
    async with open_app(settings) as api:
        url = f"/api/activities/{await make(api, title='Dance')}"
        assert (await api.get(url)).json()["title"] == "Dance"
    target = f"postgresql+psycopg:///none?host={tmp_path}"  # The refusal precedes any connect.
    result = await command("db", "copy", target, "--data", settings.data)
    assert "would copy only a part" in result.output


async def record_statements(api):
    """Use every feature, and return the statements that read campus tables, with parameters."""
    statements = {}

    def record(_connection, _cursor, statement, parameters, _context, many):
        if not many and statement.startswith(("SELECT", "UPDATE", "DELETE")):
            statements[statement] = parameters

    url = f"/api/activities/{await make(api, starts_at=SPRING.isoformat())}"
    for like in (f"{url}/likes/ada", f"{url}/likes/bob", "/api/activities/1/likes/ada"):
        await api.put(f"{like}?durability=committed")
    event.listen(campus(api).engine, "before_cursor_execute", record)
    await sign_in(as_browser(api))
    for path in (f"{url}/likes", "/api/users/ada/likes", "/api/activities"):
        cursor = (await api.get(f"{path}?limit=1")).json()["next"]
        (await api.get(f"{path}?limit=1&after={cursor}")).raise_for_status()
    for path in ("seats/ada", "seats/ada/confirmation", "reminders/ada"):
        (await api.put(f"{url}/{path}", json=RULE)).raise_for_status()
    (await api.get("/seats")).raise_for_status()
    await api.patch(url, json={"capacity": 7, "place": "Roof", "description": ""})
    campus(api).reservations.sweep()
    with campus(api).engine.connect() as connection:
        periodic.digest(connection, datetime.now(UTC) - timedelta(days=1), datetime.now(UTC))
    for path in ("/seats/ada", "/reminders/ada", ""):
        (await api.delete(url + path)).raise_for_status()
    event.remove(campus(api).engine, "before_cursor_execute", record)
    return {
        sql: parameters
        for sql, parameters in statements.items()
        if "fencepost_" not in sql.replace("%(fencepost_", "")  # Those are parameters, not tables.
    }


def unindexed(connection, sql, parameters):
    """Return the steps of a plan that read a whole table or sort a list of likes."""
    if connection.dialect.name == "sqlite":
        plan = connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {sql}", parameters)
        scans, sorts = ("SCAN activities", "SCAN campus_"), ("TEMP B-TREE",)
        if "ORDER BY activities.id" in sql:  # SQLite also calls a walk in key order a scan.
            scans = ("SCAN activities_",)
    else:
        connection.exec_driver_sql("SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off")
        plan = connection.exec_driver_sql(f"EXPLAIN {sql}", parameters)
        scans, sorts = ("Seq Scan",), ("Sort ",)
    signs = scans + sorts if "ORDER BY activities_likes" in sql else scans
    return [row[-1] for row in plan if any(sign in row[-1] for sign in signs)]


@pytest.mark.parametrize("database", ["sqlite_url", "postgres_url"])
async def test_every_statement_has_an_index(settings, database, request):
    url = request.getfixturevalue(database)
    async with open_app(replace(settings, database=url, desk=False, flusher=False)) as api:
        statements, engine = await record_statements(api), campus(api).engine
        with engine.begin() as connection:
            for sql, parameters in statements.items():
                assert unindexed(connection, sql, parameters) == [], sql
            connection.exec_driver_sql("DROP INDEX ix_activities_likes_by_activity")
        engine.dispose()  # SQLite caches the result of EXPLAIN per connection.
        with engine.begin() as connection:  # Negative control.
            assert any(unindexed(connection, *statement) for statement in statements.items())
