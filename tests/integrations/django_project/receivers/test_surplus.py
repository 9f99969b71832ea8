"""An ORM edit moves a total by its difference, and keeps the part that has no rows."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core import serializers
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.models import F, Subquery
from django.db.models.signals import post_save, pre_delete, pre_save
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from fencepost.integrations.django.likes import cache_of, get_likes, store_of
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.integrations.django.orm.like_settings import ModelKinds
from fencepost.integrations.django.receivers import surplus
from integrations.django_project.forum.models import Member, Post
from integrations.django_project.like_site import (
    counts,
    liked_post,
    members,
    on_every_database,
    on_servers,
    on_sqlite,
)
from integrations.django_project.likes.test_reactions import OPTIONS, model, site

__all__ = ["site"]
IMPORTED = 500
AS_LIKES = {"KIND": ..., "COUNTS": ..., "SCORE": ..., "ON_UNLIKE": ..., "COUNT": "ups"}
SHAPES = list(product(["votes", "thumbs"], ["likes", "reactions"]))


class Answers:
    """Two answers with imported totals. ``Vote`` is an ``AbstractLike``, and ``Thumb`` is not."""

    def __init__(self, site, shape, cache="reactions", **changes):
        self.site = site
        self.field, up = ("value", 1) if shape == "votes" else ("is_up", True)
        self.has_kinds = cache == "reactions"
        if not self.has_kinds:
            changes = AS_LIKES | {"WHERE": {self.field: up}} | changes
        site.start(shape)
        site.declare(shape, ON_FLUSH=..., **changes)
        self.rows = site.rows
        self.up, self.down = {self.field: site.up}, {self.field: site.down}
        self.first, self.second = site.answer, model("Answer").objects.create()
        self.voters = self.first.voters if shape == "votes" else self.first.raters
        model("Answer").objects.update(ups=IMPORTED, downs=30, total=IMPORTED + 30, score=-7)

    def totals(self):
        stored = model("Answer").objects.order_by("pk")
        return list(stored.values_list("ups", "downs", "total", "score"))

    def expected(self, answer):
        rows = self.rows.filter(answer=answer)
        ups, downs = rows.filter(**self.up).count(), rows.filter(**self.down).count()
        if not self.has_kinds:
            return IMPORTED + ups, 30, IMPORTED + 30, -7
        score = ups * self.site.up + downs * self.site.down - 7
        return IMPORTED + ups, 30 + downs, IMPORTED + 30 + ups + downs, score

    def are_right(self):
        return self.totals() == [self.expected(self.first), self.expected(self.second)]

    def add(self, user):
        return self.rows.create(answer=self.first, user=user, **self.up)

    def edits(self):
        """Make each kind of edit, and yield its name."""
        ann, bob, cy = self.site.readers
        rows, second = self.rows, self.second
        row = self.add(ann)
        yield "create"
        row.save()
        yield "unchanged save"
        for name, value in (self.down | {"answer": second}).items():
            before = getattr(row, name)
            for each in value, before:
                setattr(row, name, each)
                row.save()
                yield f"save of {name}"
        async_to_sync(row.adelete)()
        yield "delete"
        self.voters.add(ann, bob, through_defaults=self.up)
        yield "add"
        self.voters.remove(ann)
        yield "remove"
        self.voters.set([ann, cy], through_defaults=self.up)
        yield "set"
        rows.filter(user=cy).delete()
        yield "delete of a queryset"
        self.voters.clear()
        yield "clear"
        yield from self._bulk_edits()
        self.add(bob)
        yield "second create"

    def _bulk_edits(self):
        rows, first, second = self.rows, self.first, self.second
        rows.bulk_create(rows.model(answer=first, user=n, **self.up) for n in self.site.readers)
        yield "bulk_create"
        rows.filter(user=self.site.readers[0]).update(**self.down)
        yield "update of the kind"
        first_id = model("Answer").objects.filter(pk=first.pk).values("pk")
        for target in second, F("answer") - 1, str(second.pk), Subquery(first_id):
            rows.update(**{"answer_id" if isinstance(target, str) else "answer": target})
            yield f"update to {target}"
        row = rows.filter(**self.up).first()
        row.answer = second
        rows.bulk_update([row], ["answer"])
        yield "bulk_update"
        row.answer = first
        key = {} if connection.vendor == "mysql" else {"unique_fields": ["id"]}
        rows.bulk_create([row], update_conflicts=True, update_fields=["answer"], **key)
        yield "upsert"
        rows.all().delete()
        yield "delete of all"


@contextlib.contextmanager
def receiving(signal, sender, receiver):
    signal.connect(receiver, sender)
    try:
        yield
    finally:
        signal.disconnect(receiver, sender)


def elsewhere(work):
    """Call a function with another connection."""

    def run():
        try:
            return work()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()


@pytest.mark.rotate("shape", "cache", keep=["votes-likes-postgres"])
@on_every_database
@pytest.mark.parametrize(("shape", "cache"), SHAPES)
def test_each_edit_moves_the_totals_by_its_difference(site, shape, cache):
    answers = Answers(site, shape, cache)
    for edit in answers.edits():
        assert answers.are_right(), edit
        if cache == "likes":
            assert cache_of("qa").status(answers.first).count == answers.totals()[0][0], edit
    site.readers[1].delete()
    assert answers.are_right()


@on_sqlite
def test_control_recount_erases_the_imported_totals(site, monkeypatch):
    answers = Answers(site, "votes")
    monkeypatch.setattr(LikeModels, "surplus", lambda _, ids, *__: dict.fromkeys(ids, (0,) * 4))
    answers.add(site.readers[0])
    assert answers.totals()[0] == (1, 0, 1, 1)


@on_sqlite
@pytest.mark.parametrize(("shape", "cache"), SHAPES)
def test_no_edit_changes_a_total_without_recount(site, shape, cache):
    answers = Answers(site, shape, cache, RECOUNT=False)
    imported = answers.totals()
    for edit in answers.edits():
        assert answers.totals() == imported, edit
        status = cache_of("qa").status(answers.first, site.readers[0])
        rows = answers.rows.filter(answer=answers.first, user=site.readers[0], **answers.up)
        is_shown = site.up in status.mine if answers.has_kinds else status.liked
        assert is_shown == rows.exists(), edit
        cache_of("qa").preload([answers.first])


@on_every_database
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("recount", [True, False])
def test_many_to_many_field_with_its_own_model(configure, recount):
    entry = settings.FENCEPOST["LIKES"]["posts"] | {"RECOUNT": recount}
    configure(FENCEPOST=settings.FENCEPOST | {"LIKES": {"posts": entry}})
    post, other = (Post.objects.create(like_count=IMPORTED) for _ in range(2))
    ann, bob = members(2)
    rows = Post.fans.through.objects
    for edit, number in [
        (lambda: post.fans.add(ann, bob), 2),
        (lambda: post.fans.add(ann), 2),
        (lambda: ann.post_set.remove(post), 1),
        (lambda: post.fans.set([ann]), 1),
        (lambda: rows.update(post=other), 0),
        (lambda: rows.update(post=post), 1),
        (lambda: rows.create(post=post, member=bob), 2),
        (lambda: rows.first().delete(), 1),
        (post.fans.clear, 0),
    ]:
        edit()
        total = IMPORTED + number * recount
        assert counts(post) == (total, total, number)
    assert counts(other) == (IMPORTED, IMPORTED, 0)


@on_every_database
def test_update_of_a_generic_key_finds_only_the_items_of_its_cache(site):
    _, answer, (ann, *_) = site.start("stars")
    schema = LikeModels("qa")
    kind = schema.conditions()["content_type_id"]
    site.create(ann, 3)
    rows = site.rows.all()
    assert schema.items_after(rows, {"object_id": "7"}) == {7}
    assert schema.items_after(rows, {"content_type_id": kind + 1, "object_id": "text"}) == set()
    rows.update(content_type_id=kind + 1)
    assert schema.items_after(rows, {"content_type": kind}) == {answer.pk}


@on_sqlite
def test_count_below_its_rows_rises_to_them(site):
    answers = Answers(site, "thumbs", "likes")
    ann, bob, _ = site.readers
    answers.add(ann)
    model("Answer").objects.update(ups=0)
    answers.add(bob)
    assert answers.totals()[0][0] == 2


@on_every_database
@pytest.mark.parametrize("own", [0, -7])
@pytest.mark.parametrize(
    ("weights", "up", "down"), [(..., 1, -1), ({1: 10, -1: -2}, 10, -2)], ids=["kinds", "weights"]
)
def test_score_follows_counts_that_rise_to_their_rows(site, own, weights, up, down):
    _, _, readers = site.start("votes", WEIGHTS=weights)
    first, *_ = map(site.create, readers, (1, 1, -1))
    reset = partial(model("Answer").objects.update, ups=0, downs=0, total=0, score=own)
    reset()
    first.delete()
    assert site.columns() == (1, 1, 2, own + up + down)
    site.create(readers[0], 1)
    reset()
    site.rows.all().delete()
    assert site.columns() == (0, 0, 0, own)


@on_sqlite
def test_control_score_departs_from_counts_that_have_no_weight(site, monkeypatch):
    _, _, (ann, *_) = site.start("votes")
    monkeypatch.setattr(ModelKinds, "weight_of", lambda *_: 0)
    row = site.create(ann, 1)
    model("Answer").objects.update(ups=0, total=0, score=0)
    row.delete()
    assert site.columns() == (0, 0, 0, -1)


@on_sqlite
def test_score_that_equals_its_rows_is_not_doubled_when_new_counts_are_filled(site):
    _, _, (ann, bob, _) = site.start("votes")
    site.create(ann, 1)
    model("Answer").objects.update(ups=0, total=0)
    site.create(bob, 1)
    assert site.columns() == (2, 0, 2, 2)


@on_sqlite
@pytest.mark.parametrize("shape", ["votes", "thumbs"])
def test_receiver_may_turn_a_row_into_a_like(site, shape):
    answers = Answers(site, shape, "likes")

    def approve(instance, **_):
        vars(instance).update(answers.up)

    with receiving(pre_save, answers.rows.model, approve):
        answers.rows.create(answer=answers.first, user=site.readers[0], **answers.down)
    assert answers.totals()[0][0] == IMPORTED + 1


@on_sqlite
@pytest.mark.parametrize(
    ("shape", "write"), [("votes", "save"), ("thumbs", "save"), ("votes", "bulk_create")]
)
def test_item_may_get_its_id_after_the_like_was_built(site, shape, write):
    answers = Answers(site, shape)
    answer = model("Answer")(ups=IMPORTED, downs=30, total=IMPORTED + 30, score=-7)
    row = answers.rows.model(answer=answer, user=site.readers[0], **answers.up)
    answer.save()
    row.save() if write == "save" else answers.rows.bulk_create([row])
    assert answers.totals()[-1] == (IMPORTED + 1, 30, IMPORTED + 31, -6)


@on_sqlite
@pytest.mark.parametrize(("shape", "cache"), SHAPES)
def test_receiver_may_set_or_change_the_item(site, shape, cache):
    answers = Answers(site, shape, cache)
    moved = answers.add(site.readers[0])
    new = answers.rows.model(user=site.readers[1], **answers.up)

    def redirect(instance, **_):
        instance.answer = answers.second

    with receiving(pre_save, answers.rows.model, redirect):
        for number, row in enumerate([moved, new], 1):
            cache_of("qa").preload([answers.second])
            row.save()
            assert answers.totals()[1][0] == IMPORTED + number
            assert answers.are_right()
            status = cache_of("qa").status(answers.second, row.user)
            assert status.mine if answers.has_kinds else status.liked


@on_sqlite
def test_control_item_that_a_receiver_sets_is_not_noted_by_save(site, monkeypatch):
    answers = Answers(site, "votes")
    monkeypatch.setattr(surplus, "is_noted", lambda schema, items: True)

    def redirect(instance, **_):
        instance.answer = answers.second

    with receiving(pre_save, answers.rows.model, redirect):
        answers.add(site.readers[0])
    assert not answers.are_right()


@on_sqlite
@pytest.mark.parametrize("shape", ["votes", "thumbs"])
def test_like_that_a_receiver_saves_again_counts_once(site, shape):
    def save_again(instance, created, **_):
        if created:
            instance.save()

    answers = Answers(site, shape)
    with receiving(post_save, answers.rows.model, save_again):
        answers.add(site.readers[0])
    assert answers.are_right()


@on_sqlite
@pytest.mark.parametrize(
    ("shape", "excludes"), [("votes", True), ("thumbs", True), ("votes", False)], ids=str
)
def test_like_that_a_receiver_deletes_with_its_user_is_subtracted_once(
    site, monkeypatch, shape, excludes
):
    answers = Answers(site, shape)
    for reader in site.readers:
        answers.add(reader)
    if not excludes:  # The control.
        monkeypatch.setattr(surplus, "leaving_users", lambda schema: set())

    def clean_up(instance, **_):
        answers.rows.filter(user=instance).delete()

    with receiving(pre_delete, model("Reader"), clean_up):
        site.readers[0].delete()
    assert answers.are_right() == excludes


def after_deletion_of_like(answers, action):
    """Create a trigger that runs an assignment on the item of each deleted like."""
    table = answers.rows.model._meta.db_table
    body = f"UPDATE {model('Answer')._meta.db_table} SET {action} WHERE id = OLD.answer_id;"
    with connection.cursor() as cursor:
        run = f"BEGIN {body} END"
        if connection.vendor == "postgresql":
            function = f"'BEGIN {body} RETURN NULL; END'"
            cursor.execute(f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS {function}")
            run = "EXECUTE FUNCTION f()"
        cursor.execute(f"CREATE TRIGGER less AFTER DELETE ON {table} FOR EACH ROW {run}")


@pytest.mark.rotate("shape")
@on_every_database
@pytest.mark.parametrize(
    ("shape", "action"), [("votes", "ups - 1"), ("thumbs", "ups - 1"), ("votes", "ups")]
)
def test_likes_of_a_user_are_subtracted_once_beside_a_trigger(site, shape, action):
    answers = Answers(site, shape, "likes")
    for reader in site.readers:
        answers.add(reader)
    after_deletion_of_like(answers, f"ups = {action}")
    ann, bob, _ = site.readers
    ann.delete()
    assert answers.are_right()
    with transaction.atomic():
        answers.add(model("Reader").objects.create())
        cache_of("qa").forget_user(bob)
    assert answers.are_right()
    # The last like takes the count to zero, and a second subtraction would violate its constraint.
    model("Answer").objects.update(ups=2)
    model("Reader").objects.all().delete()
    assert answers.totals()[0][0] == 0


@on_sqlite
def test_subtraction_beside_a_trigger_counts_twice(site, monkeypatch):
    """This is the negative control."""
    monkeypatch.setattr(LikeModels, "totals_to_restore", lambda *_: None)
    answers = Answers(site, "votes", "likes")
    answers.add(site.readers[0])
    after_deletion_of_like(answers, "ups = ups - 1")
    site.readers[0].delete()
    assert answers.totals()[0][0] == IMPORTED - 1


@on_servers
def test_plain_save_commits_its_row_with_its_count_and_before_its_receivers(site):
    answers = Answers(site, "thumbs")
    seen = []

    def look():
        return answers.rows.count(), answers.are_right(), store_of("qa").can_lock([site.answer.pk])

    def after_insert(execute, sql, *details):
        result = execute(sql, *details)
        if sql.startswith("INSERT"):
            seen.append(elsewhere(look))
        return result

    with (
        connection.execute_wrapper(after_insert),
        receiving(post_save, answers.rows.model, lambda **_: seen.append(elsewhere(look))),
    ):
        answers.add(site.readers[0])
    assert seen == [(0, True, False), (1, True, True)]


@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
@pytest.mark.parametrize("locks", [True, pytest.param(False, id="control")])
def test_edits_under_repeatable_read_count_a_concurrent_like_once(
    site, connect_database, database_url, monkeypatch, locks
):
    connect_database(database_url, isolation_level="repeatable read")
    answers = Answers(site, "votes")
    ann, bob, cy = site.readers
    if not locks:
        monkeypatch.setattr(LikeModels, "_reads_old_snapshot", lambda _: False)
    with connection.cursor() as cursor:
        cursor.execute("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'")
        if cursor.fetchone():  # It would reject the transaction. MySQL has no such check.
            cursor.execute("SET innodb_snapshot_isolation = OFF")
    with transaction.atomic():
        assert not answers.rows.exists()  # This takes the snapshot.
        elsewhere(lambda: answers.add(ann))
        answers.add(bob)
        answers.add(cy)
    assert answers.are_right() == locks


@on_sqlite
def test_edit_takes_the_write_lock_of_sqlite_before_it_reads(site):
    """A transaction that has read cannot wait for that lock."""
    answers = Answers(site, "thumbs")
    statements = []

    def record(execute, sql, *details):
        if connection.in_atomic_block:
            statements.append(sql.split()[0])
        return execute(sql, *details)

    with connection.execute_wrapper(record):
        answers.add(site.readers[0])
    assert statements == ["UPDATE", "SELECT", "INSERT", "SELECT", "UPDATE"]


@on_sqlite
@pytest.mark.parametrize("shape", ["votes", "thumbs"])
def test_nested_edit_locks_its_item_once(site, shape):
    answers = Answers(site, shape)
    answers.add(site.readers[0])
    with CaptureQueriesContext(connection) as queries:
        answers.voters.remove(site.readers[0])
    assert sum(query["sql"].endswith('"id" IS NULL') for query in queries) == 1


def reload(tmp_path, *groups):
    """Dump the objects, delete them, and load each group with a command of its own."""
    dumps = [serializers.serialize("json", group) for group in groups]
    for group in groups:
        for each in group:
            type(each).objects.filter(pk=each.pk).delete()
    for dump in dumps:
        (tmp_path / "dump.json").write_text(dump)
        call_command("loaddata", tmp_path / "dump.json", verbosity=0)


@on_sqlite
@pytest.mark.parametrize("shape", ["votes", "thumbs"])
@pytest.mark.parametrize("imported", [0, IMPORTED])
def test_dump_keeps_its_totals_in_any_order(site, tmp_path, shape, imported):
    answers = Answers(site, shape)
    model("Answer").objects.update(ups=imported, downs=0, total=imported, score=imported)
    for reader, kind in zip(site.readers, (site.up, site.up, site.down), strict=True):
        site.create(reader, kind)
    dumped = answers.totals()
    items, rows = [*model("Answer").objects.all()], [*answers.rows.order_by("pk")]
    for groups in [items + rows], [rows + items], [items, rows]:
        reload(tmp_path, *groups)
        assert answers.totals() == dumped


@on_sqlite
def test_raw_save_is_a_row_of_a_fixture(site):
    answers = Answers(site, "votes")
    imported = answers.totals()
    fields = {"answer": answers.first, "user": site.readers[0], "changed": timezone.now()}
    model("Vote")(value=1, **fields).save_base(raw=True)
    assert answers.totals() == imported


@on_sqlite
@pytest.mark.parametrize("remembers", [True, pytest.param(False, id="control")])
def test_dump_keeps_a_starting_score_that_equals_its_first_vote(
    site, tmp_path, monkeypatch, remembers
):
    _, _, (ann, bob, _) = site.start("votes", COUNT=..., COUNTS=..., OPTIONS=OPTIONS)
    if not remembers:
        monkeypatch.setattr(surplus, "_stated_scores", lambda schema: {})
    model("Answer").objects.update(score=1)
    rows = [site.create(ann, 1), site.create(bob, -1)]
    reload(tmp_path, [model("Answer").objects.get(), *rows])
    assert site.columns()[-1] == int(remembers)


@on_sqlite
@pytest.mark.parametrize("likes_first", [True, False])
@pytest.mark.parametrize("counts", [{1: "ups", -1: "downs"}, {1: "ups"}, {}], ids=len)
@pytest.mark.parametrize(
    "totals", [{}, {"ups": 1, "downs": 2}, {"total": 3}, {"score": -1}], ids=",".join
)
def test_fixture_gets_its_omitted_totals_from_its_rows(site, tmp_path, totals, counts, likes_first):
    _, answer, readers = site.start("votes", COUNTS=counts)
    votes = [
        {
            "answer": answer.pk,
            "user": str(reader.pk),
            "value": value,
            "changed": "2020-01-01 00:00Z",
        }
        for reader, value in zip(readers, (1, -1, -1), strict=True)
    ]
    rows = [{"model": "qa.answer", "pk": answer.pk, "fields": totals}]
    rows += [{"model": "qa.vote", "fields": fields} for fields in votes]
    (tmp_path / "rows.json").write_text(json.dumps(rows[::-1] if likes_first else rows))
    call_command("loaddata", tmp_path / "rows.json", verbosity=0)
    ups, downs, total, score = site.columns()
    assert (total, score) == (3, -1)
    assert ups == 1 or 1 not in counts
    assert downs == 2 or -1 not in counts


@on_sqlite
@pytest.mark.parametrize("shape", ["votes", "thumbs"])
def test_dump_that_is_loaded_over_later_votes_gets_the_score_of_its_counts(site, tmp_path, shape):
    _, _, (ann, bob, cy) = site.start(shape)
    row = site.create(ann, site.up)
    dump = tmp_path / "dump.json"
    dump.write_text(serializers.serialize("json", [model("Answer").objects.get(), row]))
    setattr(row, site.config["KIND"], site.down)
    row.save()
    site.create(bob, site.up)
    site.create(cy, site.up)
    call_command("loaddata", dump, verbosity=0)
    site.expect(3, 0)


@on_sqlite
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("imported", [0, IMPORTED])
def test_dump_of_a_many_to_many_field_keeps_its_count(tmp_path, imported):
    post = liked_post(members(2), like_count=imported)
    reload(tmp_path, [Post.objects.get()])
    assert counts(post) == (imported + 2, imported + 2, 2)
    get_likes("posts").like(post, Member.objects.create(), durability="committed")
    call_command("loaddata", tmp_path / "dump.json", verbosity=0)  # This removes the new like.
    assert counts(post) == (imported + 2, imported + 2, 2)
    post.fans.add(Member.objects.create())
    assert counts(post) == (imported + 3, imported + 3, 3)


@on_sqlite
@pytest.mark.usefixtures("database")
def test_control_rows_of_a_dump_count_twice_as_ordinary_edits(tmp_path, monkeypatch):
    monkeypatch.setattr(surplus, "surplus_after_rows", lambda schema, before: before)
    post = liked_post(members(2))
    reload(tmp_path, [Post.objects.get()])
    assert counts(post) == (4, 4, 2)


@on_every_database
@pytest.mark.parametrize("forgets", [False, True])
def test_user_leaves_a_score_that_fits_counts_below_their_rows(site, forgets):
    answers = Answers(site, "votes")
    for user in site.readers:
        answers.add(user)
    model("Answer").objects.update(ups=0, downs=0, total=0, score=0)
    with transaction.atomic():
        if forgets:
            answers.first.save()  # The caller's lock keeps the removal in its transaction.
            cache_of("qa").forget_user(site.readers[0])
        else:
            site.readers[0].delete()
        assert answers.totals()[0] == (2, 0, 2, 2)
