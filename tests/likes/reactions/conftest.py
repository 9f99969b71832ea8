import contextlib

import pytest

from likes.reactions.site import Site


@pytest.fixture
def make_site(server_url, namespace, sqlite_url, no_background_loads):
    """A function that takes the arguments of ``Site``. The default database is SQLite."""
    with contextlib.ExitStack() as stack:

        def make(url=sqlite_url, **table):
            return stack.enter_context(Site(url, server_url, namespace, **table))

        yield make
