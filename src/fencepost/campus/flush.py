"""The likes of a campus without serving it: for flusher processes, audits and repairs."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from fencepost.campus.connections import open_client, open_likes, open_store
from fencepost.campus.domain.tables import open_engine
from fencepost.errors import Refused

if TYPE_CHECKING:
    from fencepost.campus.settings import Settings
    from fencepost.likes import AsyncLikes


@contextlib.asynccontextmanager
async def likes_of(settings: Settings) -> AsyncIterator[AsyncLikes]:
    """Open the likes of a campus that is there; the database is asked by who needs it.

    Raises:
        Refused: There is none where the settings say.
        FencepostError: The like server or the database does not answer.
    """
    # Never made here: in a new database, likes that wait for another one would be lost.
    for part, path in (
        (settings.url, settings.server_dir),
        (settings.database, settings.sqlite_path),
    ):
        if part is None and not path.exists():
            raise Refused(
                f"there is no campus in {settings.data}: {path.name} is missing. For likes of your own "
                "give --app package.module:name"
            )
    engine = open_engine(settings)
    try:
        async with open_client(settings) as client:
            yield open_likes(client, open_store(engine), embedded=settings.url is None)
    finally:
        engine.dispose()
