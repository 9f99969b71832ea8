import pytest

from journal.events.drivers import DRIVERS
from journal.events.site import Site
from support.require import require
from support.servers.valkey import ServerProcess, find_binary


@pytest.fixture
def site(request, kind, driver, namespace):
    """A site with a new database, and a server of its own that an event may stop."""
    require("valkey", find_binary("valkey") is not None)
    url = request.getfixturevalue(f"{DRIVERS[driver].database}_url")
    with (
        ServerProcess("valkey") as server,
        Site(kind, DRIVERS[driver], url, server, namespace) as site,
    ):
        yield site
