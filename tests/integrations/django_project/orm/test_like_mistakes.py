"""An entry that would give wrong counts fails the system check, until it has the line that the error names."""

import pytest
from django.conf import settings
from django.db import models
from django.db.models import signals
from django.test.utils import isolate_apps

from fencepost.integrations.django import checks
from fencepost.integrations.django.fields import LikeCountField
from fencepost.integrations.django.orm import like_settings
from integrations.django_project.receivers.test_surplus import receiving

APP = "integrations.django_project.forum"
LIKES = {"MODEL": "forum.Like", "ITEM": "post", "COUNT": None}


@pytest.fixture
def define(monkeypatch):
    """A function that defines a model, in a registry of this test."""

    def define(name, base=models.Model, **fields):
        return type(name, (base,), {"__module__": f"{APP}.models", **fields})

    with isolate_apps(APP) as registry:
        for module in like_settings, checks:
            monkeypatch.setattr(module, "apps", registry)
        yield define


@pytest.fixture
def errors(monkeypatch):
    """A function that checks entries of ``LIKES``, and returns the texts of the errors by id."""

    def errors(**entries):
        monkeypatch.setitem(settings.FENCEPOST, "LIKES", entries)  # This connects no receivers.
        found = [
            error
            for name in entries
            for error in checks.mistakes_in(like_settings.LikeSettings(name))
        ]
        assert all(error.is_serious() for error in found)
        assert len({error.id for error in found}) == len(found)
        return {error.id.removeprefix("fencepost."): str(error) for error in found}

    return errors


def like_model(define, post, name="Like", **fields):
    key = models.ForeignKey(post, models.CASCADE)
    return define(name, post=key, user=models.IntegerField(), **fields)


def test_ordinary_count_field(define, errors):
    like_model(define, define("Post", like_count=models.IntegerField(db_column="n")))
    entry = {"MODEL": "forum.Like", "ITEM": "post"}
    for changes in {}, {"RECOUNT": False}:
        assert "like_count = LikeCountField(db_column='n')" in errors(a=entry | changes)["E004"]
    assert errors(a=entry | {"COUNT": None}) == errors(a=entry | {"KEEP_TOTALS": True}) == {}


def test_entries_that_share_a_count(define, errors):
    post = define("Post", like_count=LikeCountField())
    like_model(define, post)
    like_model(define, post, "Bookmark")
    likes, bookmarks = ({"MODEL": f"forum.{name}", "ITEM": "post"} for name in ("Like", "Bookmark"))
    assert """"COUNT": None in LIKES['b']""" in errors(a=likes, b=bookmarks)["E005"]
    assert errors(a=likes, b=bookmarks | {"COUNT": None}) == {}


def test_children_of_one_model_share_its_field_only_with_their_parent(define, errors):
    content = define("Content", like_count=LikeCountField())
    for item in content, define("Article", content), define("Video", content):
        like_model(define, item, f"{item.__name__}Like")
    for names, found in (("Article", "Video"), []), (("Article", "Content"), ["E005"]):
        entries = {name: {"MODEL": f"forum.{name}Like", "ITEM": "post"} for name in names}
        assert [*errors(**entries)] == found


@pytest.mark.parametrize("narrow", [lambda rows: rows.filter(user__gt=0), lambda _: {}["tenant"]])
def test_default_manager_that_hides_rows(define, errors, narrow):
    class Visible(models.Manager):
        def get_queryset(self):
            return narrow(super().get_queryset())

    post = define("Post")
    like_model(define, post, objects=Visible())
    like_model(define, post, "Star", objects=models.Manager(), visible=Visible())
    assert '"WHERE": {}' in errors(a=LIKES)["E006"]
    assert errors(a=LIKES | {"WHERE": {}}) == errors(a=LIKES | {"MODEL": "forum.Star"}) == {}


@pytest.mark.parametrize("signal", ["pre_save", "post_save", "pre_delete", "post_delete"])
def test_receiver_of_the_like_model(define, errors, signal):
    def notify(**_): ...

    post = define("Post")
    like = like_model(define, post)
    proxy = define("Proxy", like, Meta=type("Meta", (), {"proxy": True}))
    for sender, is_skipped in (like, True), (proxy, True), (post, False), (None, False):
        with receiving(getattr(signals, signal), sender, notify):
            assert (f"notify ({signal})" in errors(a=LIKES).get("E007", "")) == is_skipped
            assert errors(a=LIKES | {"ON_FLUSH": None}) == {}


@pytest.mark.parametrize("name", ["save", "delete"])
def test_own_method_of_the_like_model(define, errors, name):
    post = define("Post")
    like_model(define, post, **{name: lambda self: None})
    like_model(define, post, "Star")
    base = define("Base", Meta=type("Meta", (), {"abstract": True}), **{name: lambda self: None})
    like_model(lambda title, **fields: define(title, base, **fields), post, "Heir")
    assert f"Like.{name}()" in errors(a=LIKES)["E007"]
    assert errors(a=LIKES | {"ON_FLUSH": None}) == {}
    assert errors(a=LIKES | {"MODEL": "forum.Star"}) == {}
    assert errors(a=LIKES | {"MODEL": "forum.Heir"}) == {}


def test_receiver_of_a_many_to_many_field(define, errors):
    async def notify(**_): ...

    post = define("Post", fans=models.ManyToManyField(define("User")))
    with receiving(signals.m2m_changed, post.fans.through, notify):
        assert "notify (m2m_changed)" in errors(a=LIKES | {"MODEL": "forum.Post_fans"})["E007"]


@pytest.mark.parametrize("symmetrical", [True, False])
def test_symmetrical_field(define, errors, symmetrical):
    define("User", fans=models.ManyToManyField("self", symmetrical=symmetrical))
    entry = {"MODEL": "forum.User_fans", "ITEM": "to_user", "USER": "from_user"}
    assert [*errors(a=entry)] == ["E008"] * symmetrical
