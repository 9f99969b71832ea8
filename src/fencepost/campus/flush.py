"""Opens an installation's likes without serving HTTP, for the ``fencepost likes`` commands."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from fencepost.campus.connections import open_client, open_likes, open_store
from fencepost.campus.domain.tables import open_engine
from fencepost.errors import Refused
from fencepost.server.format import check_format

if TYPE_CHECKING:
    from fencepost.campus.settings import Settings
    from fencepost.likes import AsyncLikes


@contextlib.asynccontextmanager
async def likes_of(settings: Settings) -> AsyncIterator[AsyncLikes]:
    """Open the likes of an existing installation. Connections are made on first use.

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
        async with open_client(settings) as client:
            yield open_likes(client, open_store(engine), embedded=settings.url is None)
    finally:
        engine.dispose()
