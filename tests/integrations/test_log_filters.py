"""A log filter reads the cached user whose load has caused the warning."""

import contextvars
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from fencepost import AsyncClient, Unavailable
from fencepost._core.load_warnings import LoadWarnings, warn_after_load
from fencepost.cache.protocol import refresh
from support.until import until_sync


@pytest.fixture
def cache(client):
    return client.cache("users", ttl=3600)


@pytest.fixture
def log_filter(cache, caplog, monkeypatch):
    """Install a filter that reads key "user". Where it would wait, it records None instead."""

    def install(read, cache=cache):
        seen = []

        def add_user(record):
            seen.append(None if cache._flights._by_name else read())
            return True

        monkeypatch.setattr(caplog.handler, "filters", [add_user])
        return seen

    return install


@pytest.fixture(params=[1, None], ids=["protected", "control"])
def expected(request, monkeypatch):
    """What the filter records. The control logs inside the load."""
    if request.param is None:
        monkeypatch.setattr(LoadWarnings, "__enter__", lambda self: None)
    return [request.param]


def detached_user(lazy):
    class Blog(orm.DeclarativeBase):
        id = sa.Column(sa.Integer, primary_key=True)

    class Post(Blog):
        __tablename__ = "posts"
        user_id = sa.Column(sa.ForeignKey("users.id"))

    class User(Blog):
        __tablename__ = "users"
        posts = orm.relationship(Post, lazy=lazy)

    user = User(id=1)
    orm.make_transient_to_detached(user)
    return user


@pytest.mark.parametrize("case", ["miss", "nested", "control"])
def test_warning_of_a_dynamic_relationship(cache, log_filter, monkeypatch, case):
    user = detached_user("dynamic")

    @cache.cached("user", complete_key=True)
    def get_user() -> type(user):
        return user

    def read():
        return cache.get("id", lambda: get_user().id) if case == "nested" else get_user().id

    if case == "control":
        monkeypatch.setattr(LoadWarnings, "__enter__", lambda self: None)
    seen = log_filter(read)
    assert read() == 1
    assert seen == [None if case == "control" else 1]


def test_warning_of_an_attached_row(cache, log_filter, caplog):
    def load():
        with orm.Session() as session:
            session.add(user)
            return cache.get("id", lambda: 1, session=session)

    user = detached_user("select")
    seen = log_filter(lambda: cache.get("user", load))
    assert cache.get("user", load) == 1
    assert seen == [1]
    assert "add(row)" in caplog.text


def test_warning_of_a_failed_refresh(client, log_filter, expected, caplog):
    cache = client.cache("stale", ttl=3600, stale=3600)
    cache.get("user", lambda: 1)
    cache.invalidate("user", hard=False)
    seen = log_filter(lambda: cache.peek("user").value, cache)
    assert cache.get("user", lambda: 1 / 0) == 1
    until_sync(lambda: "failed to refresh" in caplog.text)
    assert seen == expected
    assert caplog.records[-1].name == "fencepost.cache"
    assert caplog.records[-1].exc_info[0] is ZeroDivisionError


def test_warning_of_a_failed_server(client, log_filter, expected, caplog, monkeypatch):
    cache = client.cache("bypassed", ttl=3600, on_down="load")
    monkeypatch.setattr(refresh, "refresh_keys", mock.Mock(side_effect=Unavailable("down")))
    seen = log_filter(lambda: cache.get("user", lambda: 1), cache)
    cache.get("user", lambda: 1)
    assert seen == expected
    assert "loading without caching" in caplog.text


@pytest.mark.anyio
async def test_warning_follows_an_async_load(cache, log_filter, server_url, namespace):
    async def load():
        warn_after_load("advice")
        return 1

    seen = log_filter(lambda: cache.peek("user"))
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        await client.cache("users", ttl=3600).get("user", load)
    assert [entry.value for entry in seen] == [1]


def test_neither_a_failed_load_nor_its_copied_context_loses_a_warning(cache, caplog):
    contexts = []

    def load():
        warn_after_load("during")
        contexts.append(contextvars.copy_context())
        raise KeyError

    with pytest.raises(KeyError):
        cache.get("user", load)
    contexts[0].run(warn_after_load, "after")
    assert caplog.messages[-2:] == ["during", "after"]
