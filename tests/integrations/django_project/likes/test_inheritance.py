"""An entry of ``LIKES`` reports and repairs only the counts that no other entry or model keeps."""

import contextlib
import io

import pytest
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from sqlalchemy import event

from fencepost import Refused
from fencepost.integrations.django.checks import check_settings
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import cache_of, store_of
from fencepost.integrations.django.orm.like_settings import LikeSettings
from integrations.django_project.like_site import on_every_database, on_sqlite, unseen
from integrations.django_project.likes.test_checks import drift_notes
from integrations.django_project.likes.test_helper_store import in_a_test_case
from integrations.django_project.likes.test_reactions import APPS, OPTIONS, SQLITE

VOTES = {"KIND": "value", "KINDS": [1, -1], "COUNTS": {1: "ups"}, "SCORE": "score"}
GENERIC = {"ITEM": "generic", "ITEM_MODEL": "media.Video"}
STORES = contextlib.nullcontext, in_a_test_case


def model(name):
    return apps.get_model("media", name)


def create(name, **fields):
    return model(name).objects.create(**fields)


def insert_like(user, **item):
    """Insert a row as raw SQL would, without a recount."""
    unseen(model("Like")).bulk_create([model("Like")(user=user, **item)])


def set_counts(item, **counts):
    model("Content").objects.filter(id=item.id).update(**counts)


def stored(*items, field="like_count"):
    return [getattr(model("Content").objects.get(id=item.id), field) for item in items]


def check_ids():
    return [note.id.removeprefix("fencepost.") for note in check_settings()]


@pytest.fixture
def declare(configure, connect_database, database_url):
    """A function that sets ``LIKES``. By default, an entry's name is that of its item's key."""

    def declare(**entries):
        likes = {
            name: {"MODEL": "media.Like", "ITEM": name, "OPTIONS": OPTIONS} | changes
            for name, changes in entries.items()
        }
        configure(FENCEPOST=settings.FENCEPOST | {"LIKES": likes})

    installed = [*APPS[:2], "integrations.django_project.media"]
    configure(INSTALLED_APPS=installed, MIGRATION_MODULES={"contenttypes": None})
    connect_database(database_url, **(SQLITE if str(database_url).startswith("sqlite") else {}))
    declare(photo=VOTES)  # Reactions need a table of their own.
    call_command("migrate", run_syncdb=True, verbosity=0)
    yield declare
    apps.get_model("contenttypes", "ContentType").objects.clear_cache()


@on_every_database
def test_child_repairs_only_its_own_rows(declare):
    """The entries share one database, because creating it takes longer than they do."""
    for name, child, changes, field in [
        ("video", "Video", {}, "like_count"),
        ("clip", "Clip", {}, "like_count"),
        ("generic", "Video", GENERIC, "like_count"),
        ("votes", "Video", {"ITEM": "video", **VOTES}, "score"),
    ]:
        model("Content").objects.all().delete()
        declare(**{name: changes})
        other = create("Video" if child == "Clip" else "Photo")
        item = create(child)
        set_counts(other, like_count=3, ups=3, score=3)
        create("Like", user=1, **{changes.get("ITEM", name): item})
        assert stored(item, other, field=field) == [1, 3]
        assert drift_notes() == store_of(name).drift_warnings() == []
        set_counts(item, **{field: 7})
        (note,) = drift_notes()
        assert f"{field} is 7" in note
        for store in reversed(STORES):
            with store():
                report = cache_of(name).repair(erase=True)
                assert [each.item for each in report.differences] == [item.pk]
                assert stored(item, other, field=field) == [1, 3]
        assert cache_of(name).repair(sample=5, erase=True).differences == ()


@on_sqlite
def test_control_without_the_filter_erases_the_count_of_a_sibling(declare, monkeypatch):
    monkeypatch.setattr(LikeSettings, "has_other_rows", False)
    declare(video={})
    photo = create("Photo")
    set_counts(photo, like_count=3)
    assert len(drift_notes()) == 1
    call_command("fencepost_likes", "repair", "video", "--erase", stdout=io.StringIO())
    assert stored(photo) == [0]


@on_sqlite
def test_drift_of_a_child_is_found_among_many_siblings(declare):
    declare(video={})
    items = [create("Video" if number == 11 else "Content") for number in range(23)]
    set_counts(items[11], like_count=7)
    assert len(drift_notes()) == 1


@on_sqlite
def test_click_with_the_id_of_a_sibling_causes_no_repair(declare):
    declare(generic=GENERIC)
    photo = create("Photo")
    set_counts(photo, like_count=3)
    cache_of("generic").like(photo.pk, 2)  # A repair includes each item with pending changes.
    assert cache_of("generic").repair(erase=True).differences == ()
    assert stored(photo) == [3]


@on_every_database
def test_parent_repairs_only_the_rows_that_its_child_does_not_share(declare):
    declare(by_slug={}, video={})
    plain, video = create("Content"), create("Video")
    insert_like(1, video=video)
    insert_like(2, by_slug=video)
    set_counts(video, like_count=2)
    create("Like", user=2, by_slug=plain)
    assert stored(plain, video) == [1, 2]
    assert (check_ids(), drift_notes()) == (["E005"], [])
    set_counts(plain, like_count=7)
    assert len(drift_notes()) == 1
    for store in reversed(STORES):
        with store():
            assert cache_of("video").repair(erase=True).differences == ()
            (difference,) = cache_of("by_slug").repair(erase=True).differences
            assert difference.item == plain.slug
            assert stored(plain, video) == [1, 2]


@on_sqlite
def test_row_of_two_siblings_is_left_alone(declare):
    declare(photo={}, video={})
    photo = create("Photo")
    model("Video")(base_id=photo.pk).save_base(raw=True)
    create("Like", user=1, photo=photo)
    set_counts(photo, like_count=1)
    assert cache_of("video").repair(erase=True).differences == ()
    assert stored(photo) == [1]


@on_sqlite
@pytest.mark.parametrize("trust_count", [False, True])
def test_proxies_share_a_count_and_only_their_cache_is_repaired(declare, trust_count):
    entry = {"OPTIONS": OPTIONS | {"trust_count": trust_count}}
    declare(draft=entry, archived=entry)
    item = create("Content")
    drafts = cache_of("draft")
    cache_of("archived").like(item, 1, durability="committed")
    drafts.like(item, 2, durability="committed")
    drafts.preload([item])
    assert (check_ids(), drift_notes()) == (["E005"], [])
    assert drafts.audit().differences == ()
    insert_like(3, draft_id=item.pk)
    set_counts(item, like_count=3)
    differences = drafts.audit().differences
    assert "heart" in {each.kind for each in differences}
    assert not any("repair(" in each.explanation for each in differences)
    drafts.repair(erase=True)
    assert drafts.status(item, 3).liked
    assert drafts.status(item).count == (3 if trust_count else 2)
    assert stored(item) == [3]


@on_sqlite
def test_fields_that_are_not_shared_are_still_repaired(declare):
    declare(draft=VOTES, archived={"COUNT": "ups", "KEEP_TOTALS": True})
    item = create("Draft")
    insert_like(1, draft=item)
    set_counts(item, ups=5, score=9)
    (difference,) = cache_of("draft").repair(erase=True).differences
    assert "column score" in difference.explanation
    assert stored(item, field="ups") + stored(item, field="score") == [5, 1]


@on_sqlite
def test_edit_still_recounts_a_field_that_an_idle_entry_shares(declare):
    declare(draft={}, archived={})
    item = create("Draft")
    create("Like", user=1, draft=item)
    assert stored(item) == [1]


@on_sqlite
def test_generic_key_recounts_a_child_whose_parent_has_a_uuid(declare):
    declare(generic=GENERIC | {"ITEM_MODEL": "media.Report"})
    report = create("Report")
    for user in (1, 2):
        create("Like", user=user, generic=report)
    report.refresh_from_db()
    assert report.like_count == 2


@on_every_database
def test_child_with_its_own_primary_key_is_reported_and_spares_its_siblings(declare):
    declare(song={})
    photo = create("Photo")
    song = create("Song", code=photo.pk)
    aligned = create("Song", code=song.id + 1)
    assert aligned.code == aligned.id
    set_counts(photo, like_count=3)
    insert_like(1, song=song)
    insert_like(1, song=aligned)
    assert check_ids() == ["E005"]
    cache_of("song").repair(erase=True)
    assert stored(photo, aligned) == [3, 1]


@on_sqlite
@pytest.mark.parametrize(("name", "added"), [("draft", 0), ("video", 1)])
def test_only_inheritance_adds_a_statement(declare, name, added):
    declare(**{name: {}})
    create("Video")
    cache_of(name).audit()
    statements = []
    event.listen(get_engine(), "before_cursor_execute", lambda *args: statements.append(args[2]))
    cache_of(name).repair()
    assert sum("media_content" in statement for statement in statements) == 2 + added


@on_sqlite
def test_item_of_another_content_type_is_refused(declare):
    declare(generic=GENERIC, video={"COUNT": None})
    clip, likes = create("Clip"), cache_of("generic")
    for call in likes.like, likes.status, lambda item, user: likes.attach([item], user):
        with pytest.raises(Refused, match=r'"ITEM_MODEL": "media.Clip"'):
            call(clip, 1)
    assert cache_of("video").like(clip, 1).count == 1  # A foreign key has no content type.
