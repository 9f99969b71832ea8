"""Every kind of journal. Each row meets every event of this folder."""

from dataclasses import dataclass

import pytest

from journal.events.django_processes import DjangoLikes, DjangoReactions
from journal.events.processes import Likes, Reactions, WriteBehind


@dataclass(frozen=True)
class Kind:
    """``value`` is what a click stores. With ``multiple``, it is part of the table's unique key."""

    name: str
    process: type
    value: int | str | None = None
    multiple: bool = False


KINDS = [
    Kind("likes", Likes),
    Kind("votes", Reactions, value=-1),
    Kind("emoji", Reactions, value="🎉", multiple=True),
    Kind("write-behind", WriteBehind, value="draft"),
    Kind("django-likes", DjangoLikes),
    Kind("django-votes", DjangoReactions, value=-1),
]


def every_kind(*drivers, once=(), that=None):
    """Run a test on each kind, with each of these ``DRIVERS`` that the kind supports.

    Args:
        drivers: The drivers for all kinds.
        once: Further drivers for the first kind only, because the kinds share their code for them.
        that: A flag of ``Process`` without which the test does not apply.
    """
    cases = [
        pytest.param(kind, driver, id=f"{kind.name}-{driver}")
        for kind in KINDS
        for driver in ((*drivers, *once) if kind is KINDS[0] else drivers)
        if kind.process.supports(driver) and (that is None or getattr(kind.process, that))
    ]
    return pytest.mark.parametrize(("kind", "driver"), cases)
