"""Committed likes beside the request's own transactions."""

import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction

from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import get_likes
from fencepost.integrations.django.likes.store import ModelStore
from integrations.django_project.forum.models import Member, Post
from integrations.django_project.like_site import members, on_every_database, on_servers, on_sqlite
from support.servers.valkey import ServerProcess


@pytest.fixture
def likes(database, configure):
    with ServerProcess(exempt=False, port=0) as server:
        configure(FENCEPOST=settings.FENCEPOST | {"LOCATION": server.url})
        yield get_likes("posts")


@pytest.mark.rotate("database_url")
@on_every_database
@pytest.mark.parametrize("rolls_back", [False, True])
def test_like_is_saved_when_a_writing_request_ends(likes, rolls_back):
    post, (first, second) = Post.objects.create(), members(2)
    likes.like(post, first)
    assert post.fans.count() == 1
    likes.preload([post.pk])
    with transaction.atomic():
        post.save()
        assert likes.like(post, second).count == 2
        transaction.set_rollback(rolls_back)
    assert post.fans.count() == 2


@on_servers
def test_like_does_not_wait_for_the_lock_on_its_user(likes):
    post, (first, second) = Post.objects.create(), members(2)
    with transaction.atomic():
        likes.like(post, first)
        assert post.fans.count() == 1
        Member.objects.select_for_update().get(pk=second.pk)
        likes.like(post, second)
    assert post.fans.count() == 2


@pytest.fixture
def audited(database, configure, tmp_path):
    """A like cache whose hook adds a member to the database "audit"."""

    def hook(*_):
        Member.objects.using("audit").create()

    audit = {**connections.settings["default"], "NAME": tmp_path / "audit"}
    connections.settings["audit"] = audit
    call_command("migrate", run_syncdb=True, verbosity=0, database="audit")
    entry = settings.FENCEPOST["LIKES"]["posts"] | {"ON_FLUSH": hook}
    configure(FENCEPOST=settings.FENCEPOST | {"LIKES": {"posts": entry}})
    yield get_likes("posts")
    get_engine("audit").dispose()
    connections["audit"].close()
    del connections["audit"], connections.settings["audit"]


@on_sqlite
@pytest.mark.parametrize("control", [False, True])
@pytest.mark.parametrize("has_written", [False, True])
def test_hooks_write_survives_a_rollback_in_its_database(
    audited, monkeypatch, has_written, control
):
    if control:
        monkeypatch.setattr(ModelStore, "other_transactions", lambda _: [])
    post, (member,) = Post.objects.create(), members(1)
    with transaction.atomic("audit"):
        if has_written:
            Post.objects.using("audit").create()
        audited.like(post, member, durability="committed")
        assert has_written or post.fans.count() == 1
        transaction.set_rollback(True, "audit")
    assert post.fans.count() == 1
    assert Member.objects.using("audit").count() == (0 if control else 1)
