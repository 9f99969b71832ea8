"""What Django adds to reactions. ``test_contract.py`` covers their operations."""

import io
import threading
from collections import Counter
from uuid import UUID

import django
import pytest
from asgiref.sync import async_to_sync
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.db.models import F
from django.template import Context, Template
from django.test.utils import CaptureQueriesContext

from fencepost import Refused
from fencepost.integrations.django.checks import check_like_tables, check_settings
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import get_async_reactions, get_likes, get_reactions
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.integrations.django.management.commands import fencepost_likes
from fencepost.likes.adapter import StoreAdapter
from fencepost.likes.kinds import kinds_of
from fencepost.testing.django import Isolation, keep_likes_pending
from fencepost.testing.django.likes import _KindStore
from integrations.django_project.like_site import on_every_database, on_servers, on_sqlite

APPS = [
    "fencepost.integrations.django",
    "django.contrib.contenttypes",
    "integrations.django_project.qa",
]
SHAPES = {
    "votes": {"MODEL": "qa.Vote", "KIND": "value", "SCORE": "score"},
    "thumbs": {
        "MODEL": "qa.Thumb",
        "KIND": "is_up",
        "SCORE": "score",
        "ON_UNLIKE": {"is_up": None},
    },
    "emoji": {"MODEL": "qa.Emoji", "KIND": "name", "KINDS": None},
    "stars": {
        "MODEL": "qa.Star",
        "ITEM": "target",
        "ITEM_MODEL": "qa.Answer",
        "KIND": "stars",
        "SCORE": "score",
        "ON_UNLIKE": {"stars": 0},
    },
}
KINDS = {"votes": (1, -1), "thumbs": (True, False), "emoji": ("👍", "🎉"), "stars": (3, 2)}
OPTIONS = {
    "shards": 1,
    "flush_delay": 3600,
    "max_age_dirty": 86_400,
    "dead_letter_after": 0,
    "commit_wait": 60,
    "load_timeout": 60,
}
SQLITE = {"transaction_mode": "IMMEDIATE", "timeout": 60, "init_command": "PRAGMA synchronous=OFF"}


def model(name):
    return apps.get_model("qa", name)


class Site:
    """One answer, three readers and the reaction cache "qa"."""

    def __init__(self, configure):
        self._configure = configure
        self.reported = Counter()
        self.rejected = None

    def declare(self, shape, **changes):
        self.up, self.down = KINDS[shape]
        usual = {
            "ITEM": "answer",
            "COUNT": "total",
            "COUNTS": {self.up: "ups", self.down: "downs"},
            "ON_FLUSH": self.hook,
            "OPTIONS": OPTIONS,
        }
        config = usual | SHAPES[shape] | changes
        self.config = {key: value for key, value in config.items() if value is not ...}
        self._configure(FENCEPOST=settings.FENCEPOST | {"LIKES": {"qa": self.config}})

    def start(self, shape, **changes):
        self.declare(shape, **changes)
        call_command("migrate", run_syncdb=True, verbosity=0)
        self.rows = apps.get_model(self.config["MODEL"]).objects
        self.answer = model("Answer").objects.create()
        self.readers = [model("Reader").objects.create() for _ in range(3)]
        return get_reactions("qa"), self.answer, self.readers

    def hook(self, connection, added, removed):
        assert connection.in_atomic_block
        assert all(kind != self.rejected for *_, kind in added)
        self.reported.update(added)
        self.reported.subtract(removed)

    def create(self, user, kind):
        return self.rows.create(
            user=user, **{self.config["ITEM"]: self.answer, self.config["KIND"]: kind}
        )

    def shown(self, status):
        return status.counts.get(self.up, 0), status.counts.get(self.down, 0), status.total

    def columns(self):
        return (
            model("Answer")
            .objects.values_list("ups", "downs", "total", "score")
            .get(pk=self.answer.pk)
        )

    def expect(self, ups, downs):
        """Check the cached counts, and the item's fields after a flush."""
        cache = get_reactions("qa")
        assert self.shown(cache.status(self.answer)) == (ups, downs, ups + downs)
        assert cache.drain(60) == 0
        weights = self.config.get("WEIGHTS", {self.up: self.up, self.down: self.down})
        score = ups * weights[self.up] + downs * weights[self.down] if "SCORE" in self.config else 0
        assert self.columns() == (ups, downs, ups + downs, score)
        cache.preload([self.answer])


@pytest.fixture
def site(configure, connect_database, database_url):
    configure(INSTALLED_APPS=APPS, MIGRATION_MODULES={"contenttypes": None})
    connect_database(database_url, **(SQLITE if str(database_url).startswith("sqlite") else {}))
    yield Site(configure)
    apps.get_model("contenttypes", "ContentType").objects.clear_cache()


@pytest.mark.rotate("shape", keep=["stars-postgres"])
@on_every_database
@pytest.mark.parametrize("shape", SHAPES)
def test_totals_follow_clicks_edits_transactions_and_deletions(site, shape):
    cache, answer, (ann, bob, cy) = site.start(shape)
    cache.react(answer, ann, site.up, durability="committed")
    cache.react(answer, ann, site.down)
    site.expect(0, 1)
    assert +site.reported == {(answer.pk, ann.pk, site.down): 1}
    answer.save()
    row = site.create(bob, site.up)
    site.expect(1, 1)
    setattr(row, site.config["KIND"], site.down)
    row.save()
    site.expect(0, 2)
    if shape in ("stars", "emoji"):
        site.create(bob, site.down)  # A duplicate counts once.
        site.expect(0, 2)

    cache.react(answer, ann, site.up)
    for rolls_back in (True, False):
        with transaction.atomic():
            model("Reader").objects.create()  # This defers the click.
            assert site.shown(cache.react(answer, cy, site.up)) == (2, 1, 3)
            assert not cache.unreact(answer, bob, site.up).changed
            assert cache.status(answer, bob).mine == {site.down}
            assert site.shown(cache.status(answer)) == (2, 1, 3)
            assert cache.status(model("Answer").objects.create()).total == 0
            transaction.set_rollback(rolls_back)
        site.expect(1 if rolls_back else 2, 1)

    with transaction.atomic():
        answer.save()
        assert cache.forget_user(cy) == 1
    site.expect(1, 1)
    ann.delete()
    site.expect(0, 1)
    assert cache.audit().differences == ()
    unreported = {(answer.pk, bob.pk, site.down): 1}
    answer.delete()
    assert (+site.reported, -site.reported) == ({}, unreported)


@pytest.mark.rotate("shape")
@on_every_database
@pytest.mark.parametrize("shape", ["votes", "stars"])
def test_helper_saves_reactions_in_the_transaction_of_a_test(site, shape):
    cache, answer, (ann, bob, _) = site.start(shape)
    with Isolation(), transaction.atomic():
        newcomer = model("Reader").objects.create()
        cache.react(answer, newcomer, site.up)
        cache.react(answer, newcomer, site.down)
        assert site.columns() == (0, 1, 1, site.down)
        assert async_to_sync(get_async_reactions("qa").react)(answer, ann, site.up).total == 2
        with keep_likes_pending():
            assert cache.react(answer, bob, site.up).mine == {site.up}
            assert not site.rows.filter(user=bob).exists()
        site.expect(2, 1)
        cache.unreact(answer, ann)
        assert cache.forget_user(bob) == 1
        assert +site.reported == {(answer.pk, newcomer.pk, site.down): 1}
        model("Answer").objects.update(score=7)
        assert len(cache.repair(erase=True).differences) == 1
        site.expect(0, 1)
        transaction.set_rollback(True)
    assert not site.rows.exists()
    site.expect(0, 0)


@pytest.mark.rotate("shape")
@on_every_database
@pytest.mark.parametrize("shape", ["thumbs", "emoji"])
def test_weights_apply_to_clicks_edits_and_deletions(site, shape):
    up, down = KINDS[shape]
    cache, answer, (ann, bob, cy) = site.start(shape, SCORE="score", WEIGHTS={up: 2, down: -3})
    assert cache.react(answer, ann, down).score == -3
    site.expect(0, 1)
    site.create(bob, up)
    site.create(cy, down)
    site.expect(1, 2)
    with transaction.atomic():
        assert cache.attach([answer])[0].reaction_status.score == -4
    cy.delete()
    site.expect(1, 1)
    assert cache.audit().differences == ()


@on_sqlite
def test_unsigned_score_takes_negative_kinds_without_negative_weights(site):
    site.declare("votes", COUNTS=..., SCORE="ups", WEIGHTS={1: 1})
    assert check_settings() == []


@on_sqlite
def test_lists_show_the_clicks_that_wait_for_the_commit(site):
    cache, answer, readers = site.start("votes")
    ann, bob, cy = (reader.pk for reader in readers)
    cache.react(answer, ann, 1, durability="committed")
    cache.react(answer, bob, 1)
    cache.react(answer, cy, -1)
    with transaction.atomic():
        dee = model("Reader").objects.create().pk  # A new user defers every click.
        cache.unreact(answer, ann)
        cache.react(answer, bob, -1)
        cache.react(answer, dee, -1)
        assert cache.reactors_many([answer]) == {answer: {-1: [dee, bob, cy]}}
        assert cache.reactors(answer, 1).items == []
        first = cache.reactors(answer, -1, limit=2)
        assert first.items == [dee, bob]
        assert cache.reactors(answer, -1, after=first.after).items == [cy]
        transaction.set_rollback(True)
    assert cache.reactors_many([answer]) == {answer: {1: [bob, ann], -1: [cy]}}


@on_every_database
@pytest.mark.parametrize(("shape", "liked_at"), [("emoji", "changed"), ("stars", None)])
def test_lists_work_under_the_helper_with_one_query_for_previews(site, shape, liked_at):
    cache, answer, _ = site.start(shape, LIKED_AT=liked_at)
    ann, bob, cy = (model("Reader").objects.create(id=UUID(int=n)).pk for n in (1, 2, 3))
    up, down = KINDS[shape]
    with Isolation(), transaction.atomic():
        other = model("Answer").objects.create()
        for reader in (ann, ann, bob, cy):  # These models allow a duplicate.
            site.create(model("Reader")(pk=reader), up)
        cache.react(other, ann, down)
        with CaptureQueriesContext(connections["default"]) as queries:
            previews = cache.reactors_many([answer, other], 2)
        assert previews == {answer: {up: [cy, bob]}, other: {down: [ann]}}
        assert len(queries) == 1
        assert cache.reactors_many([other]) == {other: {down: [ann]}}

        with keep_likes_pending():
            cache.react(answer, bob, down)
            expected = {answer: {up: [cy, ann], down: [bob]}}
            assert cache.reactors_many([answer]) == expected
            assert async_to_sync(get_async_reactions("qa").reactors_many)([answer]) == expected
            assert cache.reactors(answer, down).items == [bob]
            assert cache.reacted_by(bob, down).items == [answer.pk]
            assert [cache.count_reacted_by(bob, kind) for kind in (up, down)] == [0, 1]
            assert cache.count_reacted_by(ann, up) == 1
        transaction.set_rollback(True)


def table_notes():
    found = checks.run_checks(tags=[checks.Tags.database], databases=["default"])
    return [each for each in found if each.id.startswith("fencepost")]


@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_database_check_names_a_collation_that_confuses_emoji(site, configure):
    site.declare("emoji", MULTIPLE=True)
    configure(FENCEPOST=settings.FENCEPOST | {"LOCATION": "unix:///missing"})
    assert table_notes() == []  # The tables do not exist yet.
    with connections["default"].schema_editor() as editor:  # Neither do those of fencepost below.
        for name in ("Reader", "Answer", "Emoji"):
            editor.create_model(model(name))
    run = connections["default"].cursor().execute
    run("ALTER TABLE qa_emoji MODIFY name VARCHAR(20) COLLATE utf8mb4_general_ci")
    run("ALTER TABLE qa_emoji ADD UNIQUE (answer_id, user_id, name)")
    (note,) = table_notes()
    assert (note.id, note.level) == ("fencepost.E010", checks.ERROR)
    assert "utf8mb4_general_ci" in note.msg
    assert "fencepost.E010" not in {each.id for each in checks.run_checks()}
    assert check_like_tables(["other"]) == []
    run("ALTER TABLE qa_emoji MODIFY name VARCHAR(20) COLLATE utf8mb4_bin")
    assert table_notes() == []


@on_sqlite
def test_database_check_names_a_missing_key_and_ignores_errors(site, connect_database, caplog):
    site.start("emoji")
    (note,) = table_notes()
    assert "has no unique key" in note.msg
    assert "unique key" not in caplog.text
    connect_database("sqlite:////missing/site.db")
    assert check_like_tables(["default"]) == []


@on_servers
def test_check_and_status_do_not_wait_for_a_migration(site):
    site.start("emoji")
    assert len(table_notes()) == 1
    with get_engine().connect() as migration:
        is_postgres = migration.dialect.name == "postgresql"
        migration.exec_driver_sql(f"LOCK TABLE qa_emoji {'' if is_postgres else 'WRITE'}")
        assert table_notes() == []
        output = io.StringIO()
        call_command("fencepost_likes", "status", stdout=output)
        assert "no count was compared" in output.getvalue()
        migration.invalidate()


@on_sqlite
def test_status_reports_drifted_columns_and_succeeds(site, monkeypatch):
    monkeypatch.setattr(fencepost_likes, "_DRIFT_WAIT", 120)

    def status():
        output = io.StringIO()
        call_command("fencepost_likes", "status", stdout=output)
        return output.getvalue().splitlines()[1:]

    site.start("votes")
    site.create(site.readers[0], 1)
    assert status() == []
    model("Answer").objects.update(ups=4, score=7)
    assert [line.split(" for ")[0] for line in status()] == [
        "qa: qa_answer.score is 7",
        "qa: qa_answer.ups is 4",
    ]


@on_sqlite
def test_status_does_not_wait_for_a_frozen_database(site, monkeypatch):
    site.start("votes")
    thawed = threading.Event()
    monkeypatch.setattr(fencepost_likes, "_DRIFT_WAIT", 0.01)
    monkeypatch.setattr(ModelStore, "_examine", lambda *_: thawed.wait() and [])
    output = io.StringIO()
    try:
        call_command("fencepost_likes", "status", stdout=output)
    finally:
        thawed.set()
    summary, note = output.getvalue().splitlines()
    assert summary.startswith("qa: 0 items are pending")
    assert note == "qa: the tables could not be read, so no count was compared"


@on_sqlite
def test_page_shows_the_choices_of_the_field(site):
    votes, answer, (ann, *_) = site.start("votes")
    votes.react(str(answer.pk), ann, model("Vote").Value.DOWN)
    with pytest.raises(Refused, match=r"one of \[1, -1\]"):
        votes.react(answer, ann, 2)
    page = Template(
        "{% for a in answers %}{% for kind, n in a.reaction_status.counts.items %}"
        "{{ kind }}:{{ n }}{% if kind in a.reaction_status.mine %}*{% endif %} "
        "{% endfor %}{% endfor %}"
    )
    answers = votes.attach([answer, model("Answer")()], ann)
    assert page.render(Context({"answers": answers})) == "1:0 -1:1* 1:0 -1:0 "


@on_sqlite
def test_copy_of_an_item_starts_all_totals_at_zero(site):
    site.start("votes")
    site.answer = copy = model("Answer").objects.create(id=9, ups=1, downs=2, total=3, score=-1)
    assert site.columns() == (1, 2, 3, -1)
    copy.pk = None
    copy._state.adding = True
    copy.save()
    assert site.columns() == (0, 0, 0, 0)


@on_sqlite
def test_update_of_a_queryset_switches_and_moves_votes(site):
    _, _, (ann, *_) = site.start("votes")
    site.create(ann, 1)
    site.expect(1, 0)
    assert site.rows.filter(value=1).update(value=-F("value")) == 1
    site.expect(0, 1)
    other = model("Answer").objects.create()
    site.rows.update(answer=other)
    site.expect(0, 0)
    site.answer = other
    site.expect(0, 1)


@on_every_database
def test_update_of_a_locking_queryset_needs_no_transaction(site):
    _, _, (ann, *_) = site.start("votes")
    site.create(ann, 1)
    assert site.rows.select_for_update().update(value=-1) == 1
    site.expect(0, 1)


@on_every_database
def test_writes_ignore_the_clauses_that_django_ignores(site):
    _, _, (ann, *_) = site.start("votes")
    site.create(ann, 1)
    site.answer = model("Answer").objects.create()
    site.create(ann, 1)
    rows = site.rows.order_by("value", "pk")
    if django.VERSION < (6,):  # The newest Django rejects this clause in an update.
        rows = rows.distinct("value")
    assert rows.update(value=-1) == 2
    site.expect(0, 1)
    with CaptureQueriesContext(connections["default"]) as queries:
        site.rows.select_for_update(skip_locked=True).delete()
    assert not [query for query in queries if "SKIP LOCKED" in query["sql"]]
    site.expect(0, 0)


@on_sqlite
def test_update_of_another_field_is_one_statement(site):
    _, _, (ann, *_) = site.start("votes")
    vote = site.create(ann, 1)
    with CaptureQueriesContext(connections["default"]) as queries:
        assert site.rows.update(changed=vote.changed) == 1
    assert len(queries) == 1


@on_sqlite
def test_own_view_keeps_its_own_counter(site):
    thumbs, answer, (ann, *_) = site.start("thumbs", COUNT=..., COUNTS=..., SCORE=..., ON_FLUSH=...)
    model("Answer").objects.update(like_count=5)
    for is_up, mine in ((True, {True}), (None, set()), (False, {False})):
        thumbs.preload()
        site.rows.update_or_create(answer=answer, user=ann, defaults={"is_up": is_up})
        assert thumbs.status(answer, ann).mine == mine
    ann.delete()
    assert thumbs.status(answer).counts == {True: 0, False: 0}
    assert model("Answer").objects.get().like_count == 5
    assert check_settings() == []


@on_every_database
def test_removal_deletes_only_the_dependents_of_its_kind(site):
    emoji, answer, (ann, *_) = site.start("emoji", MULTIPLE=True, KINDS=...)
    for name in model("Emoji").Name:
        model("Notice").objects.create(emoji=site.create(ann, name))
    assert emoji.unreact(answer, ann, model("Emoji").Name.YES).mine == {"🎉"}
    site.expect(0, 1)
    assert model("Notice").objects.get().emoji.name == "🎉"


@on_sqlite
def test_kind_can_be_a_foreign_key(site):
    awards, answer, (ann, *_) = site.start("emoji", MODEL="qa.Award", KIND="badge", COUNTS=...)
    badge = model("Badge").objects.create()
    assert awards.react(answer, ann, badge, durability="committed").counts == {badge.pk: 1}
    with transaction.atomic():
        assert awards.reactors(answer, badge).items == [ann.pk]
        assert awards.reactors_many([answer]) == {answer: {badge.pk: [ann.pk]}}
        model("Reader").objects.create()  # This defers the click.
        awards.unreact(answer, ann, badge)
        assert (awards.reacted_by(ann, badge).items, awards.count_reacted_by(ann, badge)) == ([], 0)
        transaction.set_rollback(True)
    badge.delete()
    site.expect(0, 0)


@on_sqlite
def test_command_lists_and_replays_dead_letters(site):
    emoji, answer, (ann, bob, _) = site.start("emoji")
    site.rejected = "\x1b[2J"
    emoji.react(answer, bob, "👍")
    emoji.react(answer, ann, "\x1b[2J")
    output = io.StringIO()
    call_command("fencepost_likes", "drain", stdout=output)
    with pytest.raises(CommandError, match="problems remain in qa"):
        call_command("fencepost_likes", "dead-letters", stdout=output)
    assert f'[2J") to item {answer.pk} by user {ann.pk}' in output.getvalue()
    site.rejected = None
    for action in ("replay", "status", "preload", "audit"):
        call_command("fencepost_likes", action, stdout=output)
    assert "\x1b" not in output.getvalue()
    assert site.rows.get(user=ann).name == "\x1b[2J"


@on_sqlite
@pytest.mark.parametrize(
    ("changes", "code", "text"),
    [
        ({"KIND": ...}, "E001", "COUNTS needs KIND"),
        ({"KIND": "changed"}, "E001", "is a DateTimeField"),
        ({"KINDS": "12"}, "E001", "KINDS must list"),
        ({"KINDS": ["up"]}, "E001", "kind must be int"),
        ({"MODEL": "qa.Award", "KIND": "badge"}, "E001", "KINDS must list"),
        ({"WHERE": {"value": 1}}, "E001", "remove it from the other settings"),
        ({"MULTIPLE": True}, "E001", "remove MULTIPLE"),
        ({"COUNTS": ["ups"]}, "E001", "COUNTS must be a dict"),
        ({"COUNTS": {1: "total"}}, "E001", "different columns"),
        ({"COUNTS": ..., "SCORE": "ups"}, "E001", "cannot be negative"),
        ({"COUNTS": ..., "SCORE": "ups", "KINDS": None, "WEIGHTS": {2: -1}}, "E001", "be negative"),
        ({"WEIGHTS": {1: "1"}}, "E001", "WEIGHTS must be a dict"),
        ({"WEIGHTS": {"up": 1}}, "E001", "kind must be int"),
        ({"SCORE": "like_count"}, "E004", "ScoreField"),
        ({"COUNTS": {1: "like_count"}}, "E004", "LikeCountField"),
    ],
)
def test_system_check_names_a_mistake(site, changes, code, text):
    site.declare("votes", **changes)
    (message,) = check_settings()
    assert message.id == f"fencepost.{code}"
    assert text in str(message)


@on_sqlite
def test_wrong_function_names_the_right_one(site):
    site.declare("votes")
    get_reactions("qa")
    with pytest.raises(ImproperlyConfigured, match="use get_reactions"):
        get_likes("qa")
    site.declare("votes", KIND=..., COUNTS=..., SCORE=...)
    with pytest.raises(ImproperlyConfigured, match="use get_likes"):
        get_async_reactions("qa")


@on_sqlite
@pytest.mark.essential
def test_optional_members_of_the_stores_are_found(site):
    site.declare("votes")
    real = get_reactions("qa")._store
    for store in (real, _KindStore(real.schema, is_async=False)):
        adapter = StoreAdapter(store)
        assert not adapter.may_have_orphans
        assert adapter.likers_many == store.likers_many
        assert kinds_of(store) is not None
