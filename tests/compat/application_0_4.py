"""What releases have stored since 0.4.0: cached likers, dead letters, and jobs that wait."""

import sqlalchemy as sa

from compat.application import DECADE
from fencepost.cache import Unsaveable
from fencepost.jobs import Backoff
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.testing import DueJobs

READERS = {1: set(), 2: {7}, 3: set(range(150))}
metadata = sa.MetaData()
books = sa.Table(
    "books",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("stars", sa.Integer, nullable=False),
)
stars = sa.Table(
    "stars",
    metadata,
    sa.Column("book", sa.Integer, primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
)


class Library:
    """Until ``repaired`` is set, its saves and jobs fail."""

    def __init__(self, client, engine, ttl=3600):
        self.engine = engine
        self.repaired = False
        self.saved = {}
        self.printed = []
        metadata.create_all(engine)
        store = SqlLikes(
            engine,
            item=books.c.id,
            count=books.c.stars,
            likes=stars,
            like_item="book",
            liked_at=None,
        )
        store.create_tables()
        options = LikeOptions(shards=2, ttl=ttl, max_age=ttl)
        self.likes = client.likes("books", store=store, options=options)
        notes = client.cache("notes", ttl=ttl, shards=1, on_down="raise")
        self.notes = notes.behind(self._save, gate=None)
        self.queue = client.jobs("printer")
        slow = Backoff(DECADE, cap=DECADE, jitter=0)
        self.retried = self.queue.job(name="retried", backoff=slow, key=str)(self._print)
        self.fatal = self.queue.job(name="fatal", retries=0)(self._print)
        self.debounced = self.queue.job(name="debounced", key=len, debounce=DECADE)(self._print)

    def _save(self, batch):
        if not self.repaired:
            raise Unsaveable("no room")
        self.saved |= {entry.key: entry.value for entry in batch}

    def _print(self, text: str) -> None:
        if not self.repaired:
            raise OSError("no paper")
        self.printed.append(text)

    def populate(self):
        with self.engine.begin() as connection:
            for book, users in READERS.items():
                connection.execute(books.insert().values(id=book, stars=len(users)))
                for user in users:
                    connection.execute(stars.insert().values(book=book, user_id=user))
        self.likes.preload(list(READERS))
        self.likes.status_many(list(READERS), 7)
        self.notes.set("margin", "é")
        self.notes.drain()
        self.retried.send("receipt")
        self.fatal.send("label")
        self.debounced.send("draft 1")
        self.debounced.send("draft 2")
        DueJobs(self.queue).run_due()

    def check(self):
        self.repaired = True
        for user in (0, 7, 149, 150):
            page = self.likes.status_many(list(READERS), user)
            for book, users in READERS.items():
                assert (page[book].liked, page[book].count) == (user in users, len(users))
        assert self.likes.unlike(3, 7).count == 149
        self.likes.drain()
        assert not self.likes.audit().differences

        self.notes.replay_dead_letters()
        self.notes.drain()
        assert self.saved == {"margin": "é"}

        (dead,) = self.queue.dead.list()
        assert "no paper" in dead.reason
        self.queue.dead.replay(dead.id)
        self.retried.send("receipt")  # Its key is still taken.
        DueJobs(self.queue).advance(seconds=2 * DECADE)
        assert sorted(self.printed) == ["draft 2", "label", "receipt"]
