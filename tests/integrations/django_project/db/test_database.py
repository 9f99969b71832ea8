"""fencepost's own connections and tables follow the project's database settings."""

import os
import shutil
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.models.signals import post_delete, post_save
from django.db.utils import ConnectionHandler
from django.utils import timezone
from sqlalchemy.event import listens_for

from fencepost import Refused
from fencepost.integrations.django.db.database import _create_engine, check_destination, get_engine
from fencepost.integrations.django.likes import get_likes, store_of
from fencepost.journal.protocol import ShardId
from integrations.django_project.forum.models import Heart, Member, Photo
from integrations.django_project.like_site import members, on_every_database, on_servers, on_sqlite
from support.until import until_sync


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"HOST": "db.example", "PORT": "6432"}, ("db.example", 6432)),
        ({"HOST": "/run/postgresql", "PORT": 5433}, ("/run/postgresql", 5433)),
        ({"OPTIONS": {"host": "db.example", "port": 6432}}, ("db.example", 6432)),
        ({"HOST": "a.example,b.example", "PORT": "5432,5433"}, ("a.example,b.example", None)),
        ({}, (None, None)),
    ],
)
def test_engine_has_the_configured_address(settings, expected):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "site", **settings}
    url = _create_engine(ConnectionHandler({"default": database})["default"]).url
    assert (url.host, url.port) == expected


def count_members(engine):
    with engine.connect() as own:
        return own.exec_driver_sql("SELECT count(*) FROM forum_member").scalar()


@pytest.fixture
def opened(database):
    """The connections that Django opens from now on."""
    opened = []

    def record(connection, **_):
        opened.append(connection)

    connection_created.connect(record)
    yield opened
    connection_created.disconnect(record)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr("fencepost.integrations.django.db.database.time", clock)
    return clock


@on_every_database
def test_backend_opens_connections_which_are_reused_and_have_transactions(opened, clock):
    engine = _create_engine(connections["default"])
    with engine.connect() as own:
        own.exec_driver_sql("INSERT INTO forum_member VALUES (1)")
        own.rollback()
    assert count_members(engine) == 0
    assert [type(each) for each in opened] == [type(connections["default"])]
    engine.dispose()


def start_request():
    connection.close()
    connection.connect()


def pooled(engine):
    with engine.connect() as own:
        return own.connection.dbapi_connection


@on_servers
def test_request_after_a_pause_opens_only_the_connection_of_the_orm(opened, clock):
    engine = _create_engine(connections["default"])
    first = pooled(engine)
    clock.now += 3600
    start_request()
    check_destination(engine)
    assert pooled(engine) is first
    assert opened[1:] == [connections["default"]]
    engine.dispose()


@on_servers
@pytest.mark.parametrize("event", ["request", "write", "read"])
def test_other_database_behind_the_same_address_is_noticed(opened, clock, monkeypatch, event):
    engine = _create_engine(connections["default"])
    first = pooled(engine)
    other = {"database": "mysql"} if connection.vendor == "mysql" else {"dbname": "postgres"}
    backend = type(connections["default"])
    params = backend.get_connection_params
    monkeypatch.setattr(backend, "get_connection_params", lambda self: params(self) | other)
    assert pooled(engine) is first
    clock.now += 3600
    if event == "request":
        start_request()
    elif event == "write":
        check_destination(engine)
    else:
        assert pooled(engine) is first  # A read does not wait for the check.
        until_sync(lambda: pooled(engine) is not first, timeout=60)
    assert pooled(engine) is not first
    engine.dispose()


@on_sqlite
def test_new_connection_has_the_current_settings(opened, monkeypatch):
    engine = _create_engine(connections["default"])
    monkeypatch.setitem(connection.settings_dict, "PASSWORD", "rotated")
    count_members(engine)
    assert opened[-1].settings_dict["PASSWORD"] == "rotated"
    engine.dispose()


def idle_limit():
    with connection.cursor() as cursor:
        is_mysql = connection.vendor == "mysql"
        cursor.execute(
            "SELECT @@wait_timeout" if is_mysql else "SHOW idle_in_transaction_session_timeout"
        )
        return cursor.fetchone()


@on_servers
@pytest.mark.usefixtures("database")
def test_saves_and_deletions_of_the_orm_get_no_idle_limit(request):
    photo = Photo.objects.create()
    usual = idle_limit()
    limits = []

    def record(**_):
        limits.append(idle_limit())

    for signal in (post_save, post_delete):
        signal.connect(record, Heart)
        request.addfinalizer(partial(signal.disconnect, record, Heart))
    Heart.objects.create(photo=photo, user="ann").delete()
    Heart.objects.create(photo=photo, user="bob")
    get_likes("photos").delete_item(photo.pk)
    assert limits == [usual] * 4


@on_sqlite
@pytest.mark.usefixtures("database")
def test_replaced_sqlite_file_is_noticed_at_once(tmp_path):
    path = connection.settings_dict["NAME"]
    shutil.copy(path, tmp_path / "backup")
    members(1)
    assert count_members(get_engine()) == 1
    os.replace(tmp_path / "backup", path)
    assert count_members(get_engine()) == 0
    assert Member.objects.count() == 1  # A connection that stays open still reads the old file.


@on_sqlite
@pytest.mark.usefixtures("database")
async def test_sync_code_on_an_event_loop_can_connect():
    get_engine().dispose()
    assert count_members(get_engine()) == 0


@on_every_database
@pytest.mark.parametrize("use_tz", [False, True])
def test_like_has_the_time_that_the_orm_would_write(request, configure, database_url, use_tz):
    configure(USE_TZ=use_tz, TIME_ZONE="Asia/Shanghai")
    request.getfixturevalue("database")
    photo = Photo.objects.create()
    likes = get_likes("photos")
    Heart.objects.create(photo=photo, user="first")
    likes.like(photo.pk, "second", durability="committed")
    Heart.objects.create(photo=photo, user="third")
    assert abs(timezone.now() - Heart.objects.get(user="second").created) < timedelta(hours=1)
    pages = [likes.likers(photo.pk, limit=1)]
    with transaction.atomic():  # SQLite answers this through the ORM.
        pages.append(likes.likers(photo.pk, limit=1, after=pages[-1].after))
    pages.append(likes.likers(photo.pk, limit=1, after=pages[-1].after))
    assert [page.items for page in pages] == [["third"], ["second"], ["first"]]


@on_sqlite
@pytest.mark.usefixtures("database")
def test_migrate_check_reports_missing_tables(capsys):
    for table in ("fencepost_outbox", "fencepost_lease", "fencepost_like_poison"):
        call_command("migrate", verbosity=0)
        call_command("migrate", "--check")
        connection.cursor().execute(f"DROP TABLE {table}")
        with pytest.raises(SystemExit, match="1"):
            call_command("migrate", "--check")
        assert "manage.py migrate" in capsys.readouterr().err
    with pytest.raises(Refused, match=r"manage\.py migrate"):
        get_likes("posts").dead_letters()


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.usefixtures("database")
def test_new_process_verifies_a_shard_with_two_statements_and_no_transaction():
    store = store_of("posts")
    shard = ShardId("posts", 0, 1)
    assert store.raise_epoch(shard, store.epoch(shard), 5)
    autocommits = []

    @listens_for(store.engine, "before_cursor_execute")
    def record(own, *_):
        autocommits.append(own.connection.autocommit)

    assert store.epoch(shard) == 5
    assert store.committed_fence(shard) == 0
    assert autocommits == [True, True]


def test_error_for_another_driver_names_the_supported_ones():
    wrapper = SimpleNamespace(
        alias="default",
        Database=SimpleNamespace(__name__="mysql.connector"),
        settings_dict={"ENGINE": "mysql.connector.django"},
    )
    with pytest.raises(ImproperlyConfigured, match=r"mysql\.connector\.django.*mysqlclient"):
        _create_engine(wrapper)
