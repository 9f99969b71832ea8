"""The manual's page-view counter saves each view once, whatever its savers do."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType

import pytest
import sqlalchemy as sa

from fencepost.sql import guards
from fencepost.sql.guards import once
from support.until import TIMEOUT

PAGE = Path(__file__).parents[2] / "docs/recipes.md"


@pytest.fixture
def counter(client, namespace, database_url):
    """The recipe's definitions, on the test's server and database."""
    section = PAGE.read_text("utf-8").partition("\n## Count page views\n")[2]
    source = re.search(r"```python\n(.*?)\nwith client:", section, re.DOTALL)[1]
    source = re.sub(r"(?m)^(client|engine) = .*", "", source)
    waits = {"timeout": 60} if database_url.startswith("sqlite") else {}
    module = ModuleType("counter")
    module.client = client
    module.engine = sa.create_engine(database_url, connect_args=waits)
    exec(source.replace("{views}", f"{{{namespace}:views}}"), vars(module))
    guards.create_tables(module.engine)
    with module.engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE posts (id INTEGER PRIMARY KEY, views BIGINT)")
        connection.exec_driver_sql("INSERT INTO posts VALUES (1, 0)")
    yield module
    module.engine.dispose()


def saved(counter):
    with counter.engine.connect() as connection:
        return connection.scalar(sa.text("SELECT views FROM posts"))


@pytest.mark.parametrize(
    ("database_url", "guarded"),
    [("sqlite", True), ("postgres", True), ("mariadb", True), ("sqlite", False)],
    indirect=["database_url"],
    ids=["sqlite", "postgres", "mariadb", "control"],
)
def test_two_savers_with_one_batch_add_it_once(counter, monkeypatch, guarded):
    both_have_the_batch = threading.Barrier(2, timeout=TIMEOUT)

    def together(connection, key):
        both_have_the_batch.wait()
        return once(connection, key) if guarded else True

    monkeypatch.setattr(guards, "once", together)
    for _ in range(3):
        counter.count_view(1)
    with ThreadPoolExecutor(2) as pool:
        for saver in [pool.submit(counter.save_views) for _ in range(2)]:
            saver.result()
    assert saved(counter) == (3 if guarded else 6)


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
@pytest.mark.parametrize("guarded", [True, False], ids=["recipe", "control"])
def test_late_saver_leaves_the_batch_of_a_crashed_one(counter, monkeypatch, guarded):
    def crash(connection, key):
        raise ConnectionError

    def overtaken(connection, key):
        monkeypatch.setattr(guards, "once", once)
        counter.count_view(1)
        counter.save_views()  # It saves the first view, which the late saver has also taken.
        monkeypatch.setattr(guards, "once", crash)
        with pytest.raises(ConnectionError):
            counter.save_views()
        monkeypatch.setattr(guards, "once", once)
        counter.forget_batches()
        return once(connection, key)

    if not guarded:
        counter.FINISH = "redis.call('DEL', KEYS[1])"
    monkeypatch.setattr(guards, "once", overtaken)
    counter.count_view(1)
    counter.save_views()
    counter.save_views()
    assert saved(counter) == (2 if guarded else 1)
