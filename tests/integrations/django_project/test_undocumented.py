"""A version of Django without one of the private attributes that fencepost uses."""

import contextlib
import gc
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.db import NotSupportedError, connections, transaction
from django.db.models import QuerySet

from fencepost._core.django.connections import close_broken
from fencepost.integrations.django import undocumented
from fencepost.integrations.django.db import transactions
from fencepost.integrations.django.likes import get_likes
from integrations.django_project.forum.models import Member
from integrations.django_project.like_site import counts, liked_post, members, on_sqlite


class PublicConnection:
    """A connection in a transaction, with only Django's documented methods."""

    connection = object()

    def __init__(self):
        self.wrappers = []

    def get_autocommit(self):
        return False

    def commit(self):
        pass

    rollback = set_autocommit = commit

    @contextlib.contextmanager
    def execute_wrapper(self, wrapper):
        self.wrappers.append(wrapper)
        try:
            yield
        finally:
            self.wrappers.pop()


def test_writes_are_tracked_with_only_the_documented_methods():
    connection = PublicConnection()
    transactions._on_connect(connection)
    transactions._on_connect(connection)
    gc.collect()
    [wrapper] = connection.wrappers
    assert wrapper(lambda *_: 1, "DELETE FROM t", (), False, {"connection": connection}) == 1
    assert transactions.open_transaction(connection).written
    assert undocumented.in_atomic_block(connection)
    assert undocumented.commit_callbacks(connection) == []


def test_flush_does_not_imitate_a_block_whose_callbacks_it_would_lose():
    with pytest.raises(NotSupportedError, match="run_on_commit"):
        undocumented.imitate_atomic_block(SimpleNamespace(in_atomic_block=0, needs_rollback=0))


@on_sqlite
def test_counts_stay_right_without_the_objects_of_a_deletion(database, monkeypatch):
    collected = undocumented.collected_objects
    monkeypatch.setattr(undocumented, "collected_objects", lambda _: collected(object()))
    ann, bob, eve = members(3)
    post = liked_post([ann, bob, eve])
    Member.objects.exclude(pk=eve.pk).delete()
    assert counts(post) == (1, 1, 1)


@on_sqlite
def test_change_that_has_no_fallback_names_the_cause_and_changes_nothing(database, monkeypatch):
    [ann] = members(1)
    post = liked_post([ann])
    with monkeypatch.context() as patch:
        patch.delattr(QuerySet, "_raw_delete")
        with pytest.raises(NotSupportedError, match="update fencepost"), transaction.atomic():
            get_likes("posts").forget_user(ann.pk)
    assert counts(post) == (1, 1, 1)


def test_native_client_writes_with_the_connection_handler_of_django_4_0(client, monkeypatch):
    saved = []
    with monkeypatch.context() as patch:
        patch.setattr(connections, "all", lambda: [connections["default"]])
        patch.setattr(connections, "close_all", lambda: None)
        patch.setattr("fencepost.cache.views.view._providers", [])  # The integration adds one.
        assert client.cache("prices").write_through(1, 59, saved.append).published
        writer = client.cache("drafts", shards=1).behind(saved.append, gate=None)
        writer.set(1, "draft")
        writer.drain()
    assert len(saved) == 2


@pytest.mark.parametrize("is_usable", [False, True])
def test_broken_connection_is_closed_with_the_handler_of_django_4_0(monkeypatch, is_usable):
    connection = Mock(autocommit=True, errors_occurred=True, is_usable=lambda: is_usable)
    with monkeypatch.context() as patch:
        patch.setattr(connections, "all", lambda: [connection])
        close_broken()
    assert connection.close.called != is_usable
