"""A site whose router sends each tenant to its own database."""

from contextvars import ContextVar

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.management import call_command
from django.db import connections

from fencepost import Refused
from fencepost.integrations.django.checks import check_settings
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import get_async_likes, get_likes
from integrations.django_project.forum.models import Member, Post
from integrations.django_project.like_site import on_sqlite

pytestmark = on_sqlite
ALIASES = ("default", "acme")
POSTS = {"MODEL": "forum.Post_fans", "ITEM": "post", "USER": "member"}
REFUSAL = "belongs to database 'default', but the likes of this call belong in 'acme'"
tenant = ContextVar("tenant", default="default")


class Router:
    def db_for_write(self, model, **hints):
        if tenant.get() is None:
            raise LookupError("no tenant")
        return tenant.get()

    db_for_read = db_for_write


@pytest.fixture
def set_up(database, configure, tmp_path):
    """A function that configures ``LIKES``, and gives both databases a post and two members."""

    def set_up(likes):
        configure(FENCEPOST={**settings.FENCEPOST, "LIKES": likes}, DATABASE_ROUTERS=[Router()])
        for alias in ALIASES:
            call_command("migrate", run_syncdb=True, verbosity=0, database=alias)
            Post.objects.using(alias).create(pk=1)
            Member.objects.using(alias).bulk_create([Member(pk=1), Member(pk=2)])

    connections.settings["acme"] = {**connections.settings["default"], "NAME": tmp_path / "acme"}
    yield set_up
    tenant.set("default")
    get_engine("acme").dispose()
    connections["acme"].close()
    del connections.settings["acme"]


def saved():
    rows = Post.fans.through.objects.order_by("member").values_list("member", flat=True)
    return [list(rows.using(alias)) for alias in ALIASES]


@pytest.mark.parametrize("is_async", [False, True])
def test_calls_of_another_tenant_are_refused(set_up, is_async):
    set_up({"posts": POSTS})
    tenant.set("acme")  # Even the first request does not choose the entry's database.
    likes = (get_async_likes if is_async else get_likes)("posts")

    def call(name, *args, **kwargs):
        method = getattr(likes, name)
        return (async_to_sync(method) if is_async else method)(*args, **kwargs)

    post = Post.objects.get()
    for arguments in [
        ("like", 1, 1),
        ("status", post),
        ("likers", 1),
        ("liked_by", 1),
        ("attach", [post], None),
        ("forget_user", 1),
        ("delete_item", 1),
    ]:
        with pytest.raises(Refused, match=REFUSAL):
            call(*arguments)
    for current, member in ("default", 1), (None, 2):
        tenant.set(current)
        call("like", 1, member, durability="committed")
    assert saved() == [[1, 2], []]


def test_named_database_takes_ids_in_any_request_but_only_its_own_items(set_up):
    set_up({alias: {**POSTS, "DATABASE": alias} for alias in ALIASES})
    own, other = (Post.objects.using(alias).get() for alias in ALIASES)
    for current, item, member in ("acme", 1, 1), ("acme", own, 2), ("default", own, 2):
        tenant.set(current)
        get_likes("default").like(item, member, durability="committed")
        with pytest.raises(Refused, match=REFUSAL):
            get_likes("default").like(other, 1)
    assert saved() == [[1, 2], []]


def test_entry_per_database_keeps_tenants_apart(set_up):
    set_up({alias: {**POSTS, "DATABASE": alias} for alias in ALIASES})
    for member, alias in enumerate(ALIASES, 1):
        get_likes(alias).like(1, member, durability="committed")
        get_likes(alias).preload([1])
    assert saved() == [[1], [2]]

    def counts():
        return [get_likes(alias).status(1).count for alias in ALIASES]

    tenant.set("acme")
    Post.objects.get().fans.add(1)
    assert counts() == [1, 2]
    Member.objects.all().delete()
    assert counts() == [1, 0]
    tenant.set("default")
    Post.objects.get().fans.add(2)
    assert counts() == [2, 0]
    assert saved() == [[1, 2], []]


def test_unknown_database_fails_the_system_check(database, configure):
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"posts": {**POSTS, "DATABASE": "typo"}}})
    [error] = check_settings()
    assert error.msg == "DATABASE must be an alias in DATABASES, got 'typo'"


@pytest.mark.parametrize("answer", ["", "default"])
@pytest.mark.parametrize("named", [None, "default"])
def test_item_from_a_replica_is_accepted(set_up, answer, named):
    set_up({"posts": {**POSTS, "DATABASE": named}})
    tenant.set(answer)
    get_likes("posts").like(Post.objects.using("acme").get(), 1, durability="committed")
    assert saved() == [[1], []]


def test_pages_do_not_make_a_router_pin_their_reads(set_up, configure):
    pins = []

    class Pinning:
        def db_for_read(self, model, **hints):
            return "acme"

        def db_for_write(self, model, **hints):
            pins.append(model)
            return "default"

    set_up({"posts": POSTS})
    configure(DATABASE_ROUTERS=[Pinning()])
    likes = get_likes("posts")
    likes.preload([1])
    pins.clear()
    [post] = likes.attach(Post.objects.all(), 1)
    assert (post.like_status.count, pins) == (0, [])
