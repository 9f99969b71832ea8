"""Fixtures that hold automatic flushers, which would race a test's own flushes."""

import weakref

import pytest

from fencepost.journal import background


class EveryClient(weakref.WeakSet):
    def __contains__(self, client):
        return True


@pytest.fixture(autouse=True, scope="session")
def hold_automatic_flushers():
    background.held = EveryClient()


@pytest.fixture
def auto_flush(monkeypatch):
    """Let this test's like caches start their automatic flushers."""
    monkeypatch.setattr(background, "held", weakref.WeakSet())
    monkeypatch.setattr(background, "LAST_FLUSH_TIME", 60)
    yield
    background.stop_automatic()
