"""With ``keep_totals``, pages show the likes that have no rows, and nothing erases them."""

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, registry

from fencepost import AsyncClient, Refused
from fencepost.integrations.sqlalchemy import track_changes, track_deletions
from fencepost.likes import AsyncSqlLikes
from likes.reactions.conftest import make_site
from likes.reactions.site import OPTIONS
from support.servers.databases import async_url
from support.servers.ports import free_port

__all__ = ["make_site"]
likes_and_votes = pytest.mark.parametrize("votes", [False, True], ids=["likes", "votes"])


class Forum:
    """Users 1 and 2 have rows for posts 1 and 2. Post 2 exceeds ``full_max``, and post 3 has no rows."""

    def __init__(self, site, votes):
        self.site = site
        self.votes = votes
        self.arguments = (
            {"kinds": [1, -1], **site.vote_columns} if votes else {"kind": None, "kinds": ()}
        )
        site.insert((1, 1, 1), (1, 2, 1), (2, 1, 1), (2, 2, 1))
        for post, total in (1, 500), (2, 9000), (3, 40):
            self.set_total(post, total)

    def set_total(self, post, n):
        self.site.sql(self.site.posts.update().filter_by(id=post).values(total=n, ups=n, score=n))

    def open(self, keep_totals=True, **options):
        store = self.site.store(keep_totals=keep_totals, **self.arguments)
        client = self.site.client()
        make = client.reactions if self.votes else client.likes
        self.cache = make("posts", store=store, **OPTIONS | options)
        return self.cache

    def count(self, status):
        return status.counts[1] if self.votes else status.count

    def click(self, post, user, on=True, **options):
        if not self.votes:
            return self.cache.set(post, user, liked=on, **options).count
        return (self.cache.react if on else self.cache.unreact)(post, user, 1, **options).counts[1]

    def shown(self):
        return [*map(self.count, self.cache.status_many([1, 2, 3], 1).values())]

    def stored(self):
        rows = [*map(self.site.columns, (1, 2, 3))]
        assert not self.votes or all(total == ups == score for total, ups, _, score in rows)
        return [total for total, *_ in rows]


@likes_and_votes
def test_totals_survive_clicks_pruning_and_repairs(make_site, database_url, votes, caplog):
    forum = Forum(make_site(database_url), votes)
    cache = forum.open(trust_count=False)
    cache.check()
    assert "repair(" not in caplog.text
    assert forum.shown() == [500, 9000, 40]
    assert [forum.click(post, 7) for post in (1, 2, 3)] == [501, 9001, 41]
    assert cache.audit().differences == ()
    cache.invalidate_all()
    assert forum.shown() == [501, 9001, 41]
    assert forum.click(1, 2, on=False, durability="committed") == 500
    assert forum.click(1, 8, on=False) == 500  # This user has no row.
    assert cache.drain(60) == 0
    assert cache.preload([1, 2, 3]) == 3
    assert cache.repair().differences == ()
    assert cache.forget_user(1) == 2
    assert forum.shown() == forum.stored() == [499, 9000, 41]

    cache.preload([1, 2, 3])
    forum.site.sql("DELETE FROM reactions")
    forum.set_total(3, 60)
    assert {each.kind for each in cache.repair().differences} == {"count", "heart"}
    assert forum.shown() == forum.stored() == [499, 9000, 60]
    assert cache.audit().differences == ()


@likes_and_votes
def test_control_repair_erases_totals_as_its_advice_warns(make_site, votes, caplog):
    forum = Forum(make_site(), votes)
    cache = forum.open(keep_totals=False)
    cache.check()
    assert forum.shown() == [500, 9000, 40]
    explanations = [each.explanation for each in cache.audit().differences]
    assert explanations
    for advice in caplog.text, *explanations:
        assert "pruned or imported likes, give the store keep_totals=True" in advice
    cache.repair(erase=True)
    assert forum.stored() == [2, 2, 0]


@likes_and_votes
def test_only_an_erasing_repair_loses_a_total_without_the_option(make_site, votes):
    class User:
        pass

    class Row:
        pass

    forum = Forum(make_site(), votes)
    users = sa.Table("users", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    users.create(forum.site.engine)
    forum.site.sql("INSERT INTO users VALUES (1)")
    registry().map_imperatively(User, users)
    registry().map_imperatively(Row, forum.site.table)
    cache = forum.open(keep_totals=False)
    track_changes(cache, user=User.id)
    cache.preload([1, 2, 3])
    for user in 7, 8:
        forum.click(3, user, durability="committed")
    assert cache.forget_user(2) == 2
    with Session(forum.site.engine) as session, session.begin():
        session.delete(session.get(User, 1))
    with Session(forum.site.engine) as session, session.begin():
        session.delete(session.query(Row).filter_by(who=7).one())
    cache.invalidate(1)
    cache.invalidate_all()
    with pytest.raises(Refused, match="3 in all"):
        cache.repair()
    assert forum.stored() == [498, 8998, 41]
    cache.repair(erase=True)
    assert forum.stored() == [0, 0, 1]


@likes_and_votes
def test_check_samples_the_oldest_items(make_site, votes, caplog):
    forum = Forum(make_site(), votes)
    forum.site.sql("DELETE FROM reactions")
    forum.site.sql(forum.site.posts.insert(), [{"id": post} for post in range(4, 30)])
    forum.open(keep_totals=False).check()
    assert "is 500 for item 1" in caplog.text


@likes_and_votes
def test_pages_show_totals_while_redis_is_down(make_site, votes):
    forum = Forum(make_site(), votes)
    forum.site.server_url = f"redis://127.0.0.1:{free_port()}"
    forum.site.settings["timeout"] = 0.05
    forum.open(on_down="load")
    assert forum.shown() == [500, 9000, 40]


@likes_and_votes
def test_tracked_deletion_subtracts_only_the_users_likes(make_site, votes):
    class User:
        pass

    forum = Forum(make_site(), votes)
    users = sa.Table("users", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    users.create(forum.site.engine)
    forum.site.sql("INSERT INTO users VALUES (1)")
    registry().map_imperatively(User, users)
    track_deletions(forum.open(), user=User.id)
    forum.cache.preload([1, 2])
    with Session(forum.site.engine) as session, session.begin():
        session.delete(session.get(User, 1))
    assert forum.shown() == forum.stored() == [499, 8999, 40]


@likes_and_votes
def test_own_view_maintains_the_named_columns(make_site, votes):
    forum = Forum(make_site(), votes)
    posts = forum.site.posts
    track_changes(forum.open(durability="committed"))
    forum.cache.preload([1])
    rows = forum.site.table
    with Session(forum.site.engine) as session, session.begin():
        session.execute(rows.delete().filter_by(item=1, who=1))
        session.execute(posts.update().filter_by(id=1).values(total=499, ups=499, score=499))
    assert forum.shown() == forum.stored() == [499, 9000, 40]


@pytest.mark.anyio
async def test_async_kind_shows_the_larger_of_column_and_rows(make_site, database_url):
    site = make_site(database_url, kinds=[1, -1])
    site.insert((1, 1, 1), (1, 2, -1), (1, 3, -1), (1, 4, 5), (2, 1, 1))
    site.sql("UPDATE posts SET ups = 500, downs = 1 WHERE id = 1")
    site.sql("UPDATE posts SET ups = NULL, downs = -3 WHERE id = 2")
    engine = create_async_engine(async_url(database_url), poolclass=sa.NullPool)
    store = AsyncSqlLikes(engine, **site.arguments | site.vote_columns | {"keep_totals": True})
    async with AsyncClient.from_url(site.server_url, **site.settings) as client:
        votes = client.reactions("posts", store=store, **OPTIONS)
        for _ in "uncached", "cached":
            page = await votes.status_many([1, 2, 4])
            assert [each.counts for each in page.values()] == [{1: 500, -1: 2, 5: 1}, {1: 1, -1: 0}]
            await votes.preload([1, 2])
        switched = await votes.react(1, 1, -1, durability="committed")
        assert switched.counts == {1: 499, -1: 3, 5: 1}
        assert (await votes.repair()).differences == ()
    assert site.columns(1)[1:3] == (499, 2)


def test_option_needs_a_column_for_each_kind(make_site):
    site = make_site(kinds=[1, -1])
    c = site.posts.c
    for arguments, message in [
        ({"score": c.score}, r"none for \[1, -1\]"),
        ({"counts": {1: c.ups}}, r"none for \[-1\]"),
        ({"counts": {1: c.ups, -1: c.downs, 2: c.ups}}, r"none for \[1, 2\]"),
        ({"kinds": None, **site.vote_columns}, "list the kinds"),
        ({"kind": None, "kinds": (), "count": None}, "set count=.*own view"),
        ({"keep_totals": "no"}, "True or False"),
    ]:
        with pytest.raises(Refused, match=message):
            site.store(**{"keep_totals": True} | arguments)
