"""A relay keeps each row until the server confirms the delivery a second time."""

import sys

import pytest
from sqlalchemy import create_engine, func, select

from fencepost.jobs import outbox
from support import preloaded
from support.releases import PREVIOUS_RELEASE, release_env
from support.until import until_sync
from support.worlds.jobs import keys_of


class Shop:
    def __init__(self, client, engine):
        self.engine = engine
        self.queue = client.jobs("billing")
        self.charged = []
        charge = self.queue.job(name="charge")(lambda order: self.charged.append(order))
        outbox.create_tables(engine)
        with engine.begin() as connection:
            for order in range(3):
                outbox.add(connection, charge, order)

    def rows(self):
        with self.engine.connect() as connection:
            return connection.scalar(select(func.count()).select_from(outbox.outbox))

    def work(self):
        self.queue.worker().run(burst=True)
        return sorted(self.charged)


@pytest.fixture
def shop(client, database_url):
    engine = create_engine(database_url)
    yield Shop(client, engine)
    engine.dispose()


@pytest.mark.parametrize(
    ("options", "charged"), [({}, [0, 1, 2]), ({"confirm_after": 0}, [])], ids=["kept", "control"]
)
def test_jobs_that_the_server_lost_are_delivered_again(client, shop, options, charged):
    assert outbox.Relay(client, shop.engine, **options).once() == 3
    client.command("DEL", *keys_of(client))
    outbox.Relay(client, shop.engine, batch=2).once()
    assert shop.work() == charged


def test_kept_rows_are_no_backlog_and_run_once(client, shop):
    relay = outbox.Relay(client, shop.engine, confirm_after=3600)
    assert (relay.once(), relay.once(), shop.rows(), shop.work()) == (3, 0, 3, [0, 1, 2])
    with shop.engine.connect() as connection:
        assert outbox.backlog(connection) == (0, 0)
    with outbox.Relay(client, shop.engine, batch=2, confirm_after=0.01).running():
        until_sync(lambda: not shop.rows())
    assert shop.work() == [0, 1, 2]


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_relay_of_the_previous_release_repeats_no_kept_row(client, shop, server_url):
    outbox.Relay(client, shop.engine).once()
    shop.work()
    program = f"""
import fencepost.jobs.outbox, sqlalchemy
with fencepost.Client.from_url({server_url!r}, namespace={client.namespace!r}) as client:
    fencepost.jobs.outbox.Relay(client, sqlalchemy.create_engine("{shop.engine.url}")).once()
"""
    preloaded.SQL.run(
        [sys.executable, "-c", program], env=release_env(PREVIOUS_RELEASE), check=True
    )
    assert (shop.rows(), shop.work()) == (3, [0, 1, 2])


class Editor:
    """Saves versions of one document through a debounced task."""

    def __init__(self, client, engine):
        self.client = client
        self.engine = engine
        self.queue = client.jobs("documents")
        self.saved = []
        register = self.queue.job(name="save", key=lambda text: "document", debounce=0.001)
        self.save = register(lambda text: self.saved.append(text))

    def commit(self, text, minutes_ago):
        with self.engine.begin() as connection:
            id = outbox.add(connection, self.save, text)
            earlier = outbox.outbox.c.at_ms - minutes_ago * 60_000
            connection.execute(outbox.outbox.update().filter_by(id=id).values(at_ms=earlier))

    def relay(self):
        outbox.Relay(self.client, self.engine, confirm_after=3600).once()

    def work(self):
        until_sync(lambda: self.queue.worker().run(burst=True) or not self.is_waiting())
        return self.saved

    def is_waiting(self):
        counts = self.queue.count()
        return counts.due + counts.ready > 0


@pytest.fixture
def editor(client, sqlite_url):
    engine = create_engine(sqlite_url)
    outbox.create_tables(engine)
    yield Editor(client, engine)
    engine.dispose()


@pytest.mark.parametrize("finished", [False, True], ids=["waiting", "finished"])
@pytest.mark.parametrize("source", ["send", "outbox"])
def test_restored_debounced_job_yields_to_a_newer_one(
    client, editor, source, finished, monkeypatch
):
    monkeypatch.setattr("fencepost.jobs.outbox.relay._CONFIRM_INTERVAL", 3600)
    relay = outbox.Relay(client, editor.engine, confirm_after=3600)
    editor.commit("old", minutes_ago=2)
    relay.once()
    client.command("DEL", *keys_of(client))
    if source == "send":
        editor.save.send("new")
    else:
        editor.commit("new", minutes_ago=0)
        relay.once()  # Its next confirmation is not due yet.
    if finished:
        editor.work()
    editor.relay()
    assert editor.work() == ["new"]


def test_restored_debounced_job_replaces_an_older_one(client, editor):
    editor.commit("old", minutes_ago=4)
    editor.relay()
    replica = {key: client.command("DUMP", key) for key in keys_of(client)}
    editor.commit("new", minutes_ago=2)
    editor.relay()
    client.command("DEL", *keys_of(client))
    for key, value in replica.items():
        if value is not None:
            client.command("RESTORE", key, 0, value, "REPLACE")
    editor.relay()
    assert editor.work() == ["new"]
