"""A process starts while Redis or the database is down, and works once it is back."""

import socket
from pathlib import Path

import pytest

from fencepost import Unavailable
from journal.events.kinds import every_kind
from support.until import until_sync

NOT_CHECKED = "not checked because of an outage"


def start(site, caplog, url=None):
    caplog.clear()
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


@every_kind("sqlite", "sqlite-threads", "aiosqlite")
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


@every_kind("psycopg", "psycopg-threads", "asyncpg", "mariadb", "mariadb-threads")
def test_process_starts_while_the_database_is_down(site, caplog):
    # The processes reach the shared server's socket through a link, which an outage removes.
    ((option, target),) = site.url.query.items()
    link = Path(site.server.home, "sql")
    url = site.url.set(query={option: str(link)})
    link.symlink_to(target)
    with site.deploy(url) as earlier:
        earlier.commit(1, 7)
    link.unlink()

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        refusing = url.set(host="127.0.0.1", port=closed.getsockname()[1], query={})
        start(site, caplog, refusing).close()
    process = start(site, caplog, url)
    link.symlink_to(target)
    assert_recovers(site, process)
