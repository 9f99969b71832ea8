"""The ``on_commit`` callbacks of ``ON_FLUSH``, when a request's like has caused the flush."""

import contextlib
import threading

import pytest
from django.db import Error, connection, transaction
from django.utils import translation

from fencepost._transactions import django as atomic
from fencepost.integrations.django.likes import get_likes
from integrations.django_project.forum.models import Heart, Photo
from integrations.django_project.like_site import on_servers
from integrations.django_project.transaction_site import (
    as_a_test_case,
    elsewhere,
    failing_request,
    on_postgres,
    second_database,
    set_hooks,
    titles,
    write,
)


@pytest.fixture
def like(database, configure):
    """A function that likes a photo, and whose flush passes the user to ``notify``."""
    photo, notifiers = Photo.objects.create(), {}

    def on_flush(connection, added, removed):
        for _, user in sorted(added):
            transaction.on_commit(lambda user=user: notifiers[user](user))

    def like(user, notify=write, durability="committed"):
        notifiers[user] = notify
        get_likes("photos").like(photo.pk, user, durability=durability)

    set_hooks(configure, ON_FLUSH=on_flush)
    return like


def flush_other_likes_and_fail(like):
    like("ann", durability="behind")
    like("bob", durability="behind")
    with failing_request():
        write("half-done")
        like("eve")
    assert Heart.objects.count() == 3


@on_servers
@pytest.mark.essential
def test_callbacks_survive_the_rollback_of_the_request(like):
    flush_other_likes_and_fail(like)
    assert titles() == ["ann", "bob", "eve"]


@on_postgres
def test_control_callbacks_that_run_at_once(like, monkeypatch):
    monkeypatch.setattr(atomic, "outside_transactions", lambda work: work())
    flush_other_likes_and_fail(like)
    assert titles() == []


@on_postgres
def test_callback_runs_before_a_like_outside_a_transaction_returns(like):
    like("ann")
    assert titles() == ["ann"]


@on_postgres
def test_callbacks_keep_their_order_thread_and_context_variables(like):
    seen = []

    def notify(user):
        assert threading.current_thread() is caller
        seen.append((user, translation.get_language(), connection.in_atomic_block))

    caller = threading.current_thread()
    with transaction.atomic():
        transaction.on_commit(lambda: seen.append("the request's own"))
        with failing_request(), translation.override("de"):
            like("ann", notify)
        with translation.override("fr"):
            like("bob", notify)
        assert seen == []
    assert seen == [("ann", "de", False), ("bob", "fr", False), "the request's own"]


@on_postgres
def test_failing_callback_affects_neither_the_request_nor_other_callbacks(like, caplog):
    with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
        transaction.on_commit(lambda: 1 / 0)
        write("order")
        like("ann", lambda _: write(None))
        like("bob")
    assert titles() == ["order", "bob"]
    assert "an on_commit callback of a flush failed" in caplog.text


@on_postgres
def test_callbacks_survive_the_loss_of_the_connection(like):
    with pytest.raises(Error), transaction.atomic():  # noqa: PT012
        like("ann")
        connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")
    assert elsewhere(titles) == ["ann"]


@on_postgres
def test_callbacks_wait_for_the_next_connection_if_the_request_closes_its_own(like):
    with transaction.atomic():
        like("ann")
        connection.close()
    assert titles() == ["ann"]


@on_postgres
@pytest.mark.parametrize("aliases", [("default", "other"), ("other", "default"), ("other",)])
def test_callbacks_wait_for_the_transactions_of_all_databases(like, tmp_path, aliases):
    with second_database(tmp_path) as other:

        def notify(user):
            write(user)
            other("INSERT INTO notes VALUES ('sent')")

        with contextlib.ExitStack() as request:
            for alias in aliases:
                request.enter_context(failing_request(alias))
            like("ann", notify)
        assert (titles(), other("SELECT * FROM notes")) == (["ann"], ["sent"])


@on_postgres
def test_callbacks_do_not_wait_for_a_test_case(like):
    with as_a_test_case(), transaction.atomic():
        like("ann")
        assert titles() == ["ann"]
