"""A web worker that serves one request per line of its standard input.

Usage: web_worker.py SERVER_URL NAMESPACE DATABASE_URL [FLAG ...]

The flags are ``flusher``, ``keep_warm`` and ``no_auto_flush``.

A line is ``like ITEM USER`` or ``status ITEM USER``. With ``fork`` in front, a child process serves it.
"""

import contextlib
import multiprocessing
import sys

import sqlalchemy as sa

from fencepost import Client, FencepostError
from fencepost.likes import LikeOptions, SqlLikes

url, namespace, database, *flags = sys.argv[1:]
engine = sa.create_engine(database)
metadata = sa.MetaData()
metadata.reflect(engine, only=["activities", "activities_likes"])
items = metadata.tables["activities"].c
store = SqlLikes(
    engine, item=items.id, count=items.like_count, likes=metadata.tables["activities_likes"]
)
client = Client.from_url(url, namespace=namespace, timeout=30)
options = LikeOptions(keep_warm="keep_warm" in flags, auto_flush="no_auto_flush" not in flags)
likes = client.likes("posts", store=store, options=options)


def serve(method, item, user):
    try:
        getattr(likes, method)(int(item), user)
    except FencepostError as error:
        print(repr(error), flush=True)
    else:
        print("ok", flush=True)


with likes.flusher() if "flusher" in flags else contextlib.nullcontext():
    for line in sys.stdin:
        words = line.split()
        if words[0] == "fork":
            child = multiprocessing.get_context("fork").Process(target=serve, args=words[1:])
            child.start()
            child.join()
        else:
            serve(*words)
