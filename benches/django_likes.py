"""Pages that name their likers, and the deletion of a user, beside Django's ORM."""

import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import psutil
from sqlalchemy import make_url

from benches import plans
from benches.peers import NotInstalled
from benches.rounds import Row, Settings, client_process, compare
from support.servers.mariadb import MariaDbProcess, has_mariadb
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess

_PEER = "Django-ORM"
_ENGINES = {"postgresql": "postgresql", "mysql": "mysql", "sqlite": "sqlite3"}


def pages(settings: Settings) -> Iterator[Row]:
    """Measure a page of 15 posts with their counts, the viewer's state and ten users each."""
    if not has_mariadb():
        raise NotInstalled("MariaDB is not installed")
    with (
        _postgres() as postgres,
        MariaDbProcess() as mariadb,
        tempfile.TemporaryDirectory() as home,
    ):
        databases = {
            "PostgreSQL": postgres.create_database,
            "MariaDB": mariadb.create_database,
            "SQLite": lambda: f"sqlite:///{tempfile.mkdtemp(dir=home)}/site.db",
        }
        for name, create in databases.items():
            checked = postgres if name == "PostgreSQL" else None
            for work, size in ("likes", 3), ("likes", 300), ("emoji", 3), ("emoji", 300):
                title = f"Page with names, {size} {work}, {name}"
                yield _measure(title, create, settings, checked, work=work, size=size)


def deletions(settings: Settings) -> Iterator[Row]:
    """Measure the deletion of a user, whose liked posts are all cached."""
    with _postgres() as postgres:
        for size in 100, 1000, 10_000:
            title = f"Deleting a user with {size:,} likes"
            yield _measure(title, postgres.create_database, settings, work="deletion", size=size)


def _postgres() -> PostgresProcess:
    if not has_postgres():
        raise NotInstalled("PostgreSQL is not installed")
    if sys.platform != "linux":
        raise NotInstalled("exact CPU times need Linux")
    return PostgresProcess(autovacuum="off", **plans.SETTINGS)


def _measure(
    title: str,
    create_database: Callable[[], str],
    settings: Settings,
    checked: PostgresProcess | None = None,
    **work: Any,
) -> Row:
    """Give each side a database of its own. With ``checked``, examine the plans of the ORM."""
    with ExitStack() as stack:
        server = stack.enter_context(ServerProcess(port=0, aof="everysec"))
        work |= {"url": server.url, "servers": [each.pid for each in psutil.Process().children()]}
        start = partial(client_process, "django_likes")
        sides = {
            side: stack.enter_context(
                start(side, None, work | {"database": _database_entry(create_database())})
            )
            for side in ("fencepost", _PEER)
        }
        row = compare(title, sides, settings.with_half_the_rounds())
        if checked:
            plans.check_plans(checked, partial(sides[_PEER], 0.05))
        return row


def _database_entry(text: str) -> dict[str, Any]:
    url = make_url(text)
    return {
        "ENGINE": f"django.db.backends.{_ENGINES[url.get_backend_name()]}",
        "NAME": url.database,
        "USER": url.username or "",
        "OPTIONS": dict(url.query),
        "CONN_MAX_AGE": None,
    }
