"""A migration locks the table of marks and then the table of posts.

No test measures time. The first lock is held until the call has returned.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from fencepost import OutcomeUnknown
from journal.events.kinds import every_kind
from support.until import TIMEOUT, until_sync

SERVERS = ("psycopg", "mariadb")
VARIANTS = ("psycopg-threads", "mariadb-threads", "mysql", "mysql-threads")


class StatementOutlivesClick(Exception):
    """Rolls the migration back, as its deadlock with the click's statement would."""


@contextlib.contextmanager
def migration(site):
    """Block the writes of marks during the block, and then lock the posts too.

    If a call waits for the lock, the server ends the idle migration, whose last statement then fails.
    """
    with site.owner.begin() as connection:
        run = connection.exec_driver_sql
        if site.driver.database == "postgres":
            run(f"SET LOCAL idle_in_transaction_session_timeout = '{TIMEOUT}s'")
            # The test server detects deadlocks much sooner than a flush's longest wait.
            run("SET LOCAL deadlock_timeout = '20s'")
            run("CREATE INDEX ON marks (user_id)")
            yield connection
            run("ALTER TABLE posts ADD title text")
        else:
            connection.detach()  # Closing the connection releases the locks.
            run(f"SET wait_timeout = {TIMEOUT:.0f}, lock_wait_timeout = {TIMEOUT:.0f}")
            run("LOCK TABLES marks READ")
            yield connection
            run("LOCK TABLES marks READ, posts WRITE")


def is_blocking(connection):
    blocked = "NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    return connection.exec_driver_sql(f"SELECT count(*) FROM pg_locks WHERE {blocked}").scalar()


@pytest.mark.rotate("kind")
@every_kind("psycopg", once=["psycopg-threads"])
@pytest.mark.parametrize("caller", ["flusher", "drain"])
def test_flush_gives_way(site, caller, caplog):
    process = site.deploy(flush_delay=0)
    process.click(1, 7)
    with contextlib.ExitStack() as afterwards, migration(site) as connection:
        if caller == "flusher":
            afterwards.enter_context(process.flusher())
        if not process.owns_transactions:
            # The application's own transaction waits for the lock, and must not hold the posts.
            if caller == "drain":
                afterwards.enter_context(ThreadPoolExecutor(1)).submit(process.drain)
            until_sync(lambda: is_blocking(connection), interval=0.02)
        elif caller == "flusher":
            until_sync(lambda: "they stay in the journal" in caplog.text, interval=0.02)
        else:
            assert process.drain(0.5) == 1
    site.assert_settles(process, {(1, 7)})


@pytest.mark.rotate("kind")
@every_kind(*SERVERS, once=VARIANTS)
def test_page_and_click_keep_their_limits(site):
    process = site.deploy(flush_delay=0, commit_wait=0.2)
    process.preload()
    process.click(1, 6)
    process.click(2, 6)
    with migration(site):
        process.evict(1)
        assert process.page(users=[6]) == {(1, 6), (2, 6)}
        process.click(3, 8)
    site.assert_settles(process, {(1, 6), (2, 6), (3, 8)})


@every_kind(*SERVERS, once=VARIANTS, that="owns_transactions")
def test_committed_click_keeps_its_limit(site):
    """It may abort the migration until the server has ended its statement."""
    process = site.deploy(commit_wait=0.2)
    process.preload()
    process.click(1, 6)
    with contextlib.suppress(StatementOutlivesClick), migration(site) as connection:
        with pytest.raises(OutcomeUnknown):
            process.commit(1, 7)
        if site.driver.database == "postgres" and is_blocking(connection):
            raise StatementOutlivesClick
    process.click(1, 7, undo=True)  # This settles the unknown outcome.
    site.assert_settles(process, {(1, 6)})
