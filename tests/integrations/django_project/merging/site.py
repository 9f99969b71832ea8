"""A site that runs the code of ``docs/merging-likes.md``, with SQLAlchemy or with Django."""

import datetime as dt
import re
from collections import Counter
from pathlib import Path
from types import ModuleType

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase

PAGE = Path(__file__).parents[4] / "docs/merging-likes.md"
LONG_AGO = dt.datetime(2020, 1, 1)
POSTS = range(1, 7)


class Base(DeclarativeBase):
    pass


class Post(Base):
    """The same table as that of the Django model."""

    __tablename__ = "merging_post"
    id = sa.Column(sa.Integer, primary_key=True)
    like_count = sa.Column(sa.Integer, default=0)
    ups = sa.Column(sa.Integer, default=0)
    downs = sa.Column(sa.Integer, default=0)
    score = sa.Column(sa.Integer, default=0)


class Like(Base):
    """Unlike the Django model, this has no unique key."""

    __tablename__ = "merging_like"
    id = sa.Column(sa.Integer, primary_key=True)
    post_id = sa.Column(sa.ForeignKey(Post.id), nullable=False, index=True)
    user_id = sa.Column(sa.String(20), nullable=False, index=True)
    value = sa.Column(sa.SmallInteger, nullable=False, default=1)
    liked_at = sa.Column(sa.DateTime)


LEDGER = sa.Table(
    "ledger",
    Base.metadata,
    sa.Column("post_id", sa.Integer),
    sa.Column("user_id", sa.String(20)),
    sa.Column("points", sa.Integer),
    sa.Column("notifies", sa.Integer),
)
"""The hook's totals, as one row for each change that it is given."""


def published_code(orm, votes):
    """Return the page's blocks that a site with this ORM would copy."""
    blocks = re.findall(r"```py\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    wait, *merges, guests = blocks
    merge, for_votes = merges[:2] if orm == "sqlalchemy" else merges[2:]
    return "\n".join([wait, merge, for_votes if votes else "", guests])


class Site:
    """A vote is 1 or -1, and both are a like on a site without votes. 0 withdraws it."""

    def __init__(self, orm, votes, engine):
        self.orm = orm
        self.votes = votes
        self.engine = engine
        self.during_next_flush = []
        self.recipes = ModuleType("recipes")
        self.recipes.update_totals = self.update_totals
        self.recipes.engine = engine

    def install(self, likes, post_model, like_model):
        self.likes = likes
        vars(self.recipes).update(likes=likes, Post=post_model, Like=like_model)
        self.load(published_code(self.orm, self.votes))

    def load(self, code):
        exec(code, vars(self.recipes))

    def update_totals(self, connection, added, removed, notify=False):
        for changes, step in (added, 1), (removed, -1):
            for post, user, *kind in changes:
                points = step * (kind[0] if self.votes else 1)
                notifies = int(notify and step == 1)
                insert = f"INSERT INTO ledger VALUES ({post}, '{user}', {points}, {notifies})"
                if self.orm == "sqlalchemy":
                    connection.exec_driver_sql(insert)
                else:
                    with connection.cursor() as cursor:
                        cursor.execute(insert)

    def on_flush(self, connection, added, removed):
        self.update_totals(connection, added, removed, notify=True)
        if self.during_next_flush:
            self.during_next_flush.pop()()

    def value(self, vote):
        return vote if self.votes else abs(vote)

    def seed(self, votes):
        """Insert old rows with their counts and totals, and cache them."""
        rows = [
            {"post_id": post, "user_id": user, "value": self.value(vote), "liked_at": LONG_AGO}
            for (post, user), vote in votes.items()
        ]
        with self.engine.begin() as db:
            db.execute(sa.insert(Post), [{"id": post} for post in POSTS])
            db.execute(sa.insert(Like), rows)
            db.execute(sa.insert(LEDGER), [row | {"points": row["value"]} for row in rows])
        self.likes.repair()
        self.likes.preload(POSTS)

    def click(self, post, user, vote):
        if not self.votes:
            self.likes.set(post, user, liked=bool(vote))
        elif vote:
            self.likes.react(post, user, vote)
        else:
            self.likes.unreact(post, user)

    def read(self, query):
        with self.engine.connect() as db:
            return db.execute(query).all()

    def new_likes(self):
        """Return the likes with a new time, and those that have sent a notification."""
        new = sa.select(Like.post_id, Like.user_id).where(Like.liked_at > dt.datetime(2021, 1, 1))
        notified = sa.select(LEDGER.c.post_id, LEDGER.c.user_id).where(LEDGER.c.notifies == 1)
        return set(map(tuple, self.read(new))), set(map(tuple, self.read(notified)))

    def wrong_parts(self, votes):
        """Save all clicks, and name the parts of the site that differ from these votes."""
        expected = {pair: self.value(vote) for pair, vote in votes.items() if vote}
        assert self.likes.drain(60) == 0
        assert self.likes.dead_letters() == []
        rows = self.read(sa.select(Like.post_id, Like.user_id, Like.value))
        totals = Counter()
        for post, user, points, _ in self.read(sa.select(LEDGER)):
            totals[post, user] += points
        right = {
            "rows": {(post, user): value for post, user, value in rows} == expected,
            "totals": totals == Counter(expected),
            "counts": all(self._has_counts(post, expected) for post in POSTS),
            "pages": all(self._shows(user, expected) for user in {user for _, user in votes}),
        }
        return {part for part, is_right in right.items() if not is_right}

    def _has_counts(self, post, expected):
        values = _values(post, expected)
        (row,) = self.read(sa.select(Post.__table__).where(Post.id == post))
        if not self.votes:
            return row.like_count == len(values)
        return (row.ups, row.downs, row.score) == (values.count(1), values.count(-1), sum(values))

    def _shows(self, user, expected):
        for post, status in self.likes.status_many(POSTS, user).items():
            shown = (status.score, sum(status.mine)) if self.votes else (status.count, status.liked)
            if shown != (sum(_values(post, expected)), expected.get((post, user), 0)):
                return False
        return True


def _values(post, votes):
    return [value for (its_post, _), value in votes.items() if its_post == post]
