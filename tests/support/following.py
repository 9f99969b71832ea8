"""Fixtures that decide whether like caches follow the SQL that a test writes."""

import pytest

from fencepost.likes import base

FOLLOW_WRITES = base.follow_writes


@pytest.fixture(autouse=True, scope="session")
def _leave_sql_unfollowed():
    """A test's own SQL usually stands for another program, whose writes no like cache sees."""
    base.follow_writes = lambda engine: None


@pytest.fixture
def followed_sql(monkeypatch):
    """Let this test's like caches follow SQLAlchemy's writes, as they do in an application."""
    monkeypatch.setattr(base, "follow_writes", FOLLOW_WRITES)
    monkeypatch.setattr("fencepost.likes.following.followers._followers", [])
