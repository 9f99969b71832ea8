"""The contract of a like cache, on Django. Its cases are in ``tests/likes/contract``."""

import contextlib
import secrets
from functools import partial

import pytest
from django.conf import settings
from django.test import override_settings

from fencepost.integrations.django import clients
from fencepost.integrations.django.likes import (
    AsyncModelLikes,
    AsyncModelReactions,
    ModelLikes,
    ModelReactions,
)
from integrations.django_project.contract.django_site import DjangoSite
from integrations.django_project.contract.edits import EDITS
from likes.contract import conditions, writers
from likes.contract.cases import LIKES
from likes.contract.database import databases
from likes.contract.reaction_cases import REACTIONS

__all__ = ["databases"]

APPS = [
    "fencepost.integrations.django",
    "django.contrib.contenttypes",
    "integrations.django_project.contract",
]
SQLITE = {
    "transaction_mode": "IMMEDIATE",
    "timeout": 60,
    "init_command": "PRAGMA synchronous = OFF",
}
with_defaults = pytest.mark.usefixtures("auto_flush", "followed_sql")


@pytest.fixture
def open_site(vendor, databases, configure, connect_database):
    """A function that opens a site with a namespace of its own."""
    configure(INSTALLED_APPS=APPS, MIGRATION_MODULES={"contenttypes": None})

    @contextlib.contextmanager
    def open_site(table, api="sync"):
        database = databases(vendor, table)
        connect_database(database.url, **(SQLITE if vendor == "sqlite" else {}))
        options = {"OPTIONS": {"namespace": f"t{secrets.token_hex(4)}"}}
        with (
            override_settings(FENCEPOST=settings.FENCEPOST | options),
            DjangoSite(table, database, api) as site,
        ):
            yield site
        for each in clients._clients.values():  # An offline site would go on probing.
            each.sync.close()

    return open_site


@pytest.fixture
def site(open_site, table, api):
    with open_site(table, api) as site:
        yield site


@pytest.mark.rotate(
    "table",
    "api",
    keep=[
        "clicks_on_uncached_items-vote-mariadb-atomic",
        "clicks_on_uncached_items-generic_int-postgres-async",
        "writes_by_other_code-soft-sqlite-async",
    ],
)
@LIKES.parametrize("sync", "async", "atomic")
def test_likes(case, site):
    LIKES.run(case, site)


@pytest.mark.parametrize("cache_class", [ModelLikes, AsyncModelLikes])
def test_every_public_operation_has_a_case(cache_class):
    assert LIKES.missing_from(cache_class) <= {"blocked_likes_of"}  # A step of forget_user().


@pytest.mark.rotate("table", "api", keep=["reads-emoji-sqlite-async", "lists-emoji-sqlite-async"])
@REACTIONS.parametrize("sync", "async", "atomic")
def test_reactions(case, site):
    REACTIONS.run(case, site)


@pytest.mark.parametrize("cache_class", [ModelReactions, AsyncModelReactions])
def test_every_operation_of_reactions_has_a_case(cache_class):
    assert REACTIONS.missing_from(cache_class) <= {"blocked_likes_of"}


@pytest.mark.rotate("table")
@EDITS.parametrize("sync")
def test_edits(case, site):
    EDITS.run(case, site)


@with_defaults
@LIKES.parametrize_once("sync", "async", "atomic")
def test_likes_with_default_flushers_and_followed_sql(case, site):
    LIKES.run(case, site)


@with_defaults
@REACTIONS.parametrize_once("sync", "async", "atomic")
def test_reactions_with_default_flushers_and_followed_sql(case, site):
    REACTIONS.run(case, site)


@writers.parametrize
def test_writer(table, vendor, open_site):
    with open_site(table) as site:
        assert writers.used_by(site) == writers.expected(table, vendor)


@pytest.mark.explore
@pytest.mark.parametrize("vendor", ["sqlite", "postgres"])
def test_control_a_case_fails_without_each_condition(open_site, vendor):
    contracts = [EDITS, LIKES, REACTIONS]
    untested = conditions.untested(contracts, partial(open_site, api="atomic"), vendor)
    assert not untested, "\n".join(untested)
