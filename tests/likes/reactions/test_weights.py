"""Scores of kinds that are not their own value."""

import dataclasses
import enum
import pickle

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.likes import ReactionResult, ReactionStatus, WeightedResult, WeightedStatus


class Direction(enum.Enum):
    UP = "u"
    DOWN = "d"


SHAPES = {
    "boolean": (sa.Boolean, True, False),
    "text": (sa.String(9), "up", "down"),
    "zero is up": (sa.SmallInteger, 0, 1),
    "enum": (sa.Enum(Direction), Direction.UP, Direction.DOWN),
}


def open_votes(site, **store):
    return site.open(site.store(score=site.posts.c.score, **store))


@pytest.mark.parametrize(("kind_type", "up", "down"), SHAPES.values(), ids=SHAPES)
def test_statuses_the_column_and_repairs_use_the_weights(make_site, kind_type, up, down):
    site = make_site(kind_type=kind_type)
    votes = open_votes(site, weights={up: 1, down: -2})
    for user in (1, 2, 3):
        votes.react(1, user, up)
    result = votes.react(1, 3, down)
    assert isinstance(result, ReactionResult)
    assert (result.score, result.changed) == (0, True)
    votes.unreact(1, 2)
    for status in (votes.status(1), votes.status_many([1])[1]):
        assert (status.score, status.average) == (-1, -0.5)
    assert votes.drain(60) == 0
    assert site.columns(1) == (2, 0, 0, -1)
    assert votes.audit().differences == ()

    other = open_votes(site, weights={up: 5})  # The other kind weighs 0.
    assert other.status(1).score == 5
    assert other.repair(erase=True).differences
    assert site.columns(1) == (2, 0, 0, 5)


def test_without_weights_a_status_is_the_plain_class(make_site):
    votes = open_votes(make_site(kind_type=sa.Boolean))
    assert votes.react(1, 1, False) == ReactionResult({False: 1}, {False}, True)
    assert votes.status(1) == votes.status_many([1])[1] == ReactionStatus({False: 1}, set())
    assert dataclasses.asdict(votes.status(1)) == {"counts": {False: 1}, "mine": set()}
    assert votes.status(1).score == 0


@pytest.mark.parametrize(("kind_type", "up", "down"), SHAPES.values(), ids=SHAPES)
def test_weights_survive_copies_and_caches(make_site, kind_type, up, down):
    site = make_site(kind_type=kind_type)
    votes = open_votes(site, weights={up: 1, down: -1})
    result = votes.react(1, 1, down)
    votes.status(1).weights.clear()  # The dict belongs to the caller.
    status = votes.status(1, 1)
    assert (type(status), type(result)) == (WeightedStatus, WeightedResult)
    assert isinstance(result, WeightedStatus)
    for value in (status, result):
        assert pickle.loads(pickle.dumps(value)) == value
        assert dataclasses.replace(value, counts={down: 4}).score == -4

    loads = []

    def load(item: int) -> ReactionStatus:
        loads.append(item)
        return status

    for _ in range(2):  # The second client stands for another process.
        cached = site.client().cache("pages", ttl=600).cached("status:{item}")(load)
        assert cached(1) == cached(1) == status
        assert cached(1).score == -1
    assert loads == [1]
    typed = site.client().cache("typed", ttl=600, type=WeightedStatus)
    assert [typed.get("key", lambda: status).score for _ in range(2)] == [-1, -1]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"weights": [1, -1]}, "must be a dict"),
        ({"weights": {"up": 0.5}}, "the weight of 'up' must be an integer"),
        ({"weights": {1: 1}}, "kind must be str"),
        ({"weights": {"up": 1}, "kind": None}, "needs the kind column"),
        ({}, "set weights="),
    ],
)
def test_invalid_weights_are_refused(make_site, arguments, message):
    site = make_site(kind_type=sa.String(9))
    score = None if "kind" in arguments else site.posts.c.score
    with pytest.raises(Refused, match=message):
        site.store(score=score, **arguments)
