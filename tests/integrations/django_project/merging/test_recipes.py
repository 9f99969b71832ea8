"""The manual's merges keep rows, counts, totals and pages exact through clicks and crashes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ObjectDoesNotExist
from django.core.management import call_command
from django.db import connection

from fencepost.integrations.django.likes import get_likes, get_reactions
from fencepost.integrations.sqlalchemy import track_deletions
from fencepost.likes import SqlLikes
from integrations.django_project.merging.site import (
    LONG_AGO,
    POSTS,
    Base,
    Like,
    Post,
    Site,
    published_code,
)
from support.servers.databases import DATABASES, wait_for_lock
from support.until import TIMEOUT

OPTIONS = {"shards": 2}
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
with_both_orms = pytest.mark.parametrize("orm", ["sqlalchemy", "django"])


class Crash(BaseException):
    """No ``except Exception`` can tidy up after this."""


def crash(*args):
    raise Crash


@pytest.fixture
def orm():
    return "sqlalchemy"


@pytest.fixture
def kind():
    return "likes"


@pytest.fixture
def keep_totals():
    return False


@pytest.fixture
def site(request, orm, kind, keep_totals, database_url):
    waits = {"timeout": 60} if database_url.startswith("sqlite") else {}
    site = Site(orm, kind == "votes", sa.create_engine(database_url, connect_args=waits))
    if orm == "django":
        use_django(request, site, database_url, keep_totals)
    else:
        use_sqlalchemy(request, site, keep_totals)
    yield site
    site.engine.dispose()


def use_sqlalchemy(request, site, keep_totals):
    columns = {"count": Post.like_count}
    if site.votes:
        counts = {1: Post.ups, -1: Post.downs}
        columns = {"count": None, "counts": counts, "score": Post.score}
        columns |= {"kind": "value", "kinds": [1, -1]}
    columns["keep_totals"] = keep_totals
    Base.metadata.create_all(site.engine)
    store = SqlLikes(site.engine, item=Post.id, likes=Like, on_flush=site.on_flush, **columns)
    store.create_tables()
    client = request.getfixturevalue("client")
    make = client.reactions if site.votes else client.likes
    site.install(make("posts", store=store, **OPTIONS), Post, Like)


def use_django(request, site, url, keep_totals):
    entry = {"MODEL": "merging.Like", "ITEM": "post", "LIKED_AT": "liked_at"}
    entry |= {"ON_FLUSH": site.on_flush, "OPTIONS": OPTIONS, "KEEP_TOTALS": keep_totals}
    if site.votes:
        counts = {1: "ups", -1: "downs"}
        entry |= {"KIND": "value", "KINDS": [1, -1], "COUNTS": counts, "SCORE": "score"}
    configure = request.getfixturevalue("configure")
    configure(INSTALLED_APPS=["fencepost.integrations.django", __package__])
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"posts": entry}})
    options = {"transaction_mode": "IMMEDIATE", "timeout": 60} if url.startswith("sqlite") else {}
    request.getfixturevalue("connect_database")(url, **options)
    call_command("migrate", run_syncdb=True, verbosity=0)
    Base.metadata.create_all(site.engine)
    likes = (get_reactions if site.votes else get_likes)("posts")
    site.install(likes, apps.get_model("merging.Post"), apps.get_model("merging.Like"))


def in_another_thread(function, *args):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function, *args).result()


class Move:
    """Likes that move from an old post or user to a new one. Each case has its own user or post."""

    def __init__(self, site, field):
        self.site = site
        self.field = field
        self.old = 1 if field == "post" else "old"
        self.new = 2 if field == "post" else "new"
        saved = {self.old: {1: -1, 2: 1, 3: 1, 5: 1, 6: 1}, self.new: {2: -1, 5: -1}}
        site.seed({self.pair(side, n): v for side in saved for n, v in saved[side].items()})
        self.expected = {self.pair(self.old, n): 0 for n in POSTS}
        self.expect({1: -1, 2: -1, 3: 1, 5: -1, 6: 1})

    def pair(self, side, case):
        return (side, f"user{case}") if self.field == "post" else (case, side)

    def expect(self, votes):
        self.expected |= {self.pair(self.new, case): vote for case, vote in votes.items()}

    def leave_clicks_pending(self):
        self.site.click(*self.pair(self.old, 3), 0)
        self.site.click(*self.pair(self.old, 4), -1)
        self.site.click(*self.pair(self.new, 5), 0)
        self.expect({3: 0, 4: -1, 5: 1})

    def click_on_new(self, case, vote):
        self.site.click(*self.pair(self.new, case), vote)
        self.expect({case: vote})

    def merge(self):
        self.site.recipes.merge(self.field, self.old, self.new)

    def wrong_parts(self):
        return self.site.wrong_parts(self.expected)

    def clear(self):
        with self.site.engine.begin() as db:
            for table in reversed(Base.metadata.sorted_tables):
                db.execute(table.delete())
        self.site.likes.invalidate_all()


def merge_through_crashes(move):
    site = move.site
    move.leave_clicks_pending()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(site.recipes, "update_totals", crash)
        with pytest.raises(Crash):
            move.merge()

    def click_before_the_commit(*args):
        in_another_thread(move.click_on_new, 3, -1)
        in_another_thread(move.click_on_new, 6, 0)  # This like is just being moved.
        site.update_totals(*args)

    site.likes.preload(POSTS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(site.recipes, "update_totals", click_before_the_commit)
        patch.setattr(type(site.likes), "invalidate", crash)
        patch.setattr(type(site.likes), "invalidate_all", crash)
        with pytest.raises(Crash):
            move.merge()
    move.merge()
    assert move.wrong_parts() == set()
    clicked = move.pair(move.new, 3)
    assert site.new_likes() == (
        {clicked, move.pair(move.new, 4)},
        {clicked, move.pair(move.old, 4)},
    )


def merge_during_a_flush(move):
    """Start the merge while a flush is deleting a twin, so that its old row must move after all."""
    site = move.site
    locking = threading.Event()

    def notice_lock(statement):
        if statement.startswith(("BEGIN", "DELETE")):
            locking.set()

    def notice_in_django(execute, statement, *args):
        notice_lock(statement)
        return execute(statement, *args)

    def merge():
        try:
            with connection.execute_wrapper(notice_in_django):
                move.merge()
        finally:
            connection.close()

    def start_merge():
        locking.clear()
        merges.append(thread.submit(merge))
        if site.engine.name == "sqlite":
            assert locking.wait(TIMEOUT)
        else:
            wait_for_lock(site.engine, merges[0])

    merges = []
    sa.event.listen(site.engine, "before_cursor_execute", lambda *args: notice_lock(args[2]))
    site.during_next_flush.append(start_merge)
    move.click_on_new(5, 0)
    move.expect({5: 1})
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setattr(site.recipes, "save_earlier_clicks", lambda: None)  # The click came later.
        site.likes.drain(60)
        merges[0].result()


def claim_through_crashes(move):
    site = move.site
    likes = type(site.likes)
    claim = site.recipes.claim_votes if site.votes else site.recipes.claim_likes
    lister = "reacted_by" if site.votes else "liked_by"
    move.leave_clicks_pending()
    with pytest.MonkeyPatch.context() as patch:
        short_pages = partial(getattr(site.likes, lister), limit=1)
        patch.setattr(likes, lister, staticmethod(short_pages))
        patch.setattr(likes, "forget_user", crash)
        with pytest.raises(Crash):
            claim(move.old, move.new)
        move.click_on_new(3, -1)
        site.likes.drain(60)
        added = {move.pair(move.new, case) for case in (1, 3, 4, 5, 6)}
        assert site.new_likes() == (added | {move.pair(move.old, 4)},) * 2
    claim(move.old, move.new)
    assert move.wrong_parts() == set()


@pytest.mark.rotate("kind", "orm", keep=["postgres-votes-sqlalchemy"])
@with_both_orms
@pytest.mark.parametrize(
    ("database_url", "kind"),
    [*product(DATABASES, ["likes", "votes"]), ("mysql", "likes")],
    indirect=["database_url"],
)
def test_recipes_stay_exact_through_clicks_and_crashes(site):
    """The scenarios share one database, because creating it takes longer than they do."""
    for field in "post", "user":
        move = Move(site, field)
        merge_through_crashes(move)
        move.clear()

        move = Move(site, field)
        merge_during_a_flush(move)
        assert move.wrong_parts() == set()
        move.clear()
    claim_through_crashes(Move(site, "user"))


@on_sqlite
def test_control_update_and_repair_is_wrong(site):
    move = Move(site, "post")
    move.leave_clicks_pending()
    with site.engine.begin() as db:
        db.execute(sa.delete(Like).where(Like.post_id == 1, Like.user_id.in_(["user2", "user5"])))
        db.execute(sa.update(Like).values(post_id=2))
    site.likes.repair(erase=True)
    assert move.wrong_parts() >= {"rows", "totals"}
    rows = site.read(sa.select(Like.post_id, Like.user_id))
    assert (2, "user3") in rows  # This like was withdrawn.
    assert (1, "user4") in rows  # This one was pending.


@pytest.mark.parametrize(
    ("database_url", "protection", "replacement"),
    [
        ("sqlite", "delete(Like).where(false())", "select(1)"),
        ("postgres", ".with_for_update()", ""),
        ("mariadb", "delete(Like).where(false())", "rows"),  # This read fixes the snapshot.
    ],
    indirect=["database_url"],
    ids=DATABASES,
)
def test_control_merge_that_reads_before_its_locks_is_wrong(site, protection, replacement):
    site.load(published_code(site.orm, site.votes).replace(protection, replacement))
    move = Move(site, "post")
    merge_during_a_flush(move)
    assert "totals" in move.wrong_parts()


@with_both_orms
@pytest.mark.parametrize(("kind", "keep_totals"), [("votes", True)])
def test_merges_keep_the_votes_that_have_no_rows(site):
    site.seed({(1, "ann"): 1, (1, "bob"): -1, (2, "ann"): 1, (2, "cy"): 1, (3, "bob"): 1})
    with site.engine.begin() as db:  # The columns of post 3 are below its rows.
        db.execute(sa.update(Post).filter_by(id=3).values(ups=0, score=0))
        db.execute(sa.update(Post).filter_by(id=1).values(ups=10, downs=50, score=-40))
        db.execute(sa.update(Post).filter_by(id=2).values(ups=500, downs=3, score=497))
    with pytest.raises((sa.exc.NoResultFound, ObjectDoesNotExist)):
        site.recipes.merge("post", 1, 99)
    columns = sa.select(Post.ups, Post.downs, Post.score).where(Post.id < 4).order_by(Post.id)
    for old in 1, 1, 2:  # Neither a repetition nor a merge into itself adds anything.
        site.recipes.merge("post", old, 2)
        assert site.read(columns) == [(0, 0, 0), (509, 53, 456), (0, 0, 0)]
    site.recipes.merge("user", "bob", "cy")
    assert site.read(columns) == [(0, 0, 0), (509, 52, 457), (1, 0, 1)]
    assert [each.score for each in site.likes.status_many([1, 2, 3]).values()] == [0, 457, 1]


@on_sqlite
@with_both_orms
def test_account_merge_commits_batches(site, monkeypatch):
    posts = range(1, 503)
    rows = [{"post_id": post, "user_id": "old"} for post in posts]
    twins = [{"post_id": post, "user_id": "new"} for post in (1, 502)]
    with site.engine.begin() as db:
        db.execute(sa.insert(Post), [{"id": post, "like_count": 9} for post in posts])
        db.execute(sa.insert(Like).values(liked_at=LONG_AGO), rows + twins)
    if site.orm == "sqlalchemy":
        track_deletions(site.likes)
    monkeypatch.setattr(site.recipes, "update_totals", Mock(side_effect=[None, Crash, None]))
    with pytest.raises(Crash):
        site.recipes.merge("user", "old", "new")
    assert site.likes.count_liked_by("old") == 2
    site.recipes.merge("user", "old", "new")
    assert [*map(site.likes.count_liked_by, ("old", "new"))] == [0, 502]
    changed = sa.select(Post.id, Post.like_count).where(Post.like_count != 9)
    assert site.read(changed) == [(1, 8), (502, 8)]


@on_sqlite
def test_duplicate_rows_count_once(site):
    move = Move(site, "post")
    with site.engine.begin() as db:
        db.execute(sa.insert(Like).values(post_id=1, user_id="user1", liked_at=LONG_AGO))
    move.merge()
    assert move.wrong_parts() == set()


@on_sqlite
@with_both_orms
def test_merge_into_itself_or_by_an_unknown_field_changes_nothing(site):
    site.seed({(1, "ann"): 1})
    site.recipes.merge("post", 1, 1)
    site.recipes.merge("user", "ann", "ann")
    with pytest.raises(KeyError, match="post_id"):
        site.recipes.merge("post_id", 1, 2)
    assert site.wrong_parts({(1, "ann"): 1}) == set()


@on_sqlite
@pytest.mark.parametrize("kind", ["likes", "votes"])
def test_claim_skips_a_deleted_post(site, kind):
    site.seed({(1, "guest"): 1, (2, "guest"): 1})
    with site.engine.begin() as db:  # SQLite ignores the foreign key.
        db.execute(sa.delete(Post).where(Post.id == 2))
    site.likes.invalidate(2)
    getattr(site.recipes, f"claim_{kind}")("guest", "ann")
    assert set(site.read(sa.select(Like.post_id, Like.user_id))) == {(1, "ann")}


@on_sqlite
def test_wait_ends_although_later_clicks_are_pending(site, monkeypatch):
    site.seed({(1, "ann"): 1})
    drain = site.likes.drain

    def drain_on_a_busy_site(_, within):
        drain(within)
        site.click(2, "cy", int(not site.likes.status(2, "cy").liked))
        return 1

    monkeypatch.setattr(type(site.likes), "drain", drain_on_a_busy_site)
    site.click(1, "bob", 1)
    site.recipes.save_earlier_clicks()
    assert (1, "bob") in site.read(sa.select(Like.post_id, Like.user_id))
    assert site.likes.backlog().items == 1
    with pytest.raises(TimeoutError, match="still pending"):
        site.recipes.save_earlier_clicks(timeout=0)
