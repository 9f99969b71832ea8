"""The manual's advice on writes in a transaction, followed word for word."""

import pytest
from sqlalchemy import create_engine, text

from fencepost.cache import Loaded
from fencepost.sql.gate import SqlGate


@pytest.fixture
def engine(sqlite_url):
    engine = create_engine(sqlite_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE lamp (id TEXT, price INTEGER)"))
    yield engine
    engine.dispose()


def test_set_after_the_commit_beats_a_lagging_replica(client, engine):
    prices = client.cache("prices")
    with engine.begin() as connection:
        change = text("INSERT INTO lamp VALUES ('lamp', 59)")
        result = prices.write_through("lamp", 59, lambda _: connection.execute(change))
    assert result.reason == "uncommitted"
    assert prices.get("lamp", lambda: 49) == 49  # Control: the replica's row is cached.
    prices.set("lamp", Loaded(59, revision=2))
    assert prices.get("lamp", lambda: 49) == 59


def test_import_on_sqlite_drains_after_each_part(client, engine):
    (gate := SqlGate(engine)).create_tables()
    insert = text("INSERT INTO lamp VALUES (:id, :price)")

    def save_many(batch):
        with engine.begin() as connection:
            for entry in gate.admit(connection, batch):
                connection.execute(insert, {"id": entry.key, "price": entry.value})

    writer = client.cache("prices", shards=4).behind(save_many, gate=gate, max_dirty=10)
    for part in range(4):
        with engine.begin() as connection:
            for number in range(8):
                writer.set(f"{part}.{number}", 1)
            connection.execute(insert, {"id": "part", "price": 0})
        writer.drain()
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT sum(price) FROM lamp")) == 32
