"""A pytest plugin that isolates a whole Django project, for use with pytest-django.

Enable it with ``addopts = -p fencepost.testing.django.plugin``. It isolates before pytest collects
the tests, so it also covers imports, migrations and class-level data.
"""

import contextlib
from collections.abc import Iterator
from typing import Final

import pytest

from fencepost.testing.django import Isolation, allow_missing_url, keep_likes_pending

_ISOLATION: Final = pytest.StashKey[Isolation]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--pending-likes``."""
    parser.addoption(
        "--pending-likes",
        action="store_true",
        help="Keep the likes of each test pending until drain().",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Let apps and conftest files create their clients, even if the settings have no URL."""
    _enter(early_config, allow_missing_url())


def pytest_sessionstart(session: pytest.Session) -> None:
    """Start the temporary server. Each xdist worker has its own."""
    session.config.stash[_ISOLATION] = _enter(session.config, Isolation())


@pytest.fixture(autouse=True)
def fencepost_django(pytestconfig: pytest.Config) -> Iterator[Isolation]:
    """The run's ``Isolation``. Its server is empty at the start of each test."""
    isolation = pytestconfig.stash[_ISOLATION]
    isolation.reset()
    with keep_likes_pending() if pytestconfig.option.pending_likes else contextlib.nullcontext():
        yield isolation
    isolation.reset()  # The next class's data must not meet this test's cache entries.


def _enter[T](config: pytest.Config, manager: contextlib.AbstractContextManager[T]) -> T:
    """Enter a context manager until pytest exits."""
    stack = contextlib.ExitStack()
    config.add_cleanup(stack.close)
    return stack.enter_context(manager)
