"""The database of a site: posts, and the marks that users put on them."""

import contextlib
from collections import Counter

import sqlalchemy as sa

from fencepost.sql.types import exact_string
from journal.events.processes import BANNED, POSTS


class Site(contextlib.ExitStack):
    """Has the application's tables, but none of fencepost's. It closes the processes that it starts."""

    def __init__(self, kind, driver, url, server, namespace):
        super().__init__()
        self.kind = kind
        self.driver = driver
        self.url = sa.make_url(url)
        self.server = server
        self.namespace = namespace
        self.owner = sa.create_engine(url)
        self.callback(self.owner.dispose)
        metadata = sa.MetaData()
        self.posts = sa.Table(
            "posts",
            metadata,
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("total", sa.Integer, nullable=False, server_default="0"),
        )
        self.marks = sa.Table(
            "marks",
            metadata,
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("post_id", sa.ForeignKey("posts.id"), nullable=False),
            sa.Column("user_id", sa.Integer, nullable=False),
            sa.Column("value", exact_string(20) if isinstance(kind.value, str) else sa.Integer),
            sa.UniqueConstraint("post_id", "user_id", *(["value"] if kind.multiple else [])),
            sa.CheckConstraint(f"user_id <> {BANNED}"),
        )
        with self.owner.begin() as connection:
            metadata.create_all(connection, checkfirst=False)
            connection.execute(self.posts.insert(), [{"id": post} for post in POSTS])

    def start(self, url=None, connect_args=None, **options):
        """Return a new process, which has not contacted a server. ``options`` are ``LikeOptions``."""
        process = self.enter_context(self.kind.process(self))
        process.open(url or self.url, connect_args or {}, options)
        return process

    def deploy(self, url=None, connect_args=None, **options):
        """Return a new process that has created fencepost's tables and checked its setup."""
        process = self.start(url, connect_args, **options)
        process.create_tables()
        process.check()
        return process

    def saved(self):
        """Return the (post, user) pairs in SQL, and check their values and the posts' totals."""
        with self.owner.connect() as connection:
            rows = connection.execute(self.marks.select()).all()
            totals = dict(connection.execute(sa.select(*self.posts.c)).all())
        assert {row.value for row in rows} <= {self.kind.value}
        if self.kind.process.has_counts:
            assert Counter(totals) == Counter(row.post_id for row in rows)
        return {(row.post_id, row.user_id) for row in rows}

    def assert_settles(self, process, marks):
        """Check that the process saves all changes, and that SQL and a page have exactly ``marks``."""
        assert process.drain() == 0
        assert self.saved() == marks
        assert process.page() == marks
