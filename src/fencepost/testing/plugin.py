"""Pytest fixtures for a private server, clients, a database, a proxy and the explorer.

The fixtures work in plain tests and under anyio or pytest-asyncio. Each pytest process starts its
own server, which stops even if the process is killed. ``FENCEPOST_URL`` is never used. Tests share
the server and are isolated by namespace, so no data is deleted between them. The clients of
``fencepost_attach`` keep their namespaces, so they get a second server that is emptied for each test.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Protocol, TypedDict, Unpack

import pytest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from sqlalchemy import Engine

    from fencepost import AsyncClient, Client
    from fencepost.likes import LikeStore
    from fencepost.server import EmbeddedServer
    from fencepost.testing import Progress, Report, Scenario, ScratchServer
    from fencepost.testing.proxy import Proxy

# Pytest loads this plugin in every run, so each fixture imports what it needs.


@pytest.fixture(scope="session")
def fencepost_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedServer]:
    """An embedded server for this test run, or for this worker under xdist.

    Connect any client to its ``url``. It keeps its append-only file in a temporary directory.
    """
    from fencepost.server import start

    with start(tmp_path_factory.mktemp("fencepost-server")) as server:
        yield server


@pytest.fixture
def fencepost_namespace() -> str:
    """A key namespace that is unique to this test."""
    return f"t{secrets.token_hex(5)}"


@pytest.fixture
def fencepost_client(
    fencepost_server: EmbeddedServer, fencepost_namespace: str
) -> Iterator[AsyncClient]:
    """An ``AsyncClient`` in this test's namespace, closed after the test."""
    from fencepost import AsyncClient
    from fencepost.testing.attach import close

    # A sync fixture works with any async plugin. The client connects in the event loop that first
    # uses it and can be closed from another loop.
    client = AsyncClient.from_url(fencepost_server.url, namespace=fencepost_namespace)
    yield client
    close(client)


@pytest.fixture
def fencepost_sync_client(
    fencepost_server: EmbeddedServer, fencepost_namespace: str
) -> Iterator[Client]:
    """A ``Client`` in this test's namespace, closed after the test."""
    from fencepost import Client

    with Client.from_url(fencepost_server.url, namespace=fencepost_namespace) as client:
        yield client


class Attach(Protocol):
    """The type of the ``fencepost_attach`` fixture."""

    def __call__(
        self, client: Client | AsyncClient, /, *, stores: Mapping[str, LikeStore] | None = None
    ) -> None:
        """Attach a client. ``stores`` replaces the stores of its like and reaction caches, by name."""


@pytest.fixture(scope="session")
def _fencepost_attach_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    from fencepost.server import start

    with start(tmp_path_factory.mktemp("fencepost-attached")) as server:
        yield server.url


@pytest.fixture(scope="session")
def fencepost_session_attach(_fencepost_attach_url: str) -> Iterator[Attach]:
    """The function of ``fencepost_attach``, for fixtures with a wider scope than one test.

    Use it if such a fixture starts the application. It does not empty the server between tests.
    """
    from fencepost.testing.attach import attach, close

    attached: set[Client | AsyncClient] = set()

    def run(
        client: Client | AsyncClient, /, *, stores: Mapping[str, LikeStore] | None = None
    ) -> None:
        attach(client, _fencepost_attach_url, stores or {})
        attached.add(client)

    yield run
    for client in attached:
        close(client)


@pytest.fixture
def fencepost_attach(_fencepost_attach_url: str, fencepost_session_attach: Attach) -> Attach:
    """A function that points an existing client at an empty test server.

    Its caches, locks, likes and jobs start each test empty. The client never returns to its own
    server, so background work that outlives a test cannot reach that server either.
    """
    from fencepost import Client

    with Client.from_url(_fencepost_attach_url, timeout=60) as administrator:
        administrator.command("FLUSHALL")
    return fencepost_session_attach


@pytest.fixture
def fencepost_database(tmp_path: Path) -> Iterator[Engine]:
    """A thread-safe SQLAlchemy ``Engine`` on a new SQLite file in WAL mode."""
    try:
        from fencepost.testing.database import open_sqlite
    except ImportError:
        pytest.fail("fencepost_database needs SQLAlchemy; install the 'sql' extra", pytrace=False)
    engine = open_sqlite(tmp_path / "fencepost.sqlite3")
    yield engine
    engine.dispose()


@pytest.fixture
def fencepost_proxy(fencepost_server: EmbeddedServer) -> Iterator[Proxy]:
    """A ``Proxy`` in front of the server that delays or drops traffic on demand.

    Connect the client under test to ``fencepost_proxy.url``.
    """
    from fencepost.testing.proxy import Proxy

    with Proxy(fencepost_server.url) as proxy:
        yield proxy


class ExploreOptions(TypedDict, total=False):
    """Keyword arguments that are passed on to ``fencepost.testing.explore``."""

    limit: int
    walks: int
    seed: int
    endings: bool
    progress: Callable[[Progress], None] | None


class Explore(Protocol):
    """The type of the ``fencepost_explore`` fixture."""

    def __call__(
        self, scenario: Scenario, /, *, check: bool = True, **options: Unpack[ExploreOptions]
    ) -> Report:
        """Explore a scenario and raise ``Found`` for a violation, unless ``check`` is false."""


@pytest.fixture(scope="session")
def _fencepost_scratch() -> Iterator[ScratchServer]:
    from fencepost.testing import ScratchServer

    with ScratchServer() as server:
        yield server


@pytest.fixture
def fencepost_explore(_fencepost_scratch: ScratchServer) -> Explore:
    """A function that explores a scenario and fails the test if it finds a violation."""
    from fencepost.testing import explore

    def run(
        scenario: Scenario, /, *, check: bool = True, **options: Unpack[ExploreOptions]
    ) -> Report:
        __tracebackhide__ = True
        report = explore(scenario, server=_fencepost_scratch, **options)
        return report.check() if check else report

    return run
