"""The contract of a like cache, on Django. Its cases are in ``tests/likes/contract``."""

import pytest

from fencepost.integrations.django.likes import (
    AsyncModelLikes,
    AsyncModelReactions,
    ModelLikes,
    ModelReactions,
)
from integrations.django_project.contract.django_site import DjangoSite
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


@pytest.fixture
def site(table, vendor, api, databases, configure, connect_database):
    configure(INSTALLED_APPS=APPS, MIGRATION_MODULES={"contenttypes": None})
    database = databases(vendor, table)
    connect_database(database.url, **(SQLITE if vendor == "sqlite" else {}))
    with DjangoSite(table, database, api) as site:
        yield site


@LIKES.parametrize("sync", "async", "atomic")
def test_likes(case, site):
    LIKES.run(case, site)


@pytest.mark.parametrize("cache_class", [ModelLikes, AsyncModelLikes])
def test_every_public_operation_has_a_case(cache_class):
    assert LIKES.missing_from(cache_class) <= {"blocked_likes_of"}  # A step of forget_user().


@REACTIONS.parametrize("sync", "async", "atomic")
def test_reactions(case, site):
    REACTIONS.run(case, site)


@pytest.mark.parametrize("cache_class", [ModelReactions, AsyncModelReactions])
def test_every_operation_of_reactions_has_a_case(cache_class):
    assert REACTIONS.missing_from(cache_class) <= {"blocked_likes_of"}
