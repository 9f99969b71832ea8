"""fencepost's own connections and tables follow the project's database settings."""

import os
import shutil
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.utils import ConnectionHandler
from django.utils import timezone

from fencepost import Refused
from fencepost.integrations.django import database as engines
from fencepost.integrations.django.database import _create_engine, get_engine
from fencepost.integrations.django.likes import get_likes
from integrations.django_project.forum.models import Heart, Member, Photo
from integrations.django_project.like_site import members, on_every_database, on_sqlite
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


@on_every_database
def test_backend_opens_connections_which_are_reused_and_have_transactions(opened, monkeypatch):
    monkeypatch.setattr(engines, "MIN_CONNECTION_AGE", 3600)
    engine = _create_engine(connections["default"])
    with engine.connect() as own:
        own.exec_driver_sql("INSERT INTO forum_member VALUES (1)")
        own.rollback()
    assert count_members(engine) == 0
    assert [type(each) for each in opened] == [type(connections["default"])]
    engine.dispose()


@on_sqlite
def test_old_connection_is_replaced_with_the_current_settings(opened, monkeypatch):
    monkeypatch.setattr(engines, "MIN_CONNECTION_AGE", 0)
    engine = _create_engine(connections["default"])
    count_members(engine)
    monkeypatch.setitem(connection.settings_dict, "PASSWORD", "rotated")
    until_sync(
        lambda: not count_members(engine) and opened[-1].settings_dict["PASSWORD"] == "rotated"
    )
    engine.dispose()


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
