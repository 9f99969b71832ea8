"""A cache of values that 2.0.0 cannot store, and a transaction that stays open. It runs on both."""

import datetime as dt
from collections import defaultdict

import pytz
from dateutil.parser import isoparse

from compat.calls import answer_calls
from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.cache.protocol import write

MISSING = sentinel("MISSING")
VALUES = {
    "dateutil": isoparse("2027-01-08T10:00:00Z"),
    "pytz": pytz.timezone("Europe/Oslo").localize(dt.datetime.fromisoformat("2027-07-01")),
    "frozendict": frozendict(a=1),
    "sentinel": MISSING,
    "defaultdict": defaultdict(lambda: 0, a=1),
}


class Site:
    def open(self, url, namespace):
        self.cache = Client.from_url(url, namespace=namespace, timeout=60).cache("values")

    def store(self):
        self.cache.set_many(VALUES)

    def read(self):
        """Return whether each value is equal, or None for a miss."""
        found = {name: self.cache.peek(name) for name in VALUES}
        return [entry and entry.value == VALUES[name] for name, entry in found.items()]

    def invalidate_tag(self):
        self.cache.invalidate_tags("user")

    def begin_repeat(self):
        self.token = self.cache.set("login", 1, tags=["user"]).token
        run_sync(write.invalidate_tags(self.cache._io, self.cache._context, ("user",), "receipt"))

    def end_repeat(self):
        cache = self.cache
        run_sync(write.retag(cache._io, cache._context, {"login": self.token}, {"user"}, "receipt"))

    def has_login(self):
        return self.cache.peek("login") is not None


if __name__ == "__main__":
    answer_calls(Site())
