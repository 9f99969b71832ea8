"""One process of a small site: ``hosted_site.py web|worker REDIS_URL DATABASE_URL``.

A web process serves one request at a time. It reads each from a line of JSON, and prints the
response. At the end of its input it exits without running exit hooks, as a recycled worker can.
"""

import json
import logging
import os
import sys

import sqlalchemy as sa

from fencepost import Client, FencepostError
from fencepost.likes import SqlLikes

role, url, database = sys.argv[1:]
logging.basicConfig(level=logging.WARNING)
engine = sa.create_engine(database, pool_pre_ping=True)
metadata = sa.MetaData()
posts = sa.Table("posts", metadata, autoload_with=engine)
post_likes = sa.Table("post_likes", metadata, autoload_with=engine)
client = Client.from_url(url)
cache = client.cache("posts", ttl=3600)
store = SqlLikes(engine, item=posts.c.id, count=posts.c.like_count, likes=post_likes)
likes = client.likes("posts", store=store)
queue = client.jobs("mail")


@queue.job(name="notify")
def notify(user):
    logging.getLogger("site").warning("notified %s.", user)


@queue.job(name="digest")
def digest():
    return {}["misspelt"]


def page(post):
    def load():
        with engine.connect() as db:
            return db.scalar(sa.select(posts.c.version).where(posts.c.id == post))

    entry = cache.entry(post, load)
    likes.status(post, "ann")
    return {"version": entry.value, "status": entry.status}


def edit(post, version):
    with engine.begin() as db:
        db.execute(posts.update().where(posts.c.id == post).values(version=version))
    cache.invalidate(post)


def like(post, user):
    likes.like(post, user)
    notify.send(user)


def send_digest():
    digest.send()


VIEWS = {view.__name__: view for view in (page, edit, like, send_digest)}

with likes.flusher() if role == "web" else queue.worker():
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            response = VIEWS[name](*arguments) or {}
        except FencepostError as error:
            response = {"error": repr(error)}
        print(json.dumps(response), flush=True)
    os._exit(0)
