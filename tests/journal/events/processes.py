"""One process of an application, for each API. The events use only the methods defined here.

A process has its own client and engine. Its methods block, also with the async API.
"""

import contextlib
import inspect
from collections import Counter

import sqlalchemy as sa
from anyio.from_thread import start_blocking_portal

from fencepost import AsyncClient, Client
from fencepost.likes import AsyncSqlLikes, SqlLikes
from fencepost.sql.gate import AsyncSqlGate, SqlGate
from journal.events.drivers import DRIVERS, create_engine

POSTS = (1, 2, 3)
BANNED = 13
"""The user whose rows the database rejects."""
USERS = (6, 7, 8, 9, BANNED)
SHARDS = 4
LIKE_OPTIONS = {
    "shards": SHARDS,
    "auto_flush": False,
    "durability": "behind",
    "on_down": "load",
    "load_timeout": 60,
    "commit_wait": 60,
    "dead_letter_after": 0,
}
CLIENT_OPTIONS = {"timeout": 30, "reconnect_timeout": 0.02}


class Process(contextlib.ExitStack):
    """``journal`` is the public object that has ``drain()``, and ``source`` its store or gate."""

    has_check = True
    has_counts = True
    """Whether a flush maintains ``posts.total``."""
    owns_transactions = True
    """Whether fencepost runs the flush's SQL, and therefore limits its waits for locks."""
    reads_without_redis = True
    needs_reaction_tables = False

    def __init__(self, site):
        super().__init__()
        self.site = site
        self.value = site.kind.value
        self.portal = None

    @classmethod
    def supports(cls, driver):
        return True

    def open(self, url, connect_args, options):
        driver = self.site.driver
        if driver.is_async or driver.in_threads:
            self.portal = self.enter_context(start_blocking_portal())
        self.engine = create_engine(driver, url, connect_args)
        self.callback(self.call, self.engine.dispose)
        self.client = (AsyncClient if self.portal else Client).from_url(
            self.site.server.url, namespace=self.site.namespace, **CLIENT_OPTIONS
        )
        self.callback(self.call, self.client.aclose if self.portal else self.client.close)
        self.open_journal(options)

    def call(self, function, *args, **kwargs):
        async def on_loop():
            result = function(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        return self.portal.call(on_loop) if self.portal else function(*args, **kwargs)

    def create_tables(self):
        self.call(self.source.create_tables)

    def adopt_database(self):
        self.call(self.journal.adopt_database)

    def after_restore(self):
        """Do what the manual asks of an operator after Redis has restarted from a snapshot."""

    def drain(self, within=60):
        return self.call(self.journal.drain, within)

    def flusher(self, **options):
        block = self.journal.flusher(**options)
        return self.portal.wrap_async_context_manager(block) if self.portal else block


class Likes(Process):
    def open_journal(self, options):
        self.source = self.store()
        self.journal = self.client.likes("posts", store=self.source, **LIKE_OPTIONS | options)

    def store(self, **arguments):
        return (AsyncSqlLikes if self.site.driver.is_async else SqlLikes)(
            self.engine,
            item=self.site.posts.c.id,
            count=self.site.posts.c.total,
            likes=self.site.marks,
            liked_at=None,
            **arguments,
        )

    def check(self, **options):
        self.call(self.journal.check, **options)

    def click(self, post, user, *, undo=False, **options):
        self.call(self.journal.unlike if undo else self.journal.like, post, user, **options)

    def commit(self, post, user, *, undo=False):
        """Click, and return once the change is in SQL."""
        self.click(post, user, undo=undo, durability="committed")

    def preload(self):
        self.call(self.journal.preload, POSTS)

    def evict(self, post):
        self.call(self.journal.invalidate, post)

    def page(self, users=USERS):
        """Return the (post, user) pairs that the users see, and check that only those are counted."""
        pages = {user: self.call(self.journal.status_many, POSTS, user) for user in users}
        marks = {(post, user) for user in users for post in POSTS if self.has(pages[user][post])}
        totals = Counter(post for post, _ in marks)
        for page in pages.values():
            assert Counter({post: self.count(page[post]) for post in POSTS}) == totals
        return marks

    def has(self, status):
        return status.liked

    def count(self, status):
        return status.count

    def rejected(self):
        return [(letter.item, letter.user) for letter in self.call(self.journal.dead_letters)]


class Reactions(Likes):
    needs_reaction_tables = True

    def open_journal(self, options):
        self.source = self.store(kind="value", kinds=None, multiple=self.site.kind.multiple)
        self.journal = self.client.reactions("posts", store=self.source, **LIKE_OPTIONS | options)

    def click(self, post, user, *, undo=False, **options):
        method = self.journal.unreact if undo else self.journal.react
        self.call(method, post, user, self.value, **options)

    def has(self, status):
        assert status.mine <= {self.value}
        return bool(status.mine)

    def count(self, status):
        assert set(status.counts) <= {self.value}
        return status.counts.get(self.value, 0)


class WriteBehind(Process):
    """Keeps each mark under the key ``"post:user"``, and saves it through a gate."""

    has_check = False
    has_counts = False
    owns_transactions = False
    reads_without_redis = False

    @classmethod
    def supports(cls, driver):
        return not DRIVERS[driver].in_threads

    def open_journal(self, _like_options):
        self.source = (AsyncSqlGate if self.portal else SqlGate)(self.engine)
        self.cache = self.client.cache("marks", ttl=600, shards=SHARDS, on_down="raise")
        self.journal = self.cache.behind(self._transaction(self._save), gate=self.source, tries=1)

    def _transaction(self, work):
        def run(argument):
            with self.engine.begin() as connection:
                return work(connection, argument)

        async def run_async(argument):
            async with self.engine.begin() as connection:
                return await connection.run_sync(work, argument)

        return run_async if self.portal else run

    def _save(self, connection, batch):
        marks = self.site.marks
        for entry in self.source.admit(connection, batch):
            post, user = _pair(entry.key)
            connection.execute(marks.delete().filter_by(post_id=post, user_id=user))
            if entry.value is not None:
                row = {"post_id": post, "user_id": user, "value": entry.value}
                connection.execute(marks.insert(), row)

    def _load(self, connection, keys):
        rows = connection.execute(sa.select(*self.site.marks.c["post_id", "user_id", "value"]))
        values = {f"{post}:{user}": value for post, user, value in rows}
        return {key: values.get(key) for key in keys}

    def check(self, on_down="raise"):
        """A writer has no check of its own. An application starts its flusher."""
        if on_down == "raise":
            self.call(self.journal.backlog)
        else:
            with self.flusher(drain=0):
                pass

    def click(self, post, user, *, undo=False):
        self.call(self.journal.set, f"{post}:{user}", None if undo else self.value)

    def commit(self, post, user, *, undo=False):
        self.click(post, user, undo=undo)
        assert self.drain() == 0

    def preload(self):
        self.page()

    def after_restore(self):
        assert self.drain() == 0
        self.call(self.cache.clear)

    def evict(self, post):
        self.call(self.cache.invalidate, *(f"{post}:{user}" for user in USERS))

    def page(self, users=USERS):
        keys = [f"{post}:{user}" for post in POSTS for user in users]
        values = self.call(self.cache.get_many, keys, self._transaction(self._load))
        assert set(values.values()) <= {self.value, None}
        return {_pair(key) for key, value in values.items() if value is not None}

    def rejected(self):
        letters = self.call(self.journal.dead_letters)
        assert {letter.value for letter in letters} <= {self.value}
        return [_pair(letter.key) for letter in letters]


def _pair(key):
    post, user = key.split(":")
    return int(post), int(user)
