"""A cache of unusual values, and the steps of a commit that spares a value. It runs on both releases."""

import secrets

from compat.application_2_1 import NAMED_VALUES
from compat.calls import answer_calls
from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.cache import Loaded
from fencepost.cache.protocol import write


class Site:
    def open(self, url, namespace):
        self.cache = Client.from_url(url, namespace=namespace, timeout=60).cache("values")

    def store(self):
        self.cache.set_many(NAMED_VALUES)

    def read(self):
        """Return whether each value is equal, or None for a miss."""
        found = {name: self.cache.peek(name) for name in NAMED_VALUES}
        return [entry and entry.value == NAMED_VALUES[name] for name, entry in found.items()]

    def invalidate_tag(self):
        self.cache.invalidate_tags("user")

    def mark_tag(self):
        self.cache.invalidate_tags("user", hard=False)

    def store_profile(self):
        self.cache.set("profile", Loaded(1, stale=600), tags=["user"])

    def profile_status(self):
        entry = self.cache.peek("profile", tags=["user"])
        return entry and entry.status

    def repeat_invalidation(self):
        self.receipt = secrets.token_hex(8)
        cache = self.cache
        run_sync(write.invalidate_tags(cache._io, cache._context, ("user",), self.receipt))

    def begin_repeat(self):
        self.spared = {"login": self.cache.set("login", 1, tags=["user"]).token}
        self.repeat_invalidation()

    def end_repeat(self):
        cache = self.cache
        run_sync(write.retag(cache._io, cache._context, self.spared, {"user"}, self.receipt))

    def has_login(self):
        return self.cache.peek("login") is not None


if __name__ == "__main__":
    answer_calls(Site())
