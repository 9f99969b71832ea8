"""Reaction caches in ORM sessions, web frameworks, metrics, test helpers and rolling deploys."""

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from flask import Flask
from prometheus_client import CollectorRegistry
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from fencepost import AsyncClient, Client, Refused
from fencepost.integrations import prometheus
from fencepost.integrations.fastapi import lifespan
from fencepost.integrations.flask import FlaskClient
from fencepost.likes import AsyncSqlLikes
from fencepost.observe import Flushed, SetAside
from support.worlds.forum import LIKES, OPTIONS, VOTES, Emoji, Forum, Post, User, Vote

pytestmark = pytest.mark.usefixtures("followed_sql")


@pytest.fixture
def forum(sqlite_url):
    with Forum(sqlite_url) as forum:
        yield forum


def test_deletions_correct_each_count_and_the_score_and_call_the_hook(database_url, client):
    removed = []
    with Forum(database_url) as forum, Session(forum.engine) as session:
        votes = forum.votes(client, forum.store(on_flush=lambda _, __, gone: removed.extend(gone)))
        emoji = forum.emoji(client)
        for vote in (1, 1, 1), (1, 2, -1), (2, 1, -1), (2, 3, 1):
            votes.react(*vote)
        for reaction in (1, 1, "eyes"), (1, 1, "heart"), (1, 2, "heart"):
            emoji.react(*reaction)
        assert votes.drain(60) == emoji.drain(60) == 0
        votes.react(1, 1, -1)
        emoji.react(2, 1, "rocket")

        session.delete(session.get(User, 1))
        session.commit()
        assert (forum.columns(1), forum.columns(2)) == ((0, 1, -1), (1, 0, 1))
        assert removed == [(1, 1, 1), (2, 1, -1)]
        assert votes.status(1).counts == {1: 0, -1: 1}
        assert (emoji.status(1).counts, emoji.status(2).counts) == ({"heart": 1}, {})

        session.delete(session.get(Post, 2))
        session.commit()
        assert removed[2:] == [(2, 3, 1)]
        for cache in votes, emoji:
            assert [*cache.status_many([1, 2])] == [1]
            assert cache.drain(60) == 0
            assert not cache.audit().differences
            assert not cache.dead_letters()


def test_deletion_removes_withdrawn_votes_without_counting_them(forum, client):
    votes = forum.votes(client, forum.store(on_unlike={"value": 0}), durability="committed")
    votes.react(1, 1, 1)
    votes.react(1, 2, 1)
    votes.unreact(1, 1)
    assert forum.sql("SELECT value FROM vote ORDER BY user_id") == [(0,), (1,)]
    with Session(forum.engine) as session, session.begin():
        session.delete(session.get(User, 1))
    assert forum.sql("SELECT * FROM vote") == [(1, 2, 1)]
    assert forum.columns() == (1, 0, 1)


def test_own_view_shows_only_if_changes_are_tracked(forum, client):
    forum.sql("INSERT INTO vote VALUES (1, 1, 1)")
    forum.sql("INSERT INTO emoji VALUES (1, 1, 'eyes')")
    caches = forum.votes(client, forum.store(counts=None, score=None)), forum.emoji(client)
    for cache in caches:
        cache.preload([1])
    with Session(forum.engine) as session, session.begin():
        session.get(Vote, (1, 1)).value = -1
        session.delete(session.get(Emoji, (1, 1, "eyes")))
        session.add(Emoji(post_id=1, user_id=1, name="🎉"))
    shown = [cache.status(1, 1).mine for cache in caches]
    assert shown == [{-1}, {"🎉"}]
    assert forum.columns() == (0, 0, 0)


async def test_async_session_deletes_a_user(forum, server_url, namespace):
    engine = create_async_engine(forum.engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=30) as client:
        votes = forum.votes(client, AsyncSqlLikes(engine, **VOTES))
        await votes.react(1, 1, -1, durability="committed")
        async with AsyncSession(engine) as session, session.begin():
            await session.delete(await session.get(User, 1))
        assert (await votes.status(1)).total == 0
    await engine.dispose()
    assert forum.columns() == (0, 0, 0)


def test_fastapi_returns_a_result_as_json_and_saves_it(forum, server_url, namespace):
    client = AsyncClient.from_url(server_url, namespace=namespace, timeout=30)
    votes = forum.votes(client)
    app = FastAPI(lifespan=lifespan(client, votes))

    @app.put("/vote")
    async def vote(value: int):
        return await votes.react(1, 1, value)

    with TestClient(app) as http:
        answer = http.put("/vote?value=-1").json()
    assert answer == {"counts": {"1": 0, "-1": 1}, "mine": [-1], "changed": True}
    assert forum.columns() == (0, 1, -1)


def test_flask_cache_can_be_created_before_its_application(forum, server_url, namespace):
    client = FlaskClient(namespace=namespace)
    votes = forum.votes(client, durability="committed")
    app = Flask(__name__)
    app.config.update(FENCEPOST_URL=server_url, FENCEPOST_OPTIONS={"timeout": 30})
    app.put("/vote")(lambda: {"score": votes.react(1, 1, -1).score})
    client.init_app(app)
    with client:
        assert app.test_client().put("/vote").json == {"score": -1}
    assert forum.columns() == (0, 1, -1)


def test_metrics_and_events_name_the_cache(forum, client):
    events = []
    client.observe(events.append)
    registry = CollectorRegistry()
    prometheus.instrument(client, registry=registry)
    emoji = forum.emoji(client)
    forum.reject(emoji, "heart")
    emoji.react(2, 1, "eyes")
    for name, value in {"sets_total": 5, "poison_total": 1, "backlog_changes": 1}.items():
        assert registry.get_sample_value(f"fencepost_likes_{name}", {"likes": "emoji"}) == value
    assert sum(each.changed for each in events if isinstance(each, Flushed)) == 2
    rejected = [each for each in events if isinstance(each, SetAside) and each.kept]
    assert [(each.likes, each.item, each.user) for each in rejected] == [("emoji", 1, 2)]


def test_attach_replaces_the_store_and_its_kinds(forum, server_url, fencepost_attach, tmp_path):
    with (
        Forum(f"sqlite:///{tmp_path}/other.db") as other,
        Client.from_url(server_url, timeout=30) as client,
    ):
        votes = forum.votes(client, durability="committed")
        with pytest.raises(Refused, match="kind="):
            fencepost_attach(client, stores={"votes": other.store(LIKES, where={"value": 1})})
        fencepost_attach(client, stores={"votes": other.store(kinds=[1, -1, 2])})
        assert votes.react(1, 1, 2).counts == {1: 0, -1: 0, 2: 1}
        assert (forum.columns(), other.columns()) == ((0, 0, 0), (0, 0, 2))


def test_site_moves_from_a_like_cache_and_back(database_url, client, server_url):
    with (
        Forum(database_url) as forum,
        Client.from_url(server_url, namespace=client.namespace) as old_process,
    ):
        store = forum.store(LIKES, where={"value": 1}, count=Post.ups)
        likes = old_process.likes("upvotes", store=store, durability="committed", **OPTIONS)
        likes.like(1, 1, durability="behind")
        assert likes.drain(60) == 0

        votes = forum.votes(client, durability="committed")
        likes.preload([1])
        votes.preload([1])
        votes.react(1, 1, -1)
        likes.like(1, 1)  # Each of these two repeats what its own cache shows.
        assert forum.sql("SELECT * FROM vote") == [(1, 1, 1)]
        votes.react(1, 1, -1)
        assert forum.sql("SELECT * FROM vote") == [(1, 1, -1)]
        likes.like(1, 2)
        assert votes.audit().differences

        assert likes.drain(60) == 0
        votes.invalidate_all()
        votes.repair(erase=True)
        assert votes.status(1).counts == {1: 1, -1: 1}
        assert forum.columns() == (1, 1, 0)
        assert not votes.audit().differences

        votes.react(1, 3, 1, durability="behind")
        assert votes.drain(60) == 0
        likes.invalidate_all()
        likes.repair(erase=True)
        assert [likes.status(1, user).liked for user in (1, 2, 3)] == [False, True, True]
        assert likes.status(1).count == 2
