"""A site that likes item 1 as each user on its standard input, and drains on an empty line.

Usage: paired_site.py sqlalchemy|django|campus SERVER_URL NAMESPACE SQLITE_FILE

``!pause`` ends the site's lease, as a quiet minute does. After ``!late``, a like does not wait for the
check that follows. ``!careless`` turns off the protection of such a like, for a negative control.
"""

import asyncio
import contextlib
import math
import sys
from pathlib import Path

import sqlalchemy as sa

from fencepost import Client, ConfigMismatch
from fencepost.journal import protocol
from fencepost.likes import SqlLikes

kind, url, namespace, path = sys.argv[1:]


def with_sqlalchemy():
    from fencepost.campus.domain.tables import activities, activities_likes

    engine = sa.create_engine(f"sqlite:///{path}")
    store = SqlLikes(
        engine, item=activities.c.id, count=activities.c.like_count, likes=activities_likes
    )
    return Client.from_url(url, namespace=namespace, timeout=20).likes("activities", store=store)


def with_django():
    import django
    from django.conf import settings

    folder = Path(path).parent / "board"
    sys.path.insert(0, str(folder.parent))
    settings.configure(
        INSTALLED_APPS=["board", "fencepost.integrations.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": path}},
        FENCEPOST={
            "LOCATION": url,
            "OPTIONS": {"namespace": namespace, "timeout": 20},
            "LIKES": {"activities": {"MODEL": "board.Like", "ITEM": "activity"}},
        },
    )
    django.setup()
    from fencepost.integrations.django.likes import get_likes

    return get_likes("activities")


async def with_campus(stack):
    from fencepost.campus.settings import Settings
    from fencepost.campus.startup import open_campus

    options = {"url": url, "namespace": namespace, "database": f"sqlite:///{path}", "budget": 20}
    data = Path(path).parent / f"data-{url.encode().hex()[-20:]}-{Path(path).stem}"
    settings = Settings(data=data, flusher=False, desk=False, duties=False, **options)
    return (await stack.enter_async_context(open_campus(settings))).likes


def pause(likes):
    likes._owner.presence.renew_at = math.inf  # A regular renewal would race with the test.
    engine = sa.create_engine(f"sqlite:///{path}")
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE fencepost_lease SET expires_ms = 1")
    engine.dispose()
    lease = likes._owner.lease
    lease.pauses = True
    lease.cover(-math.inf)
    lease.take_use()
    lease._active_at = -math.inf


def late(_likes):
    from fencepost.journal.pairing import presence  # Earlier releases run this program too.

    presence.Presence.timeout = 0.0
    presence.Presence.renew_soon = lambda _: None


def careless(_likes):
    async def skip(*_):
        return ""

    protocol._keep_overtaken = skip


async def main():
    async def call(method, *args):
        return await (method(*args) if kind == "campus" else asyncio.to_thread(method, *args))

    async with contextlib.AsyncExitStack() as stack:
        if kind == "campus":
            likes = await with_campus(stack)
        else:
            likes = await asyncio.to_thread(globals()[f"with_{kind}"])
            await call(likes.check)
        while line := await asyncio.to_thread(sys.stdin.readline):
            line = line.strip()
            if line.startswith("!"):
                if line == "!pause":  # The next like must not need SQL, which has the new epoch.
                    await call(likes.preload, [1])
                globals()[line[1:]](likes)
            else:
                await (call(likes.like, 1, line) if line else call(likes.drain, 60))
            print("done", flush=True)


try:
    asyncio.run(main())
except ConfigMismatch as error:
    print(error, flush=True)
