"""A site's own statements stay on SQLAlchemy's path for engines without connection events."""

import json
import sys

import sqlalchemy as sa

from fencepost._libraries.sqlalchemy import events
from support import preloaded

SITE = """
import json, sys
import sqlalchemy as sa
from sqlalchemy import orm
from fencepost import Client
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from fencepost.jobs import outbox
from fencepost.likes import SqlLikes

class Base(orm.DeclarativeBase): ...
class Post(Base):
    __tablename__ = "post"
    id = sa.Column(sa.Integer, primary_key=True)
class Like(Base):
    __tablename__ = "post_like"
    post_id = sa.Column(sa.ForeignKey("post.id"), primary_key=True)
    user_id = sa.Column(sa.Integer, primary_key=True)

def is_slow():
    with engine.connect() as connection:
        return bool(engine._has_events or connection._has_events)

url, namespace, database = sys.argv[1:]
engine = sa.create_engine(database)
Base.metadata.create_all(engine)
with Client.from_url(url, namespace=namespace, timeout=60) as client:
    cache = client.cache("posts")
    store = SqlLikes(engine, item=Post.id, likes=Like, count=None, liked_at=None)
    store.create_tables()
    outbox.create_tables(engine)
    likes = client.likes("posts", store=store)
    with orm.Session(engine) as session, session.begin():
        cache.write_through(1, 1, lambda id: session.execute(sa.insert(Post).values(id=id)))
        invalidate_on_commit(session, cache, 2)
    likes.like(1, 7, durability="committed")
    with engine.begin() as connection:
        cache.get(2, lambda: connection.scalar(sa.select(Post.id)), session=connection)
        connection.execute(sa.delete(Like).filter_by(user_id=8))
    seen = {"site": is_slow()}
    sa.event.listen(sa.Engine, "after_execute", lambda *_: None)
    print(json.dumps(seen | {"control": is_slow()}))
engine.dispose()
"""


def test_site_with_a_cache_and_likes_stays_on_the_fast_path(server_url, namespace, tmp_path):
    command = [sys.executable, "-c", SITE, server_url, namespace, f"sqlite:///{tmp_path}/site.db"]
    is_slow = json.loads(preloaded.Preloaded("sqlalchemy.orm").check_output(command))
    assert is_slow == {"site": False, "control": True}


def test_feature_can_start_to_listen_during_a_statement(monkeypatch):
    seen = []

    def import_a_feature(*_):
        events.before_statement(lambda _context, statement: seen.append(statement))

    with sa.create_engine("sqlite://", poolclass=sa.NullPool).connect() as connection:
        monkeypatch.setattr(events, "_statement_listeners", [import_a_feature])
        assert connection.exec_driver_sql("SELECT 7").scalar() == 7
    assert "SELECT 7" in seen
