"""Imports, backfills and deletions through Django's ORM, and random sequences of ordinary steps."""

import random

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import DatabaseError, connection, models, transaction
from django.db.models.signals import post_init
from django.test.utils import CaptureQueriesContext

from fencepost.integrations.django.likes import cache_of, get_likes
from integrations.django_project.forum.models import Post
from integrations.django_project.like_site import (
    counts,
    members,
    on_every_database,
    on_sqlite,
    unseen,
)
from integrations.django_project.likes.test_reactions import model, site
from integrations.django_project.receivers.test_surplus import receiving

__all__ = ["site"]
Fan = Post.fans.through


def post_with_unseen_rows():
    post = Post.objects.create()
    unseen(Fan).bulk_create(Fan(post=post, member=each) for each in members(3))
    return post


@pytest.mark.rotate("database_url")
@on_every_database
@pytest.mark.parametrize(("imported", "expected"), [(3, 3), (500, 503), (0, 3)])
def test_rows_of_one_call_are_added_unless_the_count_has_them(database, imported, expected):
    first, second = (Post.objects.create(like_count=imported) for _ in range(2))
    first.fans.add(*members(3))
    Fan.objects.bulk_create(Fan(post=second, member=each) for each in members(3))
    assert counts(first) == counts(second) == (expected, expected, 3)


@on_every_database
@pytest.mark.parametrize("rows", [Post.objects.all, lambda: Post.objects.only("like_count")])
def test_save_that_names_the_count_raises_it_to_its_rows(database, rows, caplog):
    post = rows().get(pk=post_with_unseen_rows().pk)
    post.save()
    post.save()
    assert counts(post)[1] == 0
    post.like_count = 3
    post.save(update_fields=["like_count"])
    assert counts(post) == (3, 3, 3)
    assert "QuerySet.update()" not in caplog.text
    post.like_count = 500
    post.save(update_fields=["like_count"])
    assert "is 3 and not 500" in caplog.text
    Post.objects.update(like_count=500)
    post.save(update_fields=["like_count"])
    assert counts(post) == (500, 500, 3)


@on_every_database
@pytest.mark.parametrize("rows", [Post.objects.all, lambda: Post.objects.only("like_count")])
def test_named_count_is_raised_without_an_assignment(database, rows, caplog):
    post = rows().get(pk=post_with_unseen_rows().pk)
    post.save(update_fields=iter(["like_count"]))
    assert counts(post) == (3, 3, 3)
    assert "is 3 and not 0" in caplog.text


@on_every_database
def test_update_or_create_names_the_count_only_in_its_defaults(database, caplog):
    post = post_with_unseen_rows()
    with CaptureQueriesContext(connection) as queries:
        Post.objects.update_or_create(pk=post.pk, defaults={"title": "edited"})
    assert not any(Fan._meta.db_table in each["sql"] for each in queries)
    assert counts(post)[1] == 0
    Post.objects.update_or_create(pk=post.pk, defaults={"like_count": 3})
    assert counts(post) == (3, 3, 3)
    assert "QuerySet.update()" not in caplog.text


@on_every_database
@pytest.mark.parametrize("name", ["delete", "hard_delete"])
def test_own_method_sees_the_count_after_its_deletion(site, monkeypatch, name):
    def method(like):
        with transaction.atomic(durable=True):
            super(model("Thumb"), like).delete()
            return model("Answer").objects.get().total

    monkeypatch.setattr(model("Thumb"), name, method, raising=False)
    reactions, answer, readers = site.start("thumbs")
    first, *_ = [site.create(reader, True) for reader in readers]
    assert reactions.status(answer).total == 3
    assert getattr(first, name)() == 2
    assert reactions.status(answer).total == 2


@on_every_database
@pytest.mark.parametrize("shape", ["Vote", "Thumb"])
def test_custom_cascade_from_a_user_lowers_the_count(site, monkeypatch, shape):
    key = model(shape)._meta.get_field("user").remote_field
    monkeypatch.setattr(key, "on_delete", lambda *args: models.CASCADE(*args))
    reactions, answer, readers = site.start(f"{shape.lower()}s")
    for reader in readers:
        site.create(reader, site.up)
    assert reactions.status(answer).total == 3
    readers[0].delete()
    assert model("Answer").objects.get().total == reactions.status(answer).total == 2


@on_sqlite
def test_unfilled_counts_do_not_stop_the_creation_of_a_test_database(database, monkeypatch):
    post_with_unseen_rows()
    config = connection.settings_dict
    monkeypatch.setitem(config["TEST"], "NAME", config["NAME"])
    call_command("migrate", verbosity=0)


@on_every_database
def test_migrate_fails_until_the_counts_are_filled(database):
    post = post_with_unseen_rows()
    with pytest.raises(CommandError, match=r"`manage\.py fencepost_likes repair posts`"):
        call_command("migrate", verbosity=0)
    call_command("migrate", plan=True, verbosity=0)
    call_command("fencepost_likes", "repair", "posts")
    call_command("migrate", verbosity=0)
    get_likes("posts").like(post, members(1)[0], durability="committed")
    Post.objects.update(like_count=0)
    call_command("migrate", verbosity=0)


@on_sqlite
@pytest.mark.parametrize("changes", [{"COUNT": ...}, {"COUNT": ..., "COUNTS": ...}])
def test_rows_without_a_count_field_do_not_fail_migrate(site, changes):
    _, answer, readers = site.start("votes", **{"COUNTS": {1: "ups"}} | changes)
    unseen(model("Vote")).bulk_create([model("Vote")(answer=answer, user=readers[0], value=-1)])
    call_command("migrate", verbosity=0)


@on_every_database
def test_likes_of_a_plain_model_are_deleted_in_one_statement(site):
    _, answer, readers = site.start("thumbs", ON_FLUSH=...)
    for reader in readers:
        site.create(reader, True)
    built = []
    with (
        receiving(post_init, model("Thumb"), lambda **_: built.append(1)),
        CaptureQueriesContext(connection) as queries,
    ):
        answer.delete()
    assert not built
    assert sum("qa_thumb" in each["sql"] for each in queries) == 1


@on_sqlite
@pytest.mark.parametrize("shape", ["votes", "thumbs", "stars"])
def test_partly_loaded_like_is_deleted_without_a_fetch(site, shape):
    reactions, answer, readers = site.start(shape)
    site.create(readers[0], site.up)
    rows = site.rows.only("pk")
    if hasattr(models, "FETCH_RAISE"):
        rows = rows.fetch_mode(models.FETCH_RAISE)
    rows.get().delete()
    assert model("Answer").objects.get().total == 0
    assert not any(reactions.status(answer).counts.values())


def random_step(rows, field, kinds, choose):
    Answer, Reader = model("Answer"), model("Reader")
    readers = [f"{n:032}" for n in (1, 2, 3, 4)]
    answer, other, user = choose([1, 2]), choose([1, 2]), choose(readers)
    kind = {field: choose(kinds)}
    pair = {"answer_id": answer, "user_id": user}
    batch = [{"answer_id": choose([1, 2]), "user_id": choose(readers), **kind} for _ in range(2)]
    manager = "voters" if field == "value" else "raters"

    def move():
        for like in rows.filter(**pair):
            like.answer_id = other
            like.save()

    def replace(of_model, key):
        of_model.objects.get(pk=key).delete()
        of_model.objects.create(pk=key)

    def undo():
        with transaction.atomic():
            rows.get_or_create(**pair, defaults=kind)
            transaction.set_rollback(True)

    def related():
        return getattr(Answer.objects.get(pk=answer), manager)

    return choose(
        [
            lambda: rows.create(**pair, **kind),
            lambda: rows.update_or_create(**pair, defaults=kind),
            lambda: rows.bulk_create([rows.model(**each) for each in batch]),
            lambda: rows.bulk_create([rows.model(**each) for each in batch], ignore_conflicts=True),
            lambda: [like.delete() for like in rows.filter(**pair).only("pk")],
            lambda: rows.filter(user_id=user).delete(),
            lambda: rows.filter(answer_id=answer).update(**kind),
            lambda: rows.filter(**pair).update(answer_id=other),
            move,
            lambda: related().add(user, through_defaults=kind),
            lambda: related().set(readers[:2], through_defaults=kind),
            lambda: related().remove(user),
            lambda: Answer.objects.get(pk=answer).save(),
            lambda: replace(Answer, answer),
            lambda: replace(Reader, user),
            undo,
        ]
    )


def play(site, seed, *, has_cache):
    """Return the errors and the like rows of each transaction."""
    Answer, Reader = model("Answer"), model("Reader")
    for each in Answer, Reader:
        each.objects.all().delete()
    Answer.objects.bulk_create(Answer(pk=n) for n in (1, 2))
    Reader.objects.bulk_create(Reader(pk=f"{n:032}") for n in (1, 2, 3, 4))
    choose, field = random.Random(seed).choice, site.config["KIND"]
    history = []
    for _ in range(30):
        kinds = site.up, site.down
        steps = [random_step(site.rows, field, kinds, choose) for _ in range(choose([1, 1, 3]))]
        try:
            if steps[1:]:
                with transaction.atomic():
                    for step in steps:
                        step()
            else:
                steps[0]()
        except DatabaseError as error:
            history.append(type(error))
        history.append(rows := set(site.rows.values_list("answer", "user", field)))
        for answer in Answer.objects.all() if has_cache else ():
            own = [kind for item, _, kind in rows if item == answer.pk]
            totals = own.count(site.up), own.count(site.down), len(own), sum(own)
            assert (answer.ups, answer.downs, answer.total, answer.score) == totals
            assert sum(cache_of("qa").status(answer).counts.values()) == len(own)
    return history


@on_every_database
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("shape", ["votes", "thumbs"])
def test_random_steps_end_alike_with_a_like_cache(site, configure, shape, seed):
    site.start(shape)
    found = play(site, seed, has_cache=True)
    configure(FENCEPOST=settings.FENCEPOST | {"LIKES": {}})
    assert play(site, seed, has_cache=False) == found
