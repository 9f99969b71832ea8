"""A process creates its first cache inside a transaction, so no listener has seen that begin."""

import json
import sys

import pytest
from sqlalchemy import make_url

from support import preloaded
from support.servers.databases import async_url

PROGRAM = """
import gc, json, sys
import sqlalchemy as sa
from sqlalchemy import orm
from fencepost import Client
from fencepost._libraries.sqlalchemy import undocumented

url, namespace, database, kind = sys.argv[1:]
if kind == "control":
    undocumented.open_sessions = list
engine = sa.create_engine(database)
with engine.begin() as connection:
    connection.exec_driver_sql("CREATE TABLE stock AS SELECT 10 AS units")
READ, WRITE = sa.text("SELECT units FROM stock"), sa.text("UPDATE stock SET units = 0")
with Client.from_url(url, namespace=namespace, timeout=60) as client:
    with engine.connect() if kind == "connection" else orm.Session(engine) as session:
        session.execute(WRITE)
        units = session.scalar(READ)
        assert "fencepost.cache.views.sessions.sqlalchemy" not in sys.modules
        gc.freeze()  # A scan of the heap would now miss the transaction.
        cache = client.cache("stock", ttl=3600, intent=600)
        cache.get("declared", lambda: session.scalar(READ), session=session)
        cache.get("read earlier", lambda: units, session=session)
        cache.get("undeclared", lambda: session.scalar(READ))
        cache.get("no query", lambda: 1)
        if kind != "connection":
            cache.write_through("written", 0, lambda _: session.execute(WRITE))
        session.rollback()
        cache.get("next transaction", lambda: session.scalar(READ), session=session)
    keys = "declared", "read earlier", "undeclared", "no query", "written", "next transaction"
    print(json.dumps({key: entry.value for key in keys if (entry := cache.peek(key))}))
engine.dispose()
"""


@pytest.mark.parametrize(
    ("database_url", "kind"),
    [
        ("sqlite", "session"),
        ("postgres", "session"),
        ("mariadb", "session"),
        ("sqlite", "connection"),
        ("sqlite", "control"),
    ],
    indirect=["database_url"],
)
def test_rolled_back_write_is_not_cached(server_url, namespace, database_url, kind):
    command = [sys.executable, "-c", PROGRAM, server_url, namespace, database_url, kind]
    cached = json.loads(preloaded.Preloaded("sqlalchemy.orm").check_output(command))
    wrong = {"read earlier": 0} if kind == "control" else {}
    assert cached == {"no query": 1, "next transaction": 10, **wrong}


READER = """
import asyncio, json, sys
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from fencepost import AsyncClient

url, namespace, database = sys.argv[1:]

async def main():
    engine = create_async_engine(database)
    async with AsyncClient.from_url(url, namespace=namespace, timeout=60) as client:
        async with AsyncSession(engine) as session:
            async def load():
                return await session.scalar(sa.text("SELECT 1"))

            await load()
            cache = client.cache("stock", remember=600)
            entries = [await cache.entry(1, load), await cache.entry(2, load, session=session)]
    print(json.dumps([entry.published for entry in entries]))
    await engine.dispose()

asyncio.run(main())
"""


def test_transaction_that_has_only_read_fills_the_cache(server_url, namespace, database_url):
    database = make_url(async_url(database_url))
    command = [
        sys.executable,
        "-c",
        READER,
        server_url,
        namespace,
        database.render_as_string(False),
    ]
    published = json.loads(preloaded.Preloaded("sqlalchemy.orm").check_output(command))
    knows_age = database.get_backend_name() == "postgresql"
    assert published == [True, knows_age]


AFTER_COMMIT = """
import sys
import sqlalchemy as sa
from sqlalchemy import orm
from fencepost import Client

with Client.from_url(sys.argv[1], namespace=sys.argv[2], timeout=60) as client:
    sessions = orm.sessionmaker()
    sa.event.listen(sessions, "after_commit", lambda _: print(client.cache("c").get(1, lambda: 7)))
    sessions().commit()
"""


def test_listener_of_a_commit_can_create_the_first_cache(server_url, namespace):
    command = [sys.executable, "-c", AFTER_COMMIT, server_url, namespace]
    assert int(preloaded.Preloaded("sqlalchemy.orm").check_output(command)) == 7


ROLLBACK_RECIPE = """
import json, sys
import sqlalchemy as sa
from sqlalchemy import orm
from fencepost import Client

url, namespace, database, mode, session_state = sys.argv[1:]
engine = sa.create_engine(database)
with engine.begin() as connection:
    connection.exec_driver_sql("CREATE TABLE stock AS SELECT 10 AS units")
READ, WRITE = sa.text("SELECT units FROM stock"), sa.text("UPDATE stock SET units = 0")
with Client.from_url(url, namespace=namespace, timeout=60) as client:
    with engine.connect() as connection:
        if mode == "no outer transaction":
            session = orm.Session(connection)
            session.execute(WRITE)
        else:
            connection.begin()
            sessions = orm.sessionmaker(connection, join_transaction_mode=mode)
            with sessions.begin() as session:
                session.execute(WRITE)
            session = sessions()
        if session_state == "open":
            session.execute(READ)
        cache = client.cache("stock", ttl=3600)
        cache.get("undeclared", lambda: session.scalar(READ))
        cache.get("declared", lambda: session.scalar(READ), session=session)
        session.execute(WRITE)
        cache.get("after a write", lambda: session.scalar(READ))
    keys = "undeclared", "declared", "after a write"
    print(json.dumps([key for key in keys if cache.peek(key)]))
engine.dispose()
"""


@pytest.mark.parametrize(
    ("database_url", "mode", "session_state"),
    [
        ("sqlite", "conditional_savepoint", "idle"),
        ("sqlite", "conditional_savepoint", "open"),
        ("postgres", "create_savepoint", "idle"),
        ("postgres", "create_savepoint", "open"),
        ("mariadb", "create_savepoint", "open"),
        pytest.param("sqlite", "no outer transaction", "open", id="control"),
    ],
    indirect=["database_url"],
)
def test_first_test_in_an_outer_transaction_caches_as_later_tests_do(
    server_url, namespace, database_url, mode, session_state
):
    arguments = [server_url, namespace, database_url, mode, session_state]
    command = [sys.executable, "-c", ROLLBACK_RECIPE, *arguments]
    cached = json.loads(preloaded.Preloaded("sqlalchemy.orm").check_output(command))
    assert cached == ([] if mode == "no outer transaction" else ["undeclared"])
