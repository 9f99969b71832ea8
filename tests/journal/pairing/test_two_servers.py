"""Two Redis servers never share one database's journal, and two databases never count as one."""

import asyncio
import contextlib
import dataclasses
import logging
import sqlite3

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client, ConfigMismatch, OutcomeUnknown, Refused
from fencepost._core.port import run_sync
from fencepost.journal.pairing.presence import Lease, rival
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from fencepost.likes.protocol import durable
from fencepost.sql import fence
from fencepost.sql.gate import SqlGate
from fencepost.sql.leases import SqlLeases
from support.servers.databases import async_url
from support.servers.valkey import ServerProcess
from support.until import until_sync
from support.worlds.likes import NEVER, TABLES, add_item, metadata, open_database, rows_of

OPTIONS = LikeOptions(shards=1, flush_delay=NEVER)
RESTORED = (fence.leases, TABLES["likes"])
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


@pytest.fixture(scope="module")
def other_server():
    with ServerProcess() as server:
        yield server


@pytest.fixture
def other(other_server, namespace):
    """A client of another server, with the same namespace."""
    with Client.from_url(other_server.url, namespace=namespace) as client:
        yield client


@pytest.fixture
def engine(database_url):
    engine = sa.create_engine(database_url)
    metadata.create_all(engine)
    SqlLikes(engine, **TABLES).create_tables()
    add_item(engine, 1)
    yield engine
    engine.dispose()


def likes_in(client, engine, **changes):
    options = dataclasses.replace(OPTIONS, **changes)
    return client.likes("likes", store=SqlLikes(engine, **TABLES), options=options)


def expire_leases(engine):
    with engine.begin() as connection:
        connection.execute(fence.leases.update().values(expires_ms=1))


def rows(engine, table):
    with engine.connect() as connection:
        return connection.execute(table.select()).all()


def test_second_server_is_rejected_until_the_first_client_closes(engine, client, other):
    old, new = likes_in(client, engine), likes_in(other, engine)
    old.like(1, "ann")
    before = rows(engine, fence.fences)
    for call in (new.check, lambda: new.like(1, "bob")):
        with pytest.raises(ConfigMismatch, match="another server") as error:
            call()
        assert client.location in str(error.value)
        assert other.location in str(error.value)
    assert rows(engine, fence.fences) == before
    assert other.command("KEYS", f"*{other.namespace}*") == []
    assert old.drain() == 0
    client.close()
    new.like(1, "bob")
    assert (new.drain(), rows_of(engine, 1)) == (0, {"ann", "bob"})


@on_sqlite
def test_lease_lasts_until_the_last_client_closes(engine, client, other, server_url):
    with Client.from_url(server_url, namespace=client.namespace) as second:
        likes_in(second, engine).check()
        likes_in(client, engine).check()
        client.close()
        with pytest.raises(ConfigMismatch, match="another server"):
            likes_in(other, engine).check()
    likes_in(other, engine).check()


def test_async_client_releases_its_lease_after_its_engine_is_disposed(engine, client, other):
    async def use():
        url = async_url(engine.url.render_as_string(hide_password=False))
        shared = create_async_engine(url)
        async with AsyncClient.from_url(other.location, namespace=other.namespace) as first:
            await first.likes(
                "likes", store=AsyncSqlLikes(shared, **TABLES), options=OPTIONS
            ).check()
            with pytest.raises(ConfigMismatch, match="another server"):
                await asyncio.to_thread(likes_in(client, engine).check)
            await shared.dispose()
        assert shared.pool.checkedin() == 0

    asyncio.run(use())
    likes_in(client, engine).check()


@on_sqlite
def test_idle_process_renews_its_lease(engine, client, other, monkeypatch):
    monkeypatch.setattr("fencepost.journal.pairing.presence.RENEWAL_INTERVAL", 0.02)
    idle = likes_in(client, engine, pause_when_idle=False)
    idle.check()
    expire_leases(engine)
    until_sync(lambda: any(row.expires_ms > 1 for row in rows(engine, fence.leases)))
    with pytest.raises(ConfigMismatch, match="another server"):
        likes_in(other, engine).check()


@on_sqlite
def test_aliases_of_a_server_recover_from_its_empty_replacement(engine, namespace):
    with (
        ServerProcess(port=0) as server,
        Client.from_url(server.url, namespace=namespace) as tcp,
        Client.from_url(server.unix_url, namespace=namespace) as unix,
        Client.from_url(f"{server.url}/1", namespace=namespace) as other_number,
    ):
        first, second = likes_in(tcp, engine), likes_in(unix, engine)
        first.check()
        second.check()
        with pytest.raises(ConfigMismatch, match="another server"):
            likes_in(other_number, engine).check()
        server.restart(empty=True)
        until_sync(lambda: responds(tcp) and responds(unix))
        first.like(1, "ann")
        second.like(1, "bob")
        assert (first.drain(), rows_of(engine, 1)) == (0, {"ann", "bob"})


@on_sqlite
@pytest.mark.parametrize("renews", [True, False], ids=["renewed", "control"])
def test_lease_of_a_killed_process_accepts_an_alias_of_its_restarted_server(
    engine, other, namespace, renews
):
    with (
        ServerProcess(port=0) as server,
        Client.from_url(server.url, namespace=namespace) as killed,
        Client.from_url(server.url, namespace=namespace) as survivor,
        Client.from_url(server.unix_url, namespace=namespace) as alias,
    ):
        first, second = likes_in(killed, engine), likes_in(survivor, engine)
        for likes in (first, second):
            likes.check()
            likes._owner.presence.close()  # This ends the renewals, and leaves the lease live.
        server.restart(empty=True)
        until_sync(lambda: responds(survivor))
        if renews:  # Only this renewal links the server's new identity to the live lease.
            second.check()
        survivor.close()
        with pytest.raises(ConfigMismatch, match="another server"):
            likes_in(other, engine).check()
        with contextlib.nullcontext() if renews else pytest.raises(ConfigMismatch):
            likes_in(alias, engine).like(1, "ann", durability="committed")
        assert rows_of(engine, 1) == ({"ann"} if renews else set())


@pytest.mark.parametrize(("renewed", "accepted"), [(6, True), (4, False)])
def test_ended_lease_counts_only_if_it_overlapped_a_live_one(renewed, accepted):
    live = Lease("live", "proxy", "before", "db", renewed=5)
    ended = Lease("ended", "direct", "after", "db", renewed, live=False)
    own = Lease("own", "direct", "after", "db")
    assert rival([live, ended], own, "") == (None if accepted else live)
    assert rival([live, ended._replace(database="original")], own, "") == live


def responds(client):
    with contextlib.suppress(Exception):
        return client.command("PING")
    return False


@pytest.mark.parametrize("protected", [True, False], ids=["protected", "control"])
def test_likes_of_a_displaced_server_can_be_replayed(engine, client, other, monkeypatch, protected):
    if not protected:
        monkeypatch.delattr(SqlLikes, "overtaken")
    old, new = likes_in(client, engine), likes_in(other, engine)
    old.like(1, "ann")
    expire_leases(engine)  # As after a long pause.
    new.like(1, "bob", durability="committed")
    run_sync(old._owner.renew(client.port))
    with pytest.raises(ConfigMismatch, match="another server"):
        old.like(1, "cy")
    other.close()
    assert old.drain() == 0
    assert (rows_of(engine, 1), old.status(1, "ann").liked) == ({"bob"}, False)
    assert old.replay_dead_letters() == protected
    assert rows_of(engine, 1) == ({"ann", "bob"} if protected else {"bob"})


@on_sqlite
@pytest.mark.parametrize("error", [OutcomeUnknown, Refused], ids=["protected", "control"])
def test_committed_like_that_is_overtaken_can_be_repeated(
    engine, client, other, monkeypatch, error
):
    if error is Refused:
        monkeypatch.setattr(durable, "OVERTAKEN", None)
    old, flusher, new = likes_in(client, engine), likes_in(client, engine), likes_in(other, engine)
    flush_batch = durable.flush_batch

    def overtake(*args, **options):
        if not other.closed:
            monkeypatch.setattr(durable, "flush_batch", flush_batch)
            expire_leases(engine)
            new.like(1, "bob", durability="committed")
            run_sync(old._owner.renew(client.port))
            other.close()
            assert flusher.drain() == 0
        return flush_batch(*args, **options)

    monkeypatch.setattr(durable, "flush_batch", overtake)
    with pytest.raises(error):
        old.like(1, "ann", durability="committed")
    assert [letter.user for letter in old.dead_letters()] == ["ann"]
    old.like(1, "ann", durability="committed")
    assert (rows_of(engine, 1), old.dead_letters()) == ({"ann", "bob"}, [])


def test_old_server_brings_back_no_removed_like(engine, client, other, monkeypatch):
    monkeypatch.setattr("fencepost.likes.sql.schema.dead_letters.KEPT_MAX", 0)
    old, new = likes_in(client, engine), likes_in(other, engine)
    for likes in (old, new):
        likes.like(1, "ann")
        likes.like(1, "bob")
        expire_leases(engine)
    new.drain()
    new.unlike(1, "ann", durability="committed")
    other.close()
    assert old.drain() == 0
    assert (rows_of(engine, 1), old.status(1, "ann").liked) == ({"bob"}, False)
    assert [(letter.user, letter.liked) for letter in old.dead_letters()] == [("ann", True)]


@on_sqlite
def test_write_behind_rejects_a_second_server_and_reports_overtaken_values(
    engine, client, other, caplog
):
    gate, saved = SqlGate(engine), []
    gate.create_tables()

    def save_many(batch):
        with engine.begin() as connection:
            saved.extend(entry.value for entry in gate.admit(connection, batch))

    old, new = (
        each.cache("c", shards=1, on_down="raise").behind(save_many, gate=gate)
        for each in (client, other)
    )
    old.set("both", "old")
    old.set("alone", "kept")
    with pytest.raises(ConfigMismatch, match="another server"):
        new.set("both", "rejected")
    client.close()
    new.set("both", "new")
    new.drain()
    other.close()
    with client:
        assert (old.drain(), saved) == (0, ["new", "kept"])
    assert "another server has saved 1 items" in caplog.text


def test_missing_table_is_reported_once_and_created_by_an_upgrade(engine, client, other, caplog):
    fence.leases.drop(engine)
    likes = likes_in(client, engine)
    with caplog.at_level(logging.WARNING):
        likes.check()
        run_sync(likes._owner.renew(client.port))
    assert caplog.text.count("cannot use the table fencepost_lease") == 1
    assert likes.like(1, "ann", durability="committed").changed
    SqlLikes(engine, **TABLES).create_tables()
    run_sync(likes._owner.renew(client.port))
    with pytest.raises(ConfigMismatch, match="another server"):
        likes_in(other, engine).check()


def copy_of(engine, path):
    with (
        contextlib.closing(sqlite3.connect(engine.url.database)) as source,
        contextlib.closing(sqlite3.connect(path)) as target,
    ):
        source.backup(target)
    return open_database(path)


@on_sqlite
def test_leases_do_not_count_in_a_copy(engine, client, other, tmp_path):
    likes_in(client, engine).check()
    staging = copy_of(engine, tmp_path / "staging.db")
    assert likes_in(other, staging).like(1, "test").changed
    staging.dispose()


@on_sqlite
@pytest.mark.parametrize(
    ("same_address", "running", "fresh_copy", "accepted"),
    [
        (False, True, True, False),
        (False, False, False, False),
        (True, True, False, False),
        (True, False, False, True),  # A restore at the same address looks like this.
    ],
)
def test_databases_that_report_one_identity_are_told_apart(
    engine, client, server_url, tmp_path, monkeypatch, same_address, running, fresh_copy, accepted
):
    identify = SqlLeases._identify

    def disguised(self, connection):
        database = dataclasses.replace(identify(self, connection), identity="mysql-0")
        return dataclasses.replace(database, routes=("db:3306",)) if same_address else database

    monkeypatch.setattr(SqlLeases, "_identify", disguised)
    live = likes_in(client, engine)
    live.like(1, "ann")
    until_sync(lambda: client._subscriber._confirmed)
    twin = copy_of(engine, tmp_path / "twin.db")
    if not fresh_copy:
        run_sync(live._owner.renew(client.port))
    if not running:
        client.close()
    with Client.from_url(server_url, namespace=client.namespace) as second:
        with contextlib.nullcontext() if accepted else pytest.raises(ConfigMismatch):
            likes_in(second, twin).drain()
        assert rows_of(twin, 1) == ({"ann"} if accepted else set())
    twin.dispose()


def test_address_comes_from_the_driver_if_the_url_hides_it(engine, client):
    url = engine.url
    hidden = sa.create_engine(
        f"{url.drivername}://", creator=engine.pool._creator, poolclass=sa.NullPool
    )
    named, found = (
        run_sync(SqlLeases(each, "scope", "").identify(client.port)) for each in (engine, hidden)
    )
    assert found.identity == named.identity
    assert (
        url.query.get("host") or url.query.get("unix_socket") or url.host or url.database
    ) in found.address


def test_renewals_leave_an_in_memory_database_alone(client):
    engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    metadata.create_all(engine)
    SqlLikes(engine, **TABLES).create_tables()
    likes, statements = likes_in(client, engine), []
    likes.check()
    sa.event.listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
    run_sync(likes._owner.renew(client.port))
    client.close()
    assert statements == []
    engine.dispose()


@on_sqlite
def test_renewal_leaves_no_connection_in_a_pool_that_is_disposed_meanwhile(engine, client):
    likes = likes_in(client, engine)
    likes.check()
    pool = engine.pool
    sa.event.listen(engine, "before_cursor_execute", lambda *_: engine.dispose(), once=True)
    run_sync(likes._owner.renew(client.port))
    assert (pool.checkedin(), engine.pool.checkedin()) == (0, 0)


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_read_only_table_is_reported_and_likes_are_saved(engine, client, caplog):
    role = client.namespace
    with engine.begin() as connection:
        connection.exec_driver_sql(
            f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}; "
            f"REVOKE INSERT, UPDATE, DELETE ON fencepost_lease FROM {role}"
        )
    limited = sa.create_engine(engine.url, connect_args={"options": f"-c role={role}"})
    SqlLikes(limited, **TABLES).create_tables()
    likes_in(client, limited).like(1, "ann", durability="committed")
    limited.dispose()
    assert rows_of(engine, 1) == {"ann"}
    assert "permission denied for table fencepost_lease" in caplog.text


@pytest.mark.rotate("database_url")
@pytest.mark.parametrize("event", ["restart", "renewal", "control"])
def test_likes_that_a_restored_database_has_lost_leave_the_cache(engine, client, caplog, event):
    likes, bystander = likes_in(client, engine), likes_in(client, engine)
    likes.like(1, "ann", durability="committed")
    with engine.connect() as connection:
        backup = {table: connection.execute(table.select()).mappings().all() for table in RESTORED}
    run_sync(likes._owner.renew(client.port))
    with engine.begin() as connection:  # As the site's own view does.
        connection.execute(TABLES["likes"].insert(), {"activity_id": 1, "user_id": "bob"})
    likes.invalidate(1)
    likes.preload([1])
    assert bystander.status(1, "bob").liked
    run_sync(likes._owner.renew(client.port))
    assert "restored" not in caplog.text
    with engine.begin() as connection:
        for table, rows in backup.items():
            connection.execute(table.delete())
            connection.execute(table.insert(), rows)
    if event == "restart":
        likes_in(client, engine).check()
    elif event == "renewal":
        run_sync(likes._owner.keep(client.port))
    assert bystander.status(1, "bob").liked == (event == "control")
    assert caplog.text.count("restored") == (event != "control")
