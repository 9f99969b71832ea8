"""Answers with votes and emoji, and users who remember what was acknowledged to them."""

import random
from collections import Counter, defaultdict

import sqlalchemy as sa

from fencepost.likes import ReactionStatus, SqlLikes

ITEMS = (1, 2, 3, 4)
USERS = (1, 2, 3)
KINDS = {"votes": (1, -1), "emoji": ("eyes", "heart", "tada")}

metadata = sa.MetaData()
answers = sa.Table(
    "answers",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    *(sa.Column(name, sa.Integer, default=0) for name in ("votes", "emoji", "score")),
)


def _store(name, kind_type, multiple, **arguments):
    table = sa.Table(
        name,
        metadata,
        sa.Column("answer_id", sa.ForeignKey(answers.c.id), primary_key=True),
        sa.Column("user_id", sa.Integer, primary_key=True),
        sa.Column("kind", kind_type, primary_key=multiple),
    )
    return {
        "item": answers.c.id,
        "count": answers.c[name],
        "likes": table,
        "like_user": "user_id",
        "liked_at": None,
        "kind": "kind",
        "kinds": KINDS[name],
        "multiple": multiple,
        **arguments,
    }


STORES = {
    "votes": _store("votes", sa.Integer, False, score=answers.c.score),
    "emoji": _store("emoji", sa.String(20), True),
}
"""The arguments of ``SqlLikes`` for each table."""


def create(engine):
    metadata.create_all(engine)
    SqlLikes(engine, **STORES["votes"]).create_tables()
    with engine.begin() as connection:
        connection.execute(answers.insert(), [{"id": item} for item in ITEMS])


def saved(connection, table, item):
    """Return each user's kinds in SQL, and check that the item's columns match them."""
    rows = connection.execute(metadata.tables[table].select().filter_by(answer_id=item)).all()
    answer = connection.execute(answers.select().filter_by(id=item)).one()
    assert getattr(answer, table) == len(rows)
    if table == "votes":
        assert answer.score == sum(row.kind for row in rows)
    kinds = defaultdict(set)
    for row in rows:
        kinds[row.user_id].add(row.kind)
    return dict(kinds)


class Crowd:
    """Clicks in a fixed random order, and checks every reply."""

    def __init__(self, cache, engine, table):
        self.cache = cache
        self._engine = engine
        self._table = table
        self._kinds = {item: {user: set() for user in USERS} for item in ITEMS}
        self._random = random.Random(0)

    def click(self, times=30, **options):
        for _ in range(times):
            item, user, kind = map(self._random.choice, (ITEMS, USERS, KINDS[self._table]))
            mine = self._kinds[item][user]
            if kind in mine:
                result = self.cache.unreact(item, user, kind, **options)
                mine.remove(kind)
            else:
                result = self.cache.react(item, user, kind, **options)
                if self._table == "votes":
                    mine.clear()
                mine.add(kind)
            assert ReactionStatus(result.counts, result.mine) == self._status(item, user)

    def assert_visible(self):
        for user in USERS:
            expected = {item: self._status(item, user) for item in ITEMS}
            assert self.cache.status_many(ITEMS, user) == expected

    def assert_saved(self):
        self.assert_visible()
        assert self.cache.drain(60) == 0
        with self._engine.connect() as connection:
            for item, users in self._kinds.items():
                expected = {user: kinds for user, kinds in users.items() if kinds}
                assert saved(connection, self._table, item) == expected
        assert self.cache.audit().differences == ()
        self.assert_visible()

    def _status(self, item, user):
        counts = Counter(kind for kinds in self._kinds[item].values() for kind in kinds)
        listed = {kind: counts[kind] for kind in KINDS[self._table]}
        return ReactionStatus(listed, self._kinds[item][user])
