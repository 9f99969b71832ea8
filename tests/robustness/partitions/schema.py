"""The tables of the sites."""

import sqlalchemy as sa

from fencepost.jobs import outbox
from fencepost.likes import SqlLikes
from fencepost.sql.gate import SqlGate
from support.worlds import reactions

POSTS = {"likes": 1, "committed likes": 2}
ANSWERS = {"votes": ("votes", 1), "committed votes": ("votes", 2), "emoji": ("emoji", 3)}
"""The table and the item of each feature with reactions."""

metadata = sa.MetaData()
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("like_count", sa.Integer, nullable=False, default=0),
)
likes = sa.Table(
    "likes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
)
drafts = sa.Table(
    "drafts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("body", sa.String(20)),
)
LIKE_TABLES = {"item": posts.c.id, "count": posts.c.like_count, "likes": likes, "liked_at": None}


def create(engine):
    metadata.create_all(engine)
    SqlLikes(engine, **LIKE_TABLES).create_tables()
    SqlGate(engine).create_tables()
    reactions.create(engine)
    outbox.create_tables(engine)
    with engine.begin() as connection:
        connection.execute(posts.insert(), [{"id": post} for post in POSTS.values()])


def save_drafts(connection, gate, batch):
    for entry in gate.admit(connection, batch):
        update = drafts.update().where(drafts.c.id == int(entry.key)).values(body=entry.value)
        if not connection.execute(update.execution_options(fencepost_check_rows=False)).rowcount:
            connection.execute(drafts.insert().values(id=int(entry.key), body=entry.value))


def read(engine):
    """Return the saved values of each feature, and check that the counts match the rows."""
    with engine.connect().execution_options(isolation_level="REPEATABLE READ") as connection:
        saved = {"write-behind": dict(connection.execute(drafts.select()).all())}
        counts = dict(connection.execute(posts.select()).all())
        for feature, post in POSTS.items():
            users = connection.scalars(sa.select(likes.c.user_id).where(likes.c.post_id == post))
            saved[feature] = dict.fromkeys(users, True)
            assert counts[post] == len(saved[feature])
        for feature, (table, answer) in ANSWERS.items():
            saved[feature] = reactions.saved(connection, table, answer)
    return saved
