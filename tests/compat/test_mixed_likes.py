"""Processes of the last release and of this source share a like cache, and no like is lost."""

import contextlib
import random
import re

import httpx
import pytest

from compat.processes import started
from fencepost.dashboard import create_app
from support.until import until_sync
from support.worlds.likes import NEVER, add_item, drifted, open_database, rows_of

HOT, SMALL, EMPTY, POPULAR = ITEMS = (1, 2, 4, 5)  # Both shards have two of them.
MIX = [*ITEMS, *[HOT] * 6]
USERS = ("ann", "bob", "cy", "fan0", "fan1")
OPTIONS = {
    "shards": 2,
    "memory": 10_000_000,
    "auto_flush": False,
    "flush_delay": 0.01,
    "dead_letter_after": 0,
    "throttle_after": NEVER,
    "load_timeout": 60,
}


@pytest.fixture(scope="module")
def processes():
    with started("compat.site_likes") as processes:
        yield processes


class Installation:
    """A database, a namespace, and the ``likers`` that all answers must agree with."""

    def __init__(self, client, engine, start):
        self.client, self.engine, self.start = client, engine, start
        self.likers = {HOT: set(), SMALL: {"fan0"}, EMPTY: set()}
        self.likers[POPULAR] = {f"fan{number}" for number in range(300)}
        for item, users in self.likers.items():
            add_item(engine, item, *users)
        self.rng = random.Random(0)

    def sql(self, statement):
        with self.engine.begin() as connection:
            connection.exec_driver_sql(statement)

    def keys(self):
        return self.client.command("KEYS", f"{{{self.client.namespace}:*}}:*")

    def lose_redis_data(self):
        self.client.command("DEL", *self.keys())

    def set(self, process, item, user, liked):
        likers = self.likers[item]
        changed = liked != (user in likers)
        (likers.add if liked else likers.discard)(user)
        result = process.set(item, user, liked=liked)
        assert (result["changed"], result["count"]) == (changed, len(likers))

    def reject(self, process, *users):
        """Give each user a dead letter."""
        names = ", ".join(map(repr, users))
        self.sql(
            f"CREATE TRIGGER no BEFORE INSERT ON activities_likes WHEN NEW.user_id IN ({names}) "
            "BEGIN SELECT RAISE(ABORT, 'no'); END"
        )
        for user in users:
            process.like(SMALL, user)
        assert process.drain(60) == 0
        self.sql("DROP TRIGGER no")

    def assert_visible(self, process, users=USERS):
        for user in users:
            assert process.status_many(ITEMS, user) == {
                str(item): {"liked": user in likers, "count": len(likers)}
                for item, likers in self.likers.items()
            }

    def take_turns(self, processes, steps, *, invalidate=True):
        """Let random processes act for the same users. Every process must see every change."""
        rng = self.rng
        for _ in range(steps):
            process, item, user = rng.choice(processes), rng.choice(MIX), rng.choice(USERS)
            action = rng.random()
            if action < 0.8:
                self.set(process, item, user, rng.random() < 0.6)
            elif action < 0.9:
                assert process.drain(60) == 0
            elif invalidate:
                process.invalidate(item)
            for reader in processes:
                self.assert_visible(reader, [user])

    @contextlib.contextmanager
    def traffic(self, process):
        """Run concurrent callers in a process. Yield a function that waits for more calls."""

        def proceed(calls):
            goal = process.progress() + calls
            until_sync(lambda: process.progress() >= goal, timeout=120)

        process.start_traffic(f"process{self.rng.random()}-", MIX)
        yield proceed
        for item, user in process.stop_traffic():
            self.likers[item].add(user)

    def assert_saved(self, process):
        self.assert_visible(process)
        assert process.drain(60) == 0
        assert {item: rows_of(self.engine, item) for item in ITEMS} == self.likers
        assert drifted(self.engine) == []
        assert process.audit()["differences"] == []
        self.assert_visible(process)


@pytest.fixture
def site(processes, client, server_url, namespace, tmp_path):
    engine = open_database(tmp_path / "site.db")
    with contextlib.ExitStack() as stack:
        stack.callback(engine.dispose)

        def start(name):
            process = getattr(processes, name)
            process.close()
            stack.callback(process.close)
            process.open(server_url, namespace, str(engine.url), OPTIONS)
            return process

        yield Installation(client, engine, start)


@pytest.fixture
def old(site):
    """A process of the last release that has set the installation up."""
    process = site.start("old")
    assert process.drain(60) == 0
    return process


def test_pending_changes_and_dead_letters_of_the_last_release_are_saved(site, old):
    site.reject(old, "ann", "bob")
    for item in ITEMS:
        site.set(old, item, "cy", True)
        site.set(old, item, "fan0", False)
    old.close()

    new = site.start("new")
    assert new.backlog()["items"] == len(ITEMS)
    assert {letter["user"] for letter in new.dead_letters()} == {"ann", "bob"}
    site.set(new, SMALL, "bob", False)  # This cancels his dead letter.
    assert new.replay_dead_letters() == 1
    site.likers[SMALL].add("ann")
    site.assert_saved(new)
    assert new.dead_letters() == []


@pytest.mark.parametrize("action", ["replay", "discard"])
async def test_old_flusher_changes_only_the_dead_letters_that_the_dashboard_listed(
    site, old, action
):
    site.reject(old, "ann")
    query = "kind=likes&name=posts"
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(create_app(site.client, local_only=True, actions=True)),
        base_url="http://localhost",
        headers={"Origin": "http://localhost"},
    ) as http:
        page = (await http.get(f"/journal?{query}")).text
        form = {"letters": re.search(r'name="letters" value="(\w+)"', page)[1]}
        site.reject(old, "bob")
        old.start_flusher()
        response = await http.post(f"/actions/{action}-dead-letters?{query}", data=form)
    assert response.status_code == 303, response.text
    assert {letter["user"] for letter in old.dead_letters()} == {"bob"}
    assert rows_of(site.engine, SMALL) == ({"fan0", "ann"} if action == "replay" else {"fan0"})


@pytest.mark.essential
def test_rolling_deploy_gives_exact_answers_in_both_releases(site, old):
    site.take_turns([old], 10, invalidate=False)
    new = site.start("new")
    site.take_turns([old, new], 40, invalidate=False)
    site.take_turns([old, new], 40)
    site.assert_saved(new)
    site.assert_saved(old)


def test_negative_control_deploy_fails_if_the_journal_is_lost(site, old):
    new = site.start("new")
    site.take_turns([old, new], 10, invalidate=False)
    site.set(old, HOT, "dee", True)
    site.lose_redis_data()
    with pytest.raises(AssertionError):
        site.assert_saved(new)


def test_invalidation_reaches_the_last_release(site, old):
    site.set(old, SMALL, "ann", True)
    assert old.drain(60) == 0
    site.sql(f"DELETE FROM activities_likes WHERE activity_id = {SMALL} AND user_id = 'ann'")
    site.sql(f"UPDATE activities SET like_count = 1 WHERE id = {SMALL}")
    assert old.status(SMALL, "ann")["count"] == 2
    site.start("new").invalidate(SMALL)
    assert old.status(SMALL, "ann") == {"liked": False, "count": 1}


def test_deploy_under_concurrent_traffic_and_flushers(site, old):
    with site.traffic(old) as proceed:
        proceed(100)
        new = site.start("new")
        with site.traffic(new) as proceed_too:
            proceed_too(200)
            proceed(100)
    site.assert_saved(old)
    site.assert_saved(new)


def test_rollback_with_pending_changes_needs_no_command(site, old):
    old.close()
    new = site.start("new")
    site.take_turns([new], 20, invalidate=False)
    site.set(new, HOT, "dee", True)
    new.close()
    old = site.start("old")
    site.assert_visible(old)
    site.take_turns([old], 20)
    site.assert_saved(old)


def test_both_releases_continue_after_the_loss_of_redis_data(site, old):
    new = site.start("new")
    site.take_turns([new], 10)
    assert new.drain(60) == 0
    site.lose_redis_data()
    site.take_turns([old], 5)
    site.take_turns([old, new], 10)
    site.assert_saved(new)


def test_adopting_an_empty_database_keeps_the_pending_likes_of_the_last_release(site, old):
    site.set(old, HOT, "ann", True)
    old.close()
    site.sql("DELETE FROM fencepost_fence")
    new = site.start("new")
    new.adopt_database()
    site.assert_saved(new)
