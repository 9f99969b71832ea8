"""Rolling deploys between write-behind, "committed" and a site's own view. A client is a process."""

import contextlib
from functools import partial

import pytest
import sqlalchemy as sa

from fencepost import Client
from fencepost.likes.following import followers
from integrations.own_view import OPTIONS, Site, shown

with_control = pytest.mark.parametrize("takes_step", [True, pytest.param(False, id="control")])


class Process:
    def __init__(self, site, connect, setup):
        self.client = connect()
        if setup == "own view":
            self.likes = self.client.likes("posts", store=site.store(), **OPTIONS)
            self.click = site.click
            return
        store = site.store(
            count=site.Post.count, on_flush=lambda db, added, removed: site.notified.extend(added)
        )
        self.likes = self.client.likes("posts", store=store, **OPTIONS | {"durability": setup})
        self.click = self.likes.set


@pytest.fixture
def site(database_url, followed_sql):
    site = Site(database_url)
    site.count_in_listeners()
    site.notified = []
    sa.event.listen(
        site.Like,
        "after_insert",
        lambda mapper, db, like: site.notified.append((like.post_id, like.user_id)),
    )
    yield site
    site.engine.dispose()


@pytest.fixture
def start(site, server_url, namespace):
    with contextlib.ExitStack() as clients:

        def connect():
            client = Client.from_url(server_url, namespace=namespace, timeout=30)
            return clients.enter_context(client)

        yield partial(Process, site, connect)


@pytest.mark.rotate("database_url", keep=["sqlite-('behind', 'committed', 'own view')"])
@pytest.mark.parametrize(
    "setups", [("own view", "committed", "behind"), ("behind", "committed", "own view")], ids=str
)
def test_users_alternate_between_old_and_new_processes(site, start, setups):
    expected = set()
    old = start(setups[0])
    for post, setup in enumerate(setups[1:], 1):
        new = start(setup)
        for process, user, liked in [
            *((old, 1, True), (new, 1, False)),
            *((new, 2, True), (old, 2, False)),
            *((old, 3, True), (new, 3, True)),
            *((new, 4, True), (old, 4, True)),
        ]:
            process.click(post, user, liked=liked)
            (expected.add if liked else expected.discard)((post, user))
            assert shown(old.likes) == shown(new.likes) == expected
        old.client.close()
        assert new.likes.drain(60) == 0
        old = new
    assert site.rows() == expected
    assert site.counters() == [2, 2]
    assert [site.notified.count(pair) for pair in expected] == [1] * 4


@with_control
def test_invalidate_all_shows_the_clicks_of_processes_without_tracking(
    site, start, monkeypatch, takes_step
):
    new = start("own view")
    assert shown(new.likes) == set()
    with monkeypatch.context() as old_process:
        old_process.setattr(followers, "_followers", [])
        site.click(1, 1)
    if takes_step:
        new.likes.invalidate_all()
    assert shown(new.likes) == ({(1, 1)} if takes_step else set())


@with_control
def test_repair_counts_a_like_that_a_process_without_the_count_has_saved(site, start, takes_step):
    old = start("own view")
    new = start("committed")
    old.click(1, 1)
    new.likes.like(1, 2, durability="behind")  # A click that is killed leaves the same entry.
    assert old.likes.drain(60) == 0
    if takes_step:
        new.likes.repair()
        assert shown(new.likes) == {(1, 1), (1, 2)}
    assert site.counters() == [2 if takes_step else 1, 0]


@with_control
def test_drain_keeps_a_pending_like_from_undoing_an_unlike_of_the_view(site, start, takes_step):
    start("behind").click(1, 1, liked=True)
    committed = start("committed")
    if takes_step:
        assert committed.likes.drain(60) == 0
    start("own view").click(1, 1, liked=False)
    assert committed.likes.drain(60) == 0
    assert site.rows() == (set() if takes_step else {(1, 1)})
