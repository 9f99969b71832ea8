"""What release 1.5.0 stored in journal format 1: pending likes, a dead letter and cached hashes."""

import sqlalchemy as sa

from fencepost.likes import LikeOptions, SqlLikes

SAVED = {(1, 1), (1, 2), (2, 1), (3, 1)}
PENDING_LIKES = {(1, 3), (4, 1), (4, 2)}
PENDING_UNLIKES = {(1, 2), (2, 1)}
REJECTED = (3, 9)
ITEMS = (1, 2, 3, 4, 5)
metadata = sa.MetaData()
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("hearts", sa.Integer, nullable=False),
)
hearts = sa.Table(
    "hearts",
    metadata,
    sa.Column("post", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
)


class Blog:
    """A like cache with two shards, and no flusher."""

    def __init__(self, client, engine, ttl=3600):
        self.client = client
        self.engine = engine
        metadata.create_all(engine)
        store = SqlLikes(engine, item=posts.c.id, count=posts.c.hearts, likes=hearts, liked_at=None)
        store.create_tables()
        options = LikeOptions(
            shards=2, ttl=ttl, max_age=ttl, auto_flush=False, dead_letter_after=0, load_timeout=60
        )
        self.likes = client.likes("posts", store=store, options=options)

    def formats(self):
        records = self.client.command("KEYS", "*}:E")
        return {self.client.command("HGET", record, "v") for record in records}

    def hashes(self):
        """Return the keys in which format 1 caches its items."""
        return self.client.command("KEYS", "*}:H:*")

    def check(self):
        expected = (SAVED | PENDING_LIKES) - PENDING_UNLIKES
        assert self._saved_rows() == SAVED, "the journal holds the rest"
        self._check_pages(expected)
        assert self.likes.drain(60) == 0
        assert self._saved_rows() == expected
        assert [(letter.item, letter.user) for letter in self.likes.dead_letters()] == [REJECTED]
        assert self.likes.replay_dead_letters() == 1
        assert self.likes.drain(60) == 0
        assert self._saved_rows() == expected | {REJECTED}
        self._check_pages(expected | {REJECTED})
        assert not self.likes.audit().differences

    def _check_pages(self, rows):
        for user in (1, 2, 3, 9):
            for item, status in self.likes.status_many(ITEMS, user).items():
                assert status.liked == ((item, user) in rows)
                assert status.count == sum(post == item for post, _ in rows)

    def _saved_rows(self):
        with self.engine.connect() as connection:
            return set(map(tuple, connection.execute(hearts.select())))
