"""Processes of release 0.10.1, which knows no reactions, run beside a reaction cache."""

import json

import pytest

from compat.test_like_upgrade import HOT, OPTIONS, CallFailed, processes, site
from fencepost import ConfigMismatch
from fencepost.likes import SqlLikes
from likes.conftest import no_background_loads
from support.worlds import reactions

__all__ = ["no_background_loads", "processes", "site"]
pytestmark = pytest.mark.usefixtures("no_background_loads")
OLD = "0.10.1"
APP = "--app", "__main__:likes"
CALLS = [
    ("check",),
    ("like", HOT, "1"),
    ("unlike", HOT, "1"),
    ("status_many", [HOT], "1"),
    ("likers", HOT),
    ("forget_item", HOT),
    ("invalidate", HOT),
    ("invalidate_all",),
]
COMMANDS = [
    "likes drain",
    "likes preload",
    "likes audit",
    "likes repair",
    "likes adopt --yes",
    "likes discard-journal --yes",
    "likes finish-upgrade",
    "likes finish-upgrade --undo",
    "likes dead-letters replay --all",
    "reshard 4",
]


def crowd_of(site, table, name):
    """Return the users of a reaction cache that has saved, cached and pending reactions."""
    store = SqlLikes(site.engine, **reactions.STORES[table])
    crowd = reactions.Crowd(site.client.reactions(name, store=store, **OPTIONS), site.engine, table)
    crowd.click()
    crowd.assert_saved()
    crowd.cache.preload(reactions.ITEMS)
    crowd.click()
    return crowd


def test_both_releases_share_likes_beside_reactions(site):
    reactions.create(site.engine)
    crowds = [crowd_of(site, table, table) for table in reactions.STORES]
    pair = [site.start(name, keep_warm=True) for name in (OLD, "current")]
    for process in pair:
        process.check()
        process.invalidate_all()
        process.preload()
        site.take_turns(pair, 15)
    with site.traffic(*pair) as proceed:
        for crowd in crowds:
            crowd.click()
        proceed(30)
    for process in pair:
        site.assert_saved(process)
    for crowd in crowds:
        crowd.assert_saved()


def test_old_release_accepts_a_database_with_reactions(site, server_url, namespace):
    database = "--database", str(site.engine.url)

    def run_checks():
        old = site.start(OLD)  # This calls create_tables().
        old.check()
        for command in (("db", "upgrade", *database), ("likes", "audit", *APP)):
            status, output = old.cli(*command)
            assert status == 0, output
        _, output = old.cli(
            "doctor", "--url", server_url, "--namespace", namespace, *database, "--json"
        )
        findings = json.loads(output)["findings"]
        return [
            each
            for each in findings
            if each["check"] in ("schema", "role") or "like cache" in each["text"]
        ]

    before = run_checks()
    reactions.create(site.engine)
    crowd = crowd_of(site, "votes", "votes")
    assert before
    assert run_checks() == before
    crowd.assert_saved()


@pytest.mark.parametrize("table", reactions.STORES)
def test_old_release_leaves_a_reaction_journal_of_the_same_name_alone(site, table):
    reactions.create(site.engine)
    crowd = crowd_of(site, table, "posts")
    old = site.start(OLD)
    before = site.dump()
    for method, *arguments in CALLS:
        with pytest.raises(CallFailed, match="format '3'"):
            getattr(old, method)(*arguments)
    with pytest.raises(CallFailed):  # It fails on an entry before it checks the format.
        old.forget_user("1")
    for command in COMMANDS:
        status, output = old.cli(*command.split(), *APP)
        assert status == 1
        assert "format '3'" in output
    assert "format '3'" in old.flush_until_failure()
    site.client.command("DEL", site.shards[0].sweep)  # The refused preload leaves this record.
    assert site.dump() == before
    crowd.assert_saved()


def test_reactions_leave_a_like_journal_of_the_old_release_alone(site):
    old = site.start(OLD)
    old.check()
    site.set(old, HOT, "ann", True)
    reactions.create(site.engine)
    with pytest.raises(ConfigMismatch, match="different names"):
        crowd_of(site, "votes", "posts")
    site.assert_saved(old)
