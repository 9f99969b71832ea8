"""A WSGI site that uses each feature while it is imported, as before a server forks.

``SITE`` holds the server's URL, the namespace and the database's URL, as JSON.
"""

import asyncio
import contextlib
import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import sqlalchemy as sa

from fencepost import AsyncClient, Client, RefreshRejected
from fencepost.cache import NearOptions
from fencepost.likes import SqlLikes

url, namespace, database = json.loads(os.environ["SITE"])
settings = {"namespace": namespace, "timeout": 30}
engine = sa.create_engine(database, pool_pre_ping=True)
metadata = sa.MetaData()
metadata.reflect(engine, only=["activities", "activities_likes"])
items = metadata.tables["activities"].c
store = SqlLikes(
    engine, item=items.id, count=items.like_count, likes=metadata.tables["activities_likes"]
)
client = Client.from_url(url, **settings)
async_client = AsyncClient.from_url(url, **settings)
profiles = client.cache("profiles")
near = client.cache("near", ttl=3600, near=NearOptions(ttl=3600))
likes = client.likes("posts", store=store)


@client.jobs("mail").job()
def welcome() -> None: ...


async def read_async():
    async with async_client:
        await async_client.cache("profiles").get("async", lambda: "loaded")


asyncio.run(read_async())
with ThreadPoolExecutor(1) as thread:
    thread.submit(likes.check).result()
likes.status(1)
welcome.send()
near.get("banner", lambda: "old")
with contextlib.suppress(RefreshRejected):  # This load lasts until its lease is due for a renewal.
    client.cache("slow", lease=0.3).get("report", lambda: time.sleep(0.15))
with client.lock("start-up"):
    profiles.get("start-up", lambda: "loaded")
threads_after_import = [thread.name for thread in threading.enumerate()]


def serve(user):
    with engine.connect() as connection:  # The worker's first call is not one of fencepost.
        row = connection.scalar(sa.select(sa.literal(user)))
    with client.lock(f"user {user}"):
        likes.like(1, user)
    return {
        "row": row,
        "profile": profiles.get(user, lambda: user),
        "job": welcome.send().id,
    }


def application(environ, start_response):
    user = environ["QUERY_STRING"]
    reply = serve(user) if user else {}
    reply["pid"] = os.getpid()
    reply["threads_after_import"] = threads_after_import
    start_response("200 OK", [])
    return [json.dumps(reply).encode()]
