"""Each PostgreSQL driver runs behind PgBouncer, and leaves no setting on the server's connection."""

import pytest
import sqlalchemy as sa

from campus.proxies import pgbouncer
from journal.events.drivers import BEHIND_POOLER, DRIVERS, create_engine
from journal.events.kinds import every_kind
from journal.events.processes import BANNED

CHANGED = "SELECT name, setting FROM pg_settings WHERE source = 'session' AND setting <> reset_val"


@pytest.fixture
def pooled_url(site):
    """The URL of a pool in which all clients share one server connection."""
    return sa.make_url(site.enter_context(pgbouncer(site.url)))


@pytest.mark.rotate("kind", keep=["write-behind-pg8000"])
@every_kind(*BEHIND_POOLER)
def test_other_clients_of_the_pool_see_no_setting(site, driver, pooled_url):
    def look(*_):
        with neighbour.connect() as connection:
            seen.update(connection.exec_driver_sql(CHANGED))

    neighbour = create_engine(DRIVERS["psycopg"], pooled_url, BEHIND_POOLER["psycopg"])
    site.callback(neighbour.dispose)
    seen = set()
    process = site.start(pooled_url, BEHIND_POOLER[driver])
    if not site.driver.is_async:
        # This event follows the transaction, and precedes SQLAlchemy's own reset of the session.
        sa.event.listen(process.engine, "reset", look)
    for step, *arguments in [
        (process.create_tables,),
        (process.check,),
        (process.commit, 1, 6),
        (process.commit, 1, 7),
        (process.click, 1, BANNED),
        (process.click, 2, 8),
        (process.drain,),
        (process.evict, 1),
        (site.assert_settles, process, {(1, 6), (1, 7), (2, 8)}),
    ]:
        step(*arguments)
        look()
    assert seen == set()

    # Control: the neighbour sees what another client leaves behind.
    with create_engine(DRIVERS["psycopg"], pooled_url, {}).begin() as connection:
        connection.detach()
        connection.exec_driver_sql("SET lock_timeout = 5")
    look()
    assert seen == {("lock_timeout", "5")}
