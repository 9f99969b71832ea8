"""A site turns on ``keep_totals`` while a process of release 1.2.0 still serves clicks."""

import sys

from likes.conftest import no_background_loads
from likes.reactions.conftest import make_site
from likes.sql.test_keep_totals import Forum, likes_and_votes
from support import preloaded
from support.process import bytecode
from support.releases import ALL_RELEASES, release_env

__all__ = ["make_site", "no_background_loads"]
OLD_PROCESS = """
import os, sys
import sqlalchemy as sa
import fencepost
from fencepost.likes import SqlLikes

url, namespace, database, votes = sys.argv[1:]
engine = sa.create_engine(database)
posts, rows = (sa.Table(name, sa.MetaData(), autoload_with=engine) for name in ("posts", "reactions"))
c = posts.c
tables = dict(item=c.id, count=c.total, likes=rows, like_item="item", like_user="who", liked_at=None)
options = dict(shards=1, auto_flush=False, load_timeout=60, trust_count=False)
client = fencepost.Client.from_url(url, namespace=namespace, defaults="1.0", timeout=30)
if votes == "True":
    tables.update(kind="kind", kinds=[1, -1], counts={1: c.ups, -1: c.downs}, score=c.score)
    cache = client.reactions("posts", store=SqlLikes(engine, **tables), **options)
    click = lambda post: cache.react(post, 8, 1).total
else:
    cache = client.likes("posts", store=SqlLikes(engine, **tables), **options)
    click = lambda post: cache.like(post, 8).count
print(cache.drain(60), click(1), click(3), flush=True)
os._exit(0)  # Its clicks stay pending.
"""


@likes_and_votes
def test_releases_save_each_others_clicks_and_lose_no_total(make_site, votes):
    site = make_site()
    forum = Forum(site, votes)
    cache = forum.open()
    cache.preload([1])
    forum.click(1, 7)
    arguments = site.server_url, cache.namespace, str(site.engine.url), str(votes)
    env = release_env(ALL_RELEASES["1.2.0"]) | bytecode()
    output = preloaded.SQL.check_output([sys.executable, "-c", OLD_PROCESS, *arguments], env=env)
    assert output.split() == [b"0", b"502", b"1"]
    assert forum.stored() == [501, 9000, 40]
    assert forum.shown() == [502, 9000, 1]  # The old process has cached the rows of post 3.
    cache.invalidate_all()
    assert forum.shown() == [502, 9000, 41]
    assert cache.drain(60) == 0
    assert forum.stored() == [502, 9000, 41]
