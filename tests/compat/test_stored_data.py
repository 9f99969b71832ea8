"""Data that each release stored opens whole, on SQLite and PostgreSQL."""

import json
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest
from sqlalchemy import create_engine, event, inspect
from sqlalchemy.exc import PendingRollbackError

from compat import application_2_1
from compat.application import DECADE, KEYS, ORDER, USERS, Shop, campus, observable_names
from compat.application_0_4 import Library
from compat.application_0_11 import KINDS, Forum
from compat.application_1_5 import Blog
from compat.application_2_0 import FEATURES
from fencepost import Client, FenceRefused
from fencepost.campus.domain import seats
from fencepost.doctor.schemas import SCHEMA_MODULES, load_schema
from fencepost.jobs import outbox
from fencepost.port import run_sync
from fencepost.server import start
from fencepost.sql import guards, migrations
from fencepost.sql.gate import SqlGate
from fencepost.sql.leases import SqlLeases
from fencepost.testing import DueJobs
from support import preloaded
from support.releases import ALL_RELEASES, PREVIOUS_VERSION, ROOT
from support.servers.databases import run_script, schema_differences
from support.until import until_sync

HERE = Path(__file__).parent
SUPERSEDED = {"1.0.0rc2"}
"""The candidates of a recorded release. CI leaves their data to ``make test-variants``."""
FORMATS_OF_2_0 = ["v2.0.0/formats/sqlite", "v2.1.0/formats/sqlite"]


def case(version, value):
    return pytest.param(value, marks=[pytest.mark.variant] if version in SUPERSEDED else [])


def folders(versions):
    """Return the fixtures of these releases."""
    kinds = ("sqlite", "postgres")
    return [case(version, f"v{version}/{kind}") for version in versions for kind in kinds]


@pytest.fixture(params=folders(ALL_RELEASES))
def fixture_folder(request):
    return HERE / request.param


@pytest.fixture
def database_url(request, fixture_folder):
    return request.getfixturevalue(f"{fixture_folder.name}_url")


@pytest.fixture
def engine(database_url, fixture_folder):
    """A database as the release left it."""
    engine = create_engine(database_url)
    run_script(engine, (fixture_folder / "database.sql").read_text(encoding="utf-8"))
    yield engine
    engine.dispose()


@pytest.fixture
def embedded(tmp_path, fixture_folder, engine, monkeypatch):
    """An embedded server on the files that the release left."""
    monkeypatch.delenv("FENCEPOST_SERVER", raising=False)
    (tmp_path / "server").mkdir(mode=0o700)
    shutil.copytree(fixture_folder / "appendonlydir", tmp_path / "server" / "appendonlydir")
    with start(tmp_path / "server") as server:
        rename_database(server.url, engine)
        yield server


def rename_database(url, engine):
    """Give the journals the address of the test's database, as if the fixture had not moved.

    ``adopt`` would start a new epoch, after which the release's cached items are not read.
    """
    with Client.from_url(url, timeout=30) as client:
        names = run_sync(SqlLeases(engine, "", "").identify(client.port)).names
        for key in client.command("KEYS", "*}:E"):
            if owner := client.command("HGET", key, "owner"):
                record = json.loads(owner) | {"names": names}
                client.command("HSET", key, "owner", json.dumps(record))


def hide_restart(client):
    """Give the journals this server's identity, because a restart also starts a new epoch."""
    info = client.command("INFO")
    ids = [re.search(rb"%s:(\w+)" % name, info)[1] for name in (b"run_id", b"master_replid")]
    for key in client.command("KEYS", "*}:E"):
        client.command("HSET", key, "id", b":".join(ids))


@pytest.fixture
def client(embedded):
    with Client.from_url(embedded.url, timeout=30) as client:
        yield client


def rows(engine, query):
    with engine.connect() as connection:
        return set(map(tuple, connection.exec_driver_sql(query)))


def contents(engine):
    """Map a query for each table's current columns to its rows."""
    queries = [
        f"SELECT {', '.join(column['name'] for column in columns)} FROM {table}"
        for (_, table), columns in inspect(engine).get_multi_columns().items()
    ]
    return {query: rows(engine, query) for query in queries}


def test_library_data_is_whole(client, engine):
    shop = Shop(client, engine)
    shop.order_source = None
    assert [shop.orders.get(key, lambda: None) for key in KEYS] == [ORDER] * len(KEYS)
    assert shop.find_order(7) is None  # A miss, because the function captures this shop.

    assert shop.stock.get("tea", lambda: 1) == 2
    shop.stock_writes.drain()
    assert shop.saved == {"tea": 2}

    outbox.Relay(client, engine).once()
    DueJobs(shop.queue).advance(seconds=DECADE // 2)
    assert {"ready": ORDER, "outbox": ORDER}.items() <= dict(shop.sent).items()
    DueJobs(shop.queue).advance(seconds=DECADE)
    assert sorted(subject for subject, _ in shop.sent) == ["delayed", "outbox", "ready"]

    with client.lock("lower") as lease, engine.begin() as connection:
        assert guards.once(connection, "paid") == guards.Once(False, "receipt")
        with pytest.raises(FenceRefused):
            guards.pass_gate(connection, "ledger", lease)
        with pytest.raises(FenceRefused):
            client.fenced_set("balance", "0", lease)


@pytest.mark.parametrize("fixture_folder", folders(list(ALL_RELEASES)[2:]), indirect=True)
def test_cached_likers_dead_letters_and_waiting_jobs_are_whole(embedded, engine):
    with Client.from_url(embedded.url, namespace="library", timeout=30) as client:
        Library(client, engine).check()


@pytest.mark.essential
@pytest.mark.parametrize(
    "fixture_folder",
    [f"v{version}/reactions/sqlite" for version in ("0.11.1", "1.5.0", "2.0.0", "2.1.0")],
    indirect=True,
)
def test_cached_pending_and_dead_lettered_reactions_are_whole(embedded, engine):
    with Client.from_url(embedded.url, timeout=30) as client:
        hide_restart(client)
        for name in KINDS:
            Forum(client, engine, name).check()


@pytest.mark.essential
@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("fixture_folder", ["v1.5.0/format-1/sqlite"], indirect=True)
def test_pending_likes_and_dead_letters_of_format_1_are_whole(client, engine, restarted):
    if not restarted:
        hide_restart(client)
    blog = Blog(client, engine)
    assert blog.formats() == {b"1"}
    assert blog.hashes()
    blog.check()
    assert blog.formats() == {b"2"}
    until_sync(lambda: not blog.hashes())


@pytest.mark.parametrize("fixture_folder", ["v1.5.0/format-1/sqlite"], indirect=True)
def test_adopting_an_empty_database_converts_every_shard_of_format_1(client, engine):
    with engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM fencepost_fence")
    blog = Blog(client, engine)
    blog.likes.adopt_database()
    assert blog.formats() == {b"2"}
    blog.check()


@pytest.mark.essential
@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("fixture_folder", FORMATS_OF_2_0, indirect=True)
def test_formats_that_2_0_added_are_whole(client, engine, restarted):
    if not restarted:
        hide_restart(client)
    for feature in FEATURES:
        feature(client, engine).check()


@pytest.mark.parametrize("fixture_folder", FORMATS_OF_2_0, indirect=True)
def test_compressed_value_of_djangos_cache_is_whole(client, embedded):
    [key] = client.command("KEYS", "*compressed")
    assert b"compression.zstd" in client.command("GET", key)
    program = f"from compat.application_2_0 import check_django; check_django({embedded.url!r})"
    preloaded.DJANGO.run([sys.executable, "-c", program], cwd=HERE.parent, check=True)


@pytest.mark.essential
@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("fixture_folder", ["v2.1.0/formats-2.1/sqlite"], indirect=True)
def test_formats_that_2_1_added_are_whole(client, engine, restarted):
    if not restarted:
        hide_restart(client)
    for feature in application_2_1.FEATURES:
        feature(client, engine).check()


@pytest.mark.parametrize("fixture_folder", ["v2.1.0/tenants/postgres"], indirect=True)
def test_idempotency_keys_of_tenants_are_whole(client, engine):
    application_2_1.Tenants(client, engine).check()


@pytest.mark.parametrize("fixture_folder", ["v2.1.0/django/sqlite"], indirect=True)
def test_queued_mails_postponed_task_and_tenants_values_of_django_are_whole(embedded, tmp_path):
    arguments = f"{embedded.url!r}, {str(tmp_path)!r}"
    program = f"from compat.application_2_1_django import check; check({arguments})"
    preloaded.DJANGO.run([sys.executable, "-c", program], cwd=HERE.parent, check=True)


@pytest.mark.parametrize("fixture_folder", folders(["2.1.0"]), indirect=True)
def test_notices_of_a_move_are_whole(embedded, engine, database_url):
    stored = rows(engine, "SELECT user_id, hold = '', old_place FROM campus_changes")
    assert stored == {("ada", False, "another place"), ("bob", True, "another place")}
    with campus(embedded.data.parent, database_url), engine.connect() as connection:
        for user in ("ada", "bob"):
            [notice] = seats.changes_of(connection, user, datetime.now(UTC), 10)
            assert (notice.activity_id, notice.place) == (5, "Roof")


@pytest.mark.parametrize("fixture_folder", folders(["2.0.0", "2.1.0"]), indirect=True)
def test_cancellation_without_a_title_is_whole(embedded, database_url):
    with campus(embedded.data.parent, database_url) as http:
        notices = http.get("/api/users/ann/cancellations").json()["items"]
    assert [(notice["activity"], notice["title"]) for notice in notices] == [(4, "")]


def test_campus_data_is_whole(embedded, engine, database_url):
    counts = "SELECT id, like_count FROM activities WHERE id < 4"
    assert rows(engine, counts) == {(1, 3), (2, 1), (3, 0)}, "the journal holds the rest"
    with campus(embedded.data.parent, database_url) as http:
        for item, users in ((1, USERS), (2, []), (3, USERS)):
            assert http.get(f"/api/activities/{item}").json()["title"] == f"Café {item}"
            likers = http.get(f"/api/activities/{item}/likes").json()["items"]
            assert sorted(like["user"] for like in likers) == sorted(users)
        assert not http.put("/api/activities/3/likes/ann").json()["changed"]
        assert http.get("/api/activities/1/seats").json()["free"] == 1
        activity = {
            "title": "New",
            "place": "Hall",
            "starts_at": "2150-01-01T10:00:00Z",
            "capacity": 1,
        }
        assert http.post("/api/activities", json=activity).json()["id"] > 4
    assert rows(engine, counts) == {(1, 3), (2, 0), (3, 3)}
    expected = {(item, user) for item in (1, 3) for user in USERS}
    assert rows(engine, "SELECT activity_id, user_id FROM activities_likes") == expected
    SqlGate(engine).create_tables()  # Campus does not use this schema.
    assert schema_differences(engine) == []


@pytest.mark.parametrize("fixture_folder", [f"v{PREVIOUS_VERSION}/sqlite"], indirect=True)
def test_changelog_lists_each_removed_route_metric_and_json_field(
    client, embedded, engine, database_url, fixture_folder
):
    with campus(embedded.data.parent, database_url) as http:
        names = observable_names(http, Shop(client, engine), embedded.url, database_url)
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    for source, recorded in json.loads((fixture_folder.parent / "names.json").read_text()).items():
        for removed in set(recorded) - set(names[source]):
            name = re.sub("^fencepost_| (gauge|counter)$", "", removed)
            assert f"`{name}`" in changelog, (source, removed)


@pytest.mark.parametrize("version", [case(each, each) for each in list(ALL_RELEASES)[1:]])
def test_backup_restores_with_its_typed_entries_and_django_keys(tmp_path, monkeypatch, version):
    monkeypatch.delenv("FENCEPOST_SERVER", raising=False)
    archive = HERE / f"v{version}" / "backup.zip"
    database = f"sqlite:///{tmp_path}/campus.sqlite3"
    restore = [sys.executable, "-m", "fencepost", "restore", archive, f"--data={tmp_path}"]
    preloaded.CAMPUS.run(restore, check=True)
    with start(tmp_path / "server") as server, campus(tmp_path, database) as http:
        likers = [http.get(f"/api/activities/{item}/likes").json()["items"] for item in (1, 2, 3)]
        assert list(map(len, likers)) == [3, 0, 3]
        program = f"from compat.application_0_2 import check; check({server.url!r})"
        preloaded.DJANGO.run([sys.executable, "-c", program], cwd=HERE.parent, check=True)


def upgrade_by_script(engine, schemas):
    run_script(engine, migrations.upgrade_sql(engine, *schemas))


def upgrade_concurrently(engine, schemas):
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: migrations.upgrade(engine, *schemas), range(3)))


def upgrade_after_lost_connections(engine, schemas):
    """Close the connection after each statement that changes a released table, once."""
    interrupted = set()

    @event.listens_for(engine, "after_cursor_execute")
    def disconnect(connection, cursor, statement, *_):
        if (
            statement.strip().startswith(("ALTER", "DROP", "CREATE INDEX"))
            and statement not in interrupted
        ):
            interrupted.add(statement)
            cursor.close()
            connection.invalidate()
            raise KeyboardInterrupt

    before = contents(engine)
    for _ in range(100):
        try:
            migrations.upgrade(engine, *schemas)
            break
        except (
            KeyboardInterrupt,
            PendingRollbackError,
        ):  # The latter comes from Alembic's cleanup.
            assert contents(engine) == before
    assert interrupted


@pytest.mark.parametrize(
    "upgrade",
    [
        upgrade_by_script,
        upgrade_concurrently,
        upgrade_after_lost_connections,
    ],
)
@pytest.mark.parametrize("fixture_folder", ["v0.1.0/sqlite", "v0.1.0/postgres"], indirect=True)
def test_upgrade_keeps_every_row(engine, upgrade):
    before = contents(engine)
    assert schema_differences(engine)
    upgrade(engine, [load_schema(name) for name in SCHEMA_MODULES])
    assert schema_differences(engine) == []
    assert {query: rows(engine, query) for query in before} == before


def test_serve_leaves_a_newer_data_folder_untouched(tmp_path):
    (tmp_path / "format").write_text("2\n")
    command = [sys.executable, "-m", "fencepost.cli", "serve", "--port=0", f"--data={tmp_path}"]
    result = preloaded.CAMPUS.run(command, capture_output=True, text=True, timeout=60)
    assert result.returncode == 1
    assert "format" in result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["format"]
