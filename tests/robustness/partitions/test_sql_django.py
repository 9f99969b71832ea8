"""Django's databases recover from dropped packets. Each test has a process, and settings, of its own."""

import asyncio

import django
import pymysql
import pytest
import sqlalchemy as sa
from django.conf import settings
from django.db import connection

from fencepost import Client
from fencepost._core import sql_limits
from fencepost.errors import Unavailable, WaitTimeout
from fencepost.sql.connections import watchdog
from fencepost.sql.transactions import transact
from support.network import servers
from support.worlds.sql_site import in_thread, start_database

pytestmark = pytest.mark.robustness


@pytest.fixture(params=["postgresql", "mysql"])
def database(request, network):
    pymysql.install_as_MySQLdb()
    server = start_database(network.host("db"), request.param)
    url = sa.make_url(server.url)
    default = {
        "ENGINE": f"django.db.backends.{request.param}",
        "HOST": url.host,
        "NAME": url.database,
        "USER": url.username,
    }
    settings.configure(
        DATABASES={"default": default}, INSTALLED_APPS=["fencepost.integrations.django"]
    )
    django.setup()
    return server


@pytest.fixture
def engine(database):
    from fencepost.integrations.django.db.database import get_engine

    yield get_engine()
    get_engine().dispose()


def select(engine):
    return transact(engine, lambda own: own.scalar(sa.select(1)), write=False)


async def test_only_the_watchdog_notices_a_failover(network, database, engine, monkeypatch):
    await in_thread(select, engine)
    network.move(database.host)
    assert await asyncio.wait_for(in_thread(select, engine), 30) == 1

    with monkeypatch.context() as patch:
        patch.setattr(watchdog.Wait, "examine", lambda wait: None)
        network.forget(database.host, database.port)
        call = asyncio.create_task(in_thread(select, engine))
        await asyncio.sleep(30)
        assert not call.done()
    assert await call == 1


async def test_limits_hold_for_connecting_and_for_the_orm(network, database, engine):
    def load():
        with connection.cursor() as cursor:
            network.cut(network.app, database.host)
            cursor.execute("SELECT 1")

    def connect():
        with sql_limits.within(1):
            select(engine)

    with Client.from_url(servers.valkey(network.host("cache")).url, timeout=20) as client:
        cache = client.cache("rows", ttl=60, load_timeout=1)
        with pytest.raises(WaitTimeout):
            await asyncio.wait_for(in_thread(cache.get, "key", load), 10)
    with pytest.raises(Unavailable, match="new connection"):
        await asyncio.wait_for(in_thread(connect), 8)
