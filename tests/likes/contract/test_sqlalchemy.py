"""The contract of like caches and reaction caches, on SQLAlchemy."""

import pytest

from fencepost.likes import AsyncLikes, AsyncReactions, Likes, Reactions
from likes.contract.cases import LIKES
from likes.contract.reaction_cases import REACTIONS
from likes.contract.sqlalchemy_site import SqlAlchemySite


@LIKES.parametrize("sync", "async")
def test_likes(case, table, vendor, api, databases, server_url, namespace):
    with SqlAlchemySite(table, databases(vendor, table), api, server_url, namespace) as site:
        LIKES.run(case, site)


@pytest.mark.parametrize("cache_class", [Likes, AsyncLikes])
def test_every_public_operation_has_a_case(cache_class):
    assert LIKES.missing_from(cache_class) == set()


@REACTIONS.parametrize("sync", "async")
def test_reactions(case, table, vendor, api, databases, server_url, namespace):
    with SqlAlchemySite(table, databases(vendor, table), api, server_url, namespace) as site:
        REACTIONS.run(case, site)


@pytest.mark.parametrize("cache_class", [Reactions, AsyncReactions])
def test_every_public_operation_of_reactions_has_a_case(cache_class):
    assert REACTIONS.missing_from(cache_class) == set()


def test_control_new_operation_lacks_a_case():
    class Extended(Likes):
        def toggle(self): ...

    assert LIKES.missing_from(Extended) == {"toggle"}
