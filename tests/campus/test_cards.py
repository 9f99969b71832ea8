"""How the API represents an activity."""

from datetime import UTC, datetime

from fencepost.campus.api.activities import to_schema
from fencepost.campus.domain.activities import Activity
from fencepost.campus.service import Card


def test_like_fields_are_null_while_likes_are_unavailable():
    now = datetime.now(UTC)
    shown = to_schema(Card(Activity("Chess", "Lawn", now, 2, 1, now), None), "ann")
    assert (shown.title, shown.like_count, shown.liked) == ("Chess", None, None)
