"""A site that likes item 1 as each user on its standard input, and drains on an empty line.

Usage: paired_site.py sqlalchemy|django|campus SERVER_URL NAMESPACE SQLITE_FILE
"""

import asyncio
import contextlib
import sys
from pathlib import Path

import sqlalchemy as sa

from fencepost import Client, ConfigMismatch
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
            await (call(likes.like, 1, line.strip()) if line.strip() else call(likes.drain, 60))
            print("done", flush=True)


try:
    asyncio.run(main())
except ConfigMismatch as error:
    print(error, flush=True)
