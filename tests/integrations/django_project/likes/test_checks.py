"""The system checks report a total that differs from its rows, and advise a unique key that suits the table."""

import contextlib
import re
from itertools import product

import pytest
from django.conf import settings
from django.core import checks
from django.core.management import call_command
from django.db import connection, connections
from django.test import override_settings
from sqlalchemy import event

from fencepost import Refused
from fencepost.integrations.django.checks import check_settings
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import get_likes, store_of
from fencepost.integrations.django.orm.like_settings import LikeSettings
from fencepost.likes.sql.checks import access, audit
from integrations.django_project.like_site import on_every_database, on_sqlite
from integrations.django_project.likes.test_reactions import OPTIONS, model, site, table_notes

__all__ = ["site"]
UPVOTES = {"MODEL": "qa.Vote", "ITEM": "answer", "COUNT": "ups", "WHERE": {"value": 1}}
STARS = {"MODEL": "qa.Star", "ITEM": "target", "ITEM_MODEL": "qa.Answer", "VALUES": {"stars": 3}}


@pytest.fixture
def declare(configure):
    return lambda **entries: configure(FENCEPOST=settings.FENCEPOST | {"LIKES": entries})


def drift_notes():
    return [each.msg for each in table_notes() if "its rows give" in each.msg]


@on_every_database
def test_migrate_reports_an_imported_total(site, declare, capsys):
    site.start("votes")
    site.create(site.readers[0], 1)
    reactions = site.config
    for entry in UPVOTES, reactions:
        declare(qa=entry)
        model("Answer").objects.update(ups=1)
        assert table_notes() == []
        model("Answer").objects.update(ups=5314)
        (note,) = table_notes()
        assert (note.id, note.level) == ("fencepost.I002", checks.INFO)
        assert note.msg.startswith(f"qa.Answer.ups is 5314 for item {site.answer.pk}, but")
        assert ("COUNTS" in note.msg) == (entry is reactions)
        declare(qa=entry | {"KEEP_TOTALS": True})
        assert table_notes() == []
    declare(qa=UPVOTES)
    call_command("migrate", verbosity=0, skip_checks=False)
    output = capsys.readouterr().err
    assert all(word in output for word in ('"KEEP_TOTALS": True', "WHERE", "likes repair qa"))
    assert not re.search(r"keep_totals|where=|repair\(\)", output)
    site.create(site.readers[1], 1)
    assert site.columns()[0] == 5315


@on_sqlite
@pytest.mark.parametrize("skip_checks", [False, True])
def test_migrate_that_creates_the_like_table_reports_a_bare_total(
    site, declare, capsys, skip_checks
):
    declare(qa=UPVOTES)
    with connection.schema_editor() as editor:
        editor.create_model(model("Answer"))
    model("Answer").objects.bulk_create([model("Answer")(ups=500)])
    assert table_notes() == []  # This is all that Django's own run of the checks can see.
    call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=skip_checks)
    assert capsys.readouterr().err.count("qa.Answer.ups is 500") == (not skip_checks)
    call_command("migrate", verbosity=0, skip_checks=False)  # It has nothing to apply.
    assert capsys.readouterr().err.count("qa.Answer.ups is 500") == 1


@on_every_database
def test_large_total_is_compared_only_if_it_has_few_rows(site, declare, monkeypatch):
    site.start("votes")
    for reader in site.readers:
        site.create(reader, 1)
    model("Answer").objects.update(ups=50_000)
    for entry, (few_rows, notes) in product([UPVOTES, site.config], [(3, 1), (2, 0)]):
        declare(qa=entry)
        monkeypatch.setattr(audit, "_FEW_ROWS", few_rows)
        assert len(drift_notes()) == notes


@on_sqlite
@pytest.mark.parametrize("may_scan", [False, True], ids=["migrate", "control"])
def test_database_check_finds_rows_only_by_their_item(site, declare, may_scan):
    site.start("votes")
    declare(qa=UPVOTES)
    statements = []
    event.listen(get_engine(), "before_cursor_execute", lambda *args: statements.append(args[2]))
    if may_scan:
        assert store_of("qa").drift_warnings() == []
    else:
        assert table_notes() == []
    reads = [each for each in statements if "FROM qa_vote \nWHERE" in each]
    assert reads
    assert any("answer_id" not in each.partition("WHERE")[2] for each in reads) == may_scan


@on_every_database
def test_table_without_an_index_is_compared_only_while_it_is_small(site, declare, monkeypatch):
    site.start("stars")
    for reader in site.readers:
        site.create(reader, 3)
    declare(qa=STARS | {"COUNT": "total"})
    model("Answer").objects.update(total=500)
    for limit, notes in (3, 1), (2, 0):
        monkeypatch.setattr(access, "_SMALL_TABLE", limit)
        assert len(drift_notes()) == notes


@on_sqlite
def test_score_that_follows_from_low_counts_needs_no_erasing_repair(site, declare):
    site.start("votes")
    site.create(site.readers[0], 1)
    site.create(site.readers[1], -1)
    for score, erases in (1, False), (9, True):
        model("Answer").objects.update(downs=0, score=score)
        (note,) = drift_notes()
        assert ("--erase" in note) == erases


@on_sqlite
def test_entries_that_share_a_field_are_reported_and_not_told_to_repair(site, declare):
    site.start("votes")
    model("Answer").objects.update(ups=500)
    declare(stars=STARS | {"COUNT": "downs"}, votes=UPVOTES)
    assert (check_settings(), len(drift_notes())) == ([], 1)
    for other in STARS | {"COUNT": "ups"}, site.config:
        declare(stars=other, votes=UPVOTES)
        (note,) = [each for each in checks.run_checks() if each.id.startswith("fencepost")]
        assert (note.id, note.level, str(note.obj)) == ("fencepost.E005", 40, "qa.Answer.ups")
        assert "'stars' and 'votes'" in note.msg
        assert drift_notes() == []


@on_sqlite
def test_entries_of_different_databases_share_no_field(site, declare, monkeypatch):
    monkeypatch.setitem(connections.settings, "other", connection.settings_dict)
    declare(one=UPVOTES, two=UPVOTES | {"DATABASE": "other"})
    assert check_settings() == []
    declare(one=UPVOTES, two=UPVOTES | {"DATABASE": "default"})
    assert len(check_settings()) == 1


@on_sqlite
def test_missing_key_is_advised_for_the_meaning_of_the_rows(site, declare):
    site.start("emoji")
    emoji = {"MODEL": "qa.Emoji", "ITEM": "answer", "COUNT": None}
    pair = "answer_id, user_id"
    generic = "object_id, user_id, content_type_id"
    for entry, keys in [
        (emoji, [pair]),
        (emoji | {"WHERE": {"name": "👍"}}, [pair, f"{pair}, name"]),
        (emoji | {"WHERE": {"name": "👍", "changed": None}}, [pair, f"{pair}, name"]),
        (emoji | {"WHERE": {"changed": None}}, [pair]),
        (emoji | {"WHERE": {"name": "on"}, "ON_UNLIKE": {"name": "off"}}, [pair]),
        (emoji | {"KIND": "name"}, [pair]),
        (emoji | {"KIND": "name", "MULTIPLE": True}, [f"{pair}, name"]),
        (STARS, [generic]),
        (STARS | {"WHERE": {"stars": 3}, "VALUES": {}}, [generic, f"{generic}, stars"]),
    ]:
        declare(qa=entry)
        (note,) = [each.msg for each in table_notes() if "no unique key" in each.msg]
        assert re.findall(r"\((.*?)\)", note) == keys
        assert ("WHERE" in note) == (len(keys) == 2)
        assert ("partial index" in note) == ("WHERE" in entry)


@on_sqlite
@pytest.mark.parametrize("partial", [True, False], ids=["advised", "control"])
def test_advised_key_allows_a_second_soft_delete(site, declare, partial):
    site.start("emoji")
    entry = {"MODEL": "qa.Emoji", "ITEM": "answer", "COUNT": None, "WHERE": {"name": "on"}}
    options = OPTIONS | {"durability": "committed"}
    declare(qa=entry | {"ON_UNLIKE": {"name": "off"}, "OPTIONS": options})
    key = "(answer_id, user_id) WHERE name = 'on'" if partial else "(answer_id, user_id, name)"
    connection.cursor().execute(f"CREATE UNIQUE INDEX one_like ON qa_emoji {key}")
    assert table_notes() == []
    likes = get_likes("qa")
    with contextlib.nullcontext() if partial else pytest.raises(Refused, match="dead-lettered"):
        for liked in True, False, True, False:
            assert likes.set(site.answer, site.readers[0], liked=liked).count == liked


@on_sqlite
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("keeps_first", [False, True], ids=["", "negative control"])
def test_entry_of_overridden_settings_does_not_collide(keeps_first):
    entry = settings.FENCEPOST["LIKES"]["posts"]
    get_likes("posts").check()
    first = {"posts": entry} if keeps_first else {}
    with override_settings(FENCEPOST=settings.FENCEPOST | {"LIKES": first | {"others": entry}}):
        collides = pytest.raises(Refused, match="can write the same row")
        with collides if keeps_first else contextlib.nullcontext():
            get_likes("others").check()


@on_sqlite
@pytest.mark.parametrize(
    ("where", "is_unique"), [({"name": "👍"}, True), ({"changed": None}, False)]
)
def test_key_does_not_make_rows_unique_that_have_null_in_it(
    site, declare, monkeypatch, where, is_unique
):
    site.start("emoji")
    key = ("answer", "user", *where)
    monkeypatch.setattr(model("Emoji")._meta, "unique_together", [key])
    declare(qa={"MODEL": "qa.Emoji", "ITEM": "answer", "COUNT": None, "WHERE": where})
    assert LikeSettings("qa").is_unique == is_unique
