"""The contract of like caches and reaction caches, on SQLAlchemy."""

import secrets

import pytest

from fencepost.likes import AsyncLikes, AsyncReactions, Likes, Reactions
from likes.contract import cases, conditions, writers
from likes.contract.cases import LIKES
from likes.contract.checker import Checker, repeat_until
from likes.contract.reaction_cases import REACTIONS
from likes.contract.sqlalchemy_site import SqlAlchemySite
from likes.contract.tables import VOTE

with_defaults = pytest.mark.usefixtures("auto_flush", "followed_sql")


@pytest.fixture
def open_site(vendor, databases, server_url):
    """A function that opens a site with a namespace of its own."""

    def open_site(table, api="sync"):
        namespace = f"t{secrets.token_hex(4)}"
        return SqlAlchemySite(table, databases(vendor, table), api, server_url, namespace)

    return open_site


@pytest.mark.rotate(
    "table", "api", keep=["reads-soft-sqlite-async", "rejected_likes-vote-sqlite-async"]
)
@LIKES.parametrize("sync", "async")
def test_likes(case, table, api, open_site):
    with open_site(table, api) as site:
        LIKES.run(case, site)


@pytest.mark.parametrize("cache_class", [Likes, AsyncLikes])
def test_every_public_operation_has_a_case(cache_class):
    assert LIKES.missing_from(cache_class) == set()


@pytest.mark.rotate("table", "api", keep=["clicks_on_uncached_items-emoji-sqlite-async"])
@REACTIONS.parametrize("sync", "async")
def test_reactions(case, table, api, open_site):
    with open_site(table, api) as site:
        REACTIONS.run(case, site)


@pytest.mark.parametrize("cache_class", [Reactions, AsyncReactions])
def test_every_public_operation_of_reactions_has_a_case(cache_class):
    assert REACTIONS.missing_from(cache_class) == set()


@with_defaults
@LIKES.parametrize_once("sync", "async")
def test_likes_with_default_flushers_and_followed_sql(case, table, api, open_site):
    with open_site(table, api) as site:
        LIKES.run(case, site)


@with_defaults
@REACTIONS.parametrize_once("sync", "async")
def test_reactions_with_default_flushers_and_followed_sql(case, table, api, open_site):
    with open_site(table, api) as site:
        REACTIONS.run(case, site)


@with_defaults
@pytest.mark.parametrize("vendor", ["sqlite"])
def test_automatic_flusher_saves_each_click_once_although_sql_is_followed(open_site):
    """In the cases above, the flusher runs but no change becomes due."""
    with open_site(VOTE) as site:
        site.options["flush_delay"] = 0.01
        check = Checker(site)
        cases.click(check)
        repeat_until(lambda: not check.cache.backlog().items, "the flusher has saved the clicks")
        check.finish()


def test_control_new_operation_lacks_a_case():
    class Extended(Likes):
        def toggle(self): ...

    assert LIKES.missing_from(Extended) == {"toggle"}


@writers.parametrize
def test_writer(table, vendor, open_site):
    with open_site(table) as site:
        assert writers.used_by(site) == writers.expected(table, vendor)


@pytest.mark.explore
@pytest.mark.parametrize("vendor", ["sqlite", "postgres", "mariadb"])
def test_control_a_case_fails_without_each_condition(open_site):
    untested = conditions.untested([LIKES, REACTIONS], open_site)
    assert not untested, "\n".join(untested)
