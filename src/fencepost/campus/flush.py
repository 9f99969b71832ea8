"""Opens an installation's likes without serving HTTP, for the ``fencepost likes`` commands."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from sqlalchemy.exc import DBAPIError

from fencepost.campus.connections import open_client, open_likes, open_store, stored_shards
from fencepost.campus.domain.tables import open_engine
from fencepost.campus.logs import log
from fencepost.errors import Refused
from fencepost.server.format import check_format

if TYPE_CHECKING:
    from fencepost.campus.settings import Settings
    from fencepost.likes import AsyncLikes


@contextlib.asynccontextmanager
async def likes_of(settings: Settings) -> AsyncIterator[AsyncLikes]:
    """Open the likes of an existing installation.

    Raises:
        Refused: The data directory holds no installation.
    """
    # Never create one here: likes that belong to another database would be lost in a new one.
    for url, path in (
        (settings.url, settings.server_dir),
        (settings.database, settings.sqlite_path),
    ):
        if url is None and not path.exists():
            raise Refused(
                f"there is no campus in {settings.data}: {path.name} is missing. For your own likes, "
                "pass --app package.module:name"
            )
    check_format(settings.data)
    engine = open_engine(settings)
    try:
        try:
            shards = stored_shards(engine, settings.namespace)
        except DBAPIError as error:  # The backlog matters most while the database is down.
            log.warning("assuming the default number of shards: %s", error.orig)
            shards = None
        async with open_client(settings) as client:
            yield open_likes(
                client, open_store(engine), embedded=settings.url is None, shards=shards
            )
    finally:
        engine.dispose()
