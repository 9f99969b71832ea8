"""Compares a site's cache and tables with the model."""

import tempfile
from functools import partial
from unittest import mock

from likes.contract.model import Model
from likes.contract.sites import Blocking
from likes.contract.tables import ANN, ITEMS, NO_ITEM, PHOTO, USERS
from support.until import until_sync

PAGE = (3, NO_ITEM, 1, 4, 2, 1)


class Violation(AssertionError):
    """The cache or the database differs from the model."""


def expect(subject, actual, expected):
    if actual != expected:
        raise Violation(f"{subject}: got {actual!r}, expected {expected!r}")


def repeat_until(attempt, description):
    until_sync(attempt, description, interval=0.02)


def all_pages(read):
    page = read(2)
    found = [*page.items]
    while page.after is not None:
        page = read(2, page.after)
        found += page.items
        expect("repeated entries in a list", len(found) - len({*found}), 0)
    return found


class Checker:
    """A started site and its model. ``offline`` is the cache of a process that cannot reach Redis."""

    model_class = Model

    def __init__(self, site):
        self.site = site
        self.table = site.table
        self.database = site.database
        self.model = self.model_class(site.table)
        self.cache = Blocking(site, site.start())
        self.database.reset(self.model)
        self._first_rows = self.database.rows(self.table)
        self._photo_rows = self.database.rows(self.table, PHOTO)
        empty = site.enter_context(tempfile.TemporaryDirectory())
        # The other process would not see this one's SQL, so it must not take over following it.
        with mock.patch("fencepost.likes.base.follow_writes"):
            offline = site.connect(f"unix://{empty}/redis.sock", reconnect_timeout=0.001)
        self.offline = Blocking(site, offline)

    def do(self, operation, *args, **kwargs):
        """Call an operation on the cache and on the model, and compare the results."""
        self.compare(self.cache, "", operation, *args, **kwargs)

    def compare(self, cache, situation, operation, *args, **kwargs):
        actual = getattr(cache, operation)(*args, **kwargs)
        expected = getattr(self.model, operation)(*args, **kwargs)
        subject = f"{operation}{args} {situation}"
        expect(subject, actual, expected)
        if isinstance(expected, dict):
            expect(f"the order of {subject}", [*actual], [*expected])

    def preload(self):
        """Cache all items. ``preload()`` skips those that a background load has taken."""
        items = self.model.items
        repeat_until(lambda: self.cache.preload(items) == len(items), "all items are cached")

    def statuses(self, cache, situation):
        for user in (*USERS, None):
            self.compare(cache, situation, "status_many", PAGE, user)

    def lists(self, cache, situation):
        self.compare(cache, situation, "likers_many", PAGE, 2)
        for item in ITEMS:
            likers = all_pages(partial(cache.likers, item))
            expect(f"likers({item}) {situation}", likers, self.model.likers(item))
        for user in USERS:
            items = all_pages(partial(cache.liked_by, user))
            expect(f"liked_by({user}) {situation}", items, self.model.liked_by(user))
            self.compare(cache, situation, "count_liked_by", user)

    def reads(self, situation):
        self.lists(self.cache, situation)
        self.statuses(self.cache, situation)

    def tables(self):
        """Compare all rows. Those that no call concerned must keep the value of every column."""
        model = self.model
        rows = self.database.rows(self.table)
        expect("lost rows", {*model.rows} - {*rows}, set())
        expect("extra rows", {*rows} - {*model.rows}, set())
        for row in model.untouched:
            expect("an unrelated row", rows[row], self._first_rows[row])
        photos = {
            row: values for row, values in self._photo_rows.items() if row.user in model.users
        }
        expect("the rows of photos", self.database.rows(self.table, PHOTO), photos)
        expect("items and counts", self.database.item_rows(self.table), model.item_rows())
        expect("users", [user.id for user in self.database.select("user")], model.users)
        expect("the hook's arguments", self.database.reported(), model.reported)

    def saved(self):
        """Save the pending changes, and compare the tables."""
        self.do("drain", 60)
        self.tables()

    def every_path(self, user=ANN):
        """Compare a page on a miss, on a hit and in an outage. Nothing may be pending."""
        items = self.model.items

        def is_hit(situation):
            before = self.cache.stats()["page_hits"]
            self.compare(self.cache, situation, "status_many", items, user)
            return self.cache.stats()["page_hits"] > before

        def miss():
            for item in items:
                self.cache.invalidate(item)
            return not is_hit("on a miss")

        def hit():
            self.preload()
            return is_hit("on a hit")

        # A background load can turn one into the other. Each attempt must give the right answer.
        repeat_until(miss, "a page misses")
        repeat_until(hit, "a page hits")
        self.compare(self.offline, "in an outage", "status_many", items, user)

    def finish(self):
        """Check what must hold after every case."""
        self.saved()
        self.statuses(self.cache, "at the end")
        expect("audit()", self.cache.audit().differences, ())
        expect("dead_letters()", self.cache.dead_letters(), [])
        self.every_path()
