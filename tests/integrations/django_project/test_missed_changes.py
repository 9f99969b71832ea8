"""Cache changes that fail unnoticed, on a server that returns with its data."""

import pytest
from asgiref.sync import async_to_sync
from django.contrib.sessions.backends.cache import SessionStore
from django.db import transaction

from fencepost import Unavailable
from fencepost.integrations.django import get_client
from fencepost.integrations.django.cache import missed
from fencepost.integrations.django.clients import get_guard
from integrations.django_project.like_site import on_sqlite
from support.servers.valkey import ServerProcess
from support.until import until_sync

CHANGES = {
    "delete": ("k",),
    "delete_many": (["k"],),
    "delete_pattern": ("k*",),
    "clear": (),
    "set": ("k", "new"),
    "set_many": ({"k": "new"},),
    "touch": ("k", 0),
}


@pytest.fixture(autouse=True)
def own_server(configure):
    with ServerProcess("valkey", aof="always") as own_server:
        configure(FENCEPOST={"LOCATION": own_server.unix_url})
        yield own_server


@pytest.fixture
def lenient(own_server, make_cache):
    return make_cache(OPTIONS={"IGNORE_EXCEPTIONS": True})


def recover(own_server):
    own_server.restart()
    until_sync(lambda: get_guard().rejection("") is None)


@pytest.mark.parametrize("method", CHANGES)
@pytest.mark.parametrize("is_async", [False, True])
def test_old_value_is_gone_before_calls_resume(own_server, lenient, method, is_async):
    lenient.set_many({"k": "old", "other": "kept"})
    own_server.kill()
    call = async_to_sync(getattr(lenient, f"a{method}")) if is_async else getattr(lenient, method)
    call(*CHANGES[method])
    recover(own_server)
    assert lenient.get_many(["k", "other"]) == ({} if method == "clear" else {"other": "kept"})


def test_old_value_returns_without_the_record(own_server, lenient, monkeypatch):
    monkeypatch.setattr(missed, "record", lambda *_: None)
    lenient.set("k", "old")
    own_server.kill()
    lenient.delete("k")
    recover(own_server)
    assert lenient.get("k") == "old"


def test_change_that_raised_is_not_repeated(own_server, cache):
    cache.set("k", "old")
    own_server.kill()
    with pytest.raises(Unavailable):
        cache.delete("k")
    recover(own_server)
    assert cache.get("k") == "old"


def test_set_on_a_full_server_removes_the_old_value(lenient):
    lenient.set("k", "old")
    get_client().command("CONFIG", "SET", "maxmemory", "1")
    assert not lenient.set("k", "new")
    until_sync(lambda: lenient.get("k") is None)


def test_session_survives_a_failed_save_but_not_a_failed_logout(own_server, lenient):
    staying, leaving = SessionStore(), SessionStore()
    for session in (staying, leaving):
        session["user"] = "ann"
        session.save()
    keys = [staying.cache_key, leaving.cache_key]
    own_server.kill()
    staying.save()
    leaving.flush()
    recover(own_server)
    assert lenient.get_many(keys) == {keys[0]: {"user": "ann"}}


def test_failed_sets_leave_room_for_deletions(own_server, lenient, monkeypatch, caplog):
    monkeypatch.setattr(missed, "MAX_KEYS", 4)
    lenient.set("k", "old")
    own_server.kill()
    lenient.set_many(dict.fromkeys("abcdef", 1))
    lenient.delete("k")
    recover(own_server)
    assert lenient.get("k") is None
    assert "some keys may keep an old value" in caplog.text


@on_sqlite
def test_deletion_after_a_commit_is_repeated(own_server, database, cache):
    with transaction.atomic():
        cache.delete("k")
        assert cache.get_or_set("k", lambda: "old") == cache.get("k") == "old"
        own_server.kill()
    recover(own_server)
    assert cache.get("k") is None
