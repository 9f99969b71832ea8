"""What releases have stored since 0.11.1: cached, pending and dead-lettered reactions."""

import contextlib
import enum
from collections import Counter

import sqlalchemy as sa

from fencepost.likes import LikeOptions, SqlLikes


class Mood(enum.Enum):
    GLAD = "g"
    SAD = "s"


KINDS = {
    "integer": (sa.SmallInteger, 1, -1),
    "boolean": (sa.Boolean, True, False),
    "enum": (sa.Enum(Mood), Mood.GLAD, Mood.SAD),
    "text": (sa.String(40), "👍", "0~a#b:1, c?%"),  # Each of these signs has a meaning in Redis.
}
SMALL, LARGE, PENDING, REJECTED = ITEMS = (1, 2, 3, 4)


class Forum:
    """Reactions with one type of kind. Only with text can a user have several on one topic."""

    def __init__(self, client, engine, name, ttl=3600):
        kind_type, self.up, self.down = KINDS[name]
        self.engine = engine
        self.multiple = name == "text"
        metadata = sa.MetaData()
        self.topics = sa.Table(
            f"{name}_topics", metadata, sa.Column("id", sa.Integer, primary_key=True)
        )
        self.table = sa.Table(
            f"{name}_reactions",
            metadata,
            sa.Column("topic", sa.ForeignKey(self.topics.c.id), primary_key=True),
            sa.Column("user_id", sa.Integer, primary_key=True),
            sa.Column("kind", kind_type, primary_key=self.multiple),
        )
        metadata.create_all(engine)
        store = SqlLikes(
            engine,
            item=self.topics.c.id,
            count=None,
            likes=self.table,
            liked_at=None,
            kind="kind",
            kinds=None if self.multiple else [self.up, self.down],
            multiple=self.multiple,
        )
        store.create_tables()
        options = LikeOptions(
            shards=1, ttl=ttl, max_age=ttl, auto_flush=False, dead_letter_after=0, load_timeout=60
        )
        self.reactions = client.reactions(name, store=store, options=options)

    @contextlib.contextmanager
    def _rejecting_writes(self):
        rows = {"INSERT": "NEW", "UPDATE": "OLD", "DELETE": "OLD"}
        with self.engine.begin() as connection:
            for verb, row in rows.items():
                connection.exec_driver_sql(
                    f"CREATE TRIGGER no_{verb} BEFORE {verb} ON {self.table} "
                    f"WHEN {row}.topic = {REJECTED} BEGIN SELECT RAISE(ABORT, 'closed'); END"
                )
        yield
        with self.engine.begin() as connection:
            for verb in rows:
                connection.exec_driver_sql(f"DROP TRIGGER no_{verb}")

    def _first_rows(self):
        """Odd users have voted up, and even ones down."""
        return [
            (item, user, self.up if user % 2 else self.down)
            for item in ITEMS
            for user in range(1, 150 if item == LARGE else 4)
        ]

    def _click(self, item):
        self.reactions.react(item, 1, self.down)
        self.reactions.unreact(item, 2)
        self.reactions.unreact(item, 3, self.up)
        self.reactions.react(item, 4, self.up)

    def _rows_after_clicks(self, *items):
        rows = {row for row in self._first_rows() if row[0] not in items}
        for item in items:
            rows |= {(item, 1, self.down), (item, 4, self.up)}
            if self.multiple:
                rows.add((item, 1, self.up))
        return rows

    def populate(self):
        with self.engine.begin() as connection:
            connection.execute(self.topics.insert(), [{"id": item} for item in ITEMS])
            connection.execute(self.table.insert().values(self._first_rows()))
        with self._rejecting_writes():
            self._click(REJECTED)
            assert self.reactions.drain(60) == 0
        self.reactions.preload(ITEMS)
        self._click(PENDING)

    def check(self):
        expected = self._rows_after_clicks(PENDING)
        self._check_pages(expected)
        assert self.reactions.stats()["misses"] == 0, "the release's cached items answer"
        assert self._saved_rows() == set(self._first_rows()), "the journal holds the rest"
        assert self.reactions.drain(60) == 0
        assert self._saved_rows() == expected

        added = {letter.user: letter.added for letter in self.reactions.dead_letters()}
        assert added == {1: {self.down}, 2: set(), 3: set(), 4: {self.up}}
        self.reactions.replay_dead_letters()
        assert self.reactions.drain(60) == 0
        assert self._saved_rows() == self._rows_after_clicks(PENDING, REJECTED)

        self._click(SMALL)  # The keys of new clicks must match the cached ones.
        self._check_pages(self._rows_after_clicks(PENDING, REJECTED, SMALL))
        assert self.reactions.drain(60) == 0
        assert not self.reactions.audit().differences

    def _check_pages(self, rows):
        for user in (1, 2, 3, 4, 149, 150):
            page = self.reactions.status_many(ITEMS, user)
            for item in ITEMS:
                votes = [(author, kind) for topic, author, kind in rows if topic == item]
                assert page[item].counts == Counter(kind for _, kind in votes)
                assert page[item].mine == {kind for author, kind in votes if author == user}

    def _saved_rows(self):
        with self.engine.connect() as connection:
            return set(map(tuple, connection.execute(self.table.select())))
