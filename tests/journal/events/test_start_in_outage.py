"""A process starts while Redis or the database is down, and works once it is back."""

import pytest

from fencepost import Unavailable
from journal.events.database_port import DatabasePort
from journal.events.kinds import every_kind
from support.until import until_sync

NOT_CHECKED = "not checked because of an outage"


def start(site, caplog, url=None):
    process = site.start(url)
    process.check(on_down="log")
    if process.has_check:
        assert NOT_CHECKED in caplog.text
        with pytest.raises(Unavailable):
            process.check()
    return process


def assert_recovers(site, process):
    def is_accepted():
        try:
            process.click(2, 8)
        except Unavailable:
            return False
        return True

    until_sync(is_accepted, interval=0.02)
    site.assert_settles(process, {(1, 7), (2, 8)})


@every_kind("sqlite", once=["sqlite-threads", "aiosqlite"])
def test_process_starts_while_redis_is_down(site, caplog):
    with site.deploy() as earlier:
        earlier.commit(1, 7)
    site.server.kill()
    process = start(site, caplog)
    if process.reads_without_redis:
        assert process.page() == {(1, 7)}
    with pytest.raises(Unavailable):
        process.click(3, 9)
    site.server.start()
    assert_recovers(site, process)


@pytest.mark.rotate("kind")
@every_kind("psycopg", "mariadb", once=["psycopg-threads", "asyncpg", "mariadb-threads"])
def test_process_starts_while_the_database_is_down(site, caplog):
    with site.deploy() as earlier:
        earlier.commit(1, 7)
    port = site.enter_context(DatabasePort(site.url))
    process = start(site, caplog, port.url)
    port.open()
    assert_recovers(site, process)
