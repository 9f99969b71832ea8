"""Redis returns empty or with older data, while the database is kept."""

import itertools

import pytest

from fencepost import Client, ConfigMismatch
from fencepost.journal import protocol
from journal.events.drivers import EVERY_DATABASE
from journal.events.kinds import KINDS, every_kind
from journal.events.processes import POSTS

# A background load would save the changes that these tests keep pending.
pytestmark = pytest.mark.usefixtures("no_background_loads")
FIRST_CALLS = [("check",), ("page",), ("click", 1, 7), ("adopt_database",)]


def flush_all(site):
    with Client.from_url(site.server.url, timeout=30) as admin:
        admin.command("FLUSHALL")


def take_snapshot(site):
    with Client.from_url(site.server.url, timeout=30) as admin:
        admin.command("SAVE")


@pytest.mark.rotate("kind")
@every_kind("sqlite", "sqlite-threads")
def test_any_call_may_be_the_first_on_an_empty_server(site):
    process = site.deploy()
    marks = {(post, 7) for post in POSTS}
    for mark in marks:
        process.commit(*mark)
    for is_new, (method, *arguments) in itertools.product([False, True], FIRST_CALLS):
        flush_all(site)
        if is_new:
            process.close()
            process = site.start()
        getattr(process, method)(*arguments)
        process.commit(2, 8, undo=(2, 8) in marks)
        marks ^= {(2, 8)}
        assert process.page() == marks, (is_new, method)


@pytest.mark.parametrize("driver", ["sqlite"])
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind.name == "votes"], ids=["votes"])
def test_control_missing_record_looks_like_one_of_likes(site, monkeypatch):
    site.deploy()
    flush_all(site)
    monkeypatch.setattr(protocol, "_is_usable", lambda shard, found: found.format in shard.formats)
    with pytest.raises(ConfigMismatch, match="format '1'"):
        site.start().check()


@pytest.mark.rotate("kind")
@every_kind(*EVERY_DATABASE)
def test_empty_server_loses_only_pending_changes(site, caplog):
    process = site.deploy()
    marks = set()
    for is_new, post in [(False, 1), (True, 2)]:
        for undo in (False, True, False):
            process.commit(post, 7, undo=undo)
        process.preload()
        process.click(post, 8)
        caplog.clear()
        flush_all(site)
        if is_new:
            process = site.start()
        assert process.page() == marks | {(post, 7)}
        # The server's counters have restarted, but this change must count as the newest.
        process.click(post, 7, undo=True)
        process.click(post, 9)
        marks.add((post, 9))
        site.assert_settles(process, marks)
        levels = [
            record.levelname
            for record in caplog.records
            if record.name in ("fencepost.likes", "fencepost.writes")
            and "1 acknowledged changes" not in record.getMessage()  # Likes also count their own.
        ]
        assert levels == ["WARNING"]


@pytest.mark.rotate("kind")
@every_kind(*EVERY_DATABASE)
def test_older_data_undoes_no_saved_change(site):
    process = site.deploy()
    marks = set()
    for is_new, post in [(False, 1), (True, 2)]:
        process.preload()
        process.click(post, 6)
        process.click(post, 7)
        take_snapshot(site)
        process.commit(post, 7, undo=True)
        process.commit(post, 8)
        site.server.restart()
        if is_new:
            process = site.start()
        process.click(post, 9)
        process.after_restore()
        marks |= {(post, 6), (post, 8), (post, 9)}
        site.assert_settles(process, marks)
