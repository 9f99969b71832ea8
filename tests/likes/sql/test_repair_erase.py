"""``repair()`` lowers a count that exceeds its rows only with ``erase=True``."""

import sys
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from click.testing import CliRunner
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Refused
from fencepost.cli import main
from fencepost.likes import AsyncSqlLikes, SqlLikes
from likes.reactions.conftest import make_site
from likes.reactions.site import OPTIONS
from support.servers.databases import async_url

__all__ = ["make_site"]
LIKES = {"kind": None, "kinds": ()}


class OwnInspect(SqlLikes):
    """Like a custom store, it has only ``inspect``, which sets a count to its rows."""

    def inspect(self, *arguments):
        return super().inspect(*arguments)


class OwnBatches(OwnInspect):
    def inspect_many(self, *arguments):
        return super().inspect_many(*arguments)


def imported(site):
    """Post 1 has an imported total. The columns of the posts 2 and 3 are below their rows."""
    site.insert((1, 1, 1), (2, 1, 1), (2, 2, 1), (3, 1, 1))
    site.sql("UPDATE posts SET total = 500 WHERE id = 1")
    site.sql("UPDATE posts SET total = -4 WHERE id = 3")
    return site


def open_cache(site, store=SqlLikes):
    return site.client().likes("posts", store=store(site.engine, **site.arguments), **OPTIONS)


def totals(site):
    return [site.columns(post)[0] for post in (1, 2, 3)]


@pytest.mark.parametrize("store", [SqlLikes, OwnInspect, OwnBatches])
def test_repair_corrects_the_rest_and_then_raises(make_site, database_url, store):
    site = imported(make_site(database_url, **LIKES))
    likes = open_cache(site, store)
    likes.preload([1, 2, 3])
    site.sql("UPDATE reactions SET who = 9 WHERE item = 1")
    with pytest.raises(Refused, match=r"item 1 has 500 .* give 1\. .*\(1 in all\).*erase=True"):
        likes.repair()
    assert totals(site) == [500, 2, 1]
    assert [likes.status(1, user).liked for user in (1, 9)] == [False, True]
    assert {each.item for each in likes.audit().differences} == {1}

    assert {each.item for each in likes.repair(erase=True).differences} == {1}  # The control.
    assert totals(site) == [1, 2, 1]
    assert likes.status(1).count == 1
    assert likes.repair().differences == ()


@pytest.mark.anyio
async def test_async_repair_erases_only_when_told_to(make_site, database_url):
    site = imported(make_site(database_url, **LIKES))
    engine = create_async_engine(async_url(database_url), poolclass=sa.NullPool)
    async with AsyncClient.from_url(site.server_url, **site.settings) as client:
        likes = client.likes("posts", store=AsyncSqlLikes(engine, **site.arguments), **OPTIONS)
        with pytest.raises(Refused, match="item 1 has 500"):
            await likes.repair()
        assert totals(site) == [500, 2, 1]
        await likes.repair(erase=True)
    assert totals(site) == [1, 2, 1]


@pytest.mark.parametrize(("store", "left"), [(SqlLikes, 502), (OwnBatches, 2)])
def test_import_that_waited_for_the_repairs_lock_survives(make_site, monkeypatch, store, left):
    """The control is a store without ``raise_counts``, which needs a second transaction."""
    site = make_site(**LIKES)
    site.insert((2, 1, 1), (2, 2, 1))
    imports = ["UPDATE posts SET total = total + 500 WHERE id = 2"]
    write = SqlLikes._write

    def write_then_import(self, *arguments, **options):
        result = write(self, *arguments, **options)
        if imports:
            site.sql(imports.pop())
        return result

    likes = open_cache(site, store)
    likes.audit()
    monkeypatch.setattr(SqlLikes, "_write", write_then_import)
    likes.repair()
    assert totals(site) == [0, left, 0]


@pytest.mark.parametrize("store", [SqlLikes, OwnInspect])
@pytest.mark.parametrize(
    ("stored", "is_kept"),
    [
        ((0, 0, 0), False),
        ((1, 0, 1), False),
        ((1, -1, 2), False),
        ((1, 0, 500), True),
        ((500, 0, 500), True),
        ((0, 40, -40), True),
        ((1, 2, -7), True),
        ((1, 2, 3), True),
    ],
)
def test_columns_of_reactions_stay_together(make_site, store, stored, is_kept):
    site = make_site(kinds=[1, -1], count=None)
    site.insert((1, 1, 1), (1, 2, -1), (1, 3, -1), (2, 1, 1))
    values = dict(zip(("ups", "downs", "score"), stored, strict=True))
    site.sql(site.posts.update().filter_by(id=1).values(values))
    votes = site.open(store(site.engine, **site.arguments | site.vote_columns))
    if is_kept:
        with pytest.raises(Refused, match=r"item 1 has .*\(1 in all\)"):
            votes.repair()
        assert [site.columns(post)[1:] for post in (1, 2)] == [stored, (1, 0, 1)]
    votes.repair(erase=is_kept)
    assert [site.columns(post)[1:] for post in (1, 2)] == [(1, 2, -1), (1, 0, 1)]


def test_only_an_excess_is_advised_to_be_erased(make_site, caplog):
    site = imported(make_site(**LIKES))
    likes = open_cache(site)
    advice = {each.item: each.explanation for each in likes.audit().differences}
    assert ["erase=True" in advice[post] for post in (1, 2, 3)] == [True, False, False]
    for total, call in (500, "call repair(erase=True)"), (1, "call repair()"):
        site.sql(site.posts.update().values(total=total))
        caplog.clear()
        likes.check()
        assert call in caplog.text


def test_erase_must_be_a_boolean(make_site):
    site = imported(make_site(**LIKES))
    with pytest.raises(Refused, match="erase must be True or False, got 'no'"):
        open_cache(site).repair(erase="no")
    assert totals(site) == [500, 0, -4]


def test_command_erases_only_with_its_flag(make_site, monkeypatch):
    site = imported(make_site(**LIKES))
    monkeypatch.setitem(sys.modules, "forum", SimpleNamespace(likes=open_cache(site)))
    command = ["likes", "repair", "--app", "forum:likes"]
    result = CliRunner().invoke(main, command)
    assert (result.exit_code, totals(site)) == (1, [500, 2, 1])
    assert "--erase" in result.output
    result = CliRunner().invoke(main, [*command, "--erase"])
    assert (result.exit_code, totals(site)) == (0, [1, 2, 1])
    assert "erase=True" not in result.output
