"""An application with a like cache and concurrent callers. It also runs on the last release."""

import contextlib
import random
from concurrent.futures import ThreadPoolExecutor

import sqlalchemy as sa

from compat.calls import answer_calls
from fencepost import Client
from fencepost.likes import LikeOptions, SqlLikes

CALLERS = 3
FULL_MAX = 20


class Site:
    """One process of an application. Names that it lacks are methods of its like cache."""

    def __init__(self):
        self.stack, self.likes, self.callers, self.stopping = (
            contextlib.ExitStack(),
            None,
            [],
            False,
        )

    def __getattr__(self, name):
        return getattr(self.likes, name)

    def open(self, url, namespace, database, options):
        """Start as a new process would, but without the cost of the imports."""
        engine = sa.create_engine(database, connect_args={"timeout": 60})
        sa.event.listen(engine, "connect", lambda db, _: db.execute("PRAGMA synchronous = OFF"))
        self.stack.callback(engine.dispose)
        items, rows = (
            sa.Table(name, sa.MetaData(), autoload_with=engine)
            for name in ("activities", "activities_likes")
        )
        store = SqlLikes(engine, item=items.c.id, count=items.c.like_count, likes=rows)
        store.create_tables()
        client = Client.from_url(url, namespace=namespace, timeout=60)
        self.stack.enter_context(client)
        LikeOptions.full_max = FULL_MAX
        self.likes = client.likes("posts", store=store, options=LikeOptions(**options))

    def close(self):
        self.stopping = True
        self.stack.close()

    def start_flusher(self):
        self.stack.enter_context(self.likes.flusher())

    def start_traffic(self, name, items):
        """Start a flusher, and callers that each act as one user. ``items`` may have repetitions."""
        self.stopping, self.calls = False, 0
        self.start_flusher()
        threads = self.stack.enter_context(ThreadPoolExecutor(CALLERS))
        self.callers = [threads.submit(self._click, f"{name}{n}", items) for n in range(CALLERS)]

    def progress(self):
        """Return the number of the callers' calls so far, or raise a caller's error."""
        for caller in self.callers:
            if caller.done():
                caller.result()
        return self.calls

    def stop_traffic(self):
        """Return the (item, user) pairs whose last acknowledged change is a like."""
        self.stopping = True
        return [pair for caller in self.callers for pair in caller.result()]

    def _click(self, user, items):
        rng, liked = random.Random(user), set()
        while not self.stopping:
            item, action = rng.choice(items), rng.random()
            if action < 0.6:
                want = rng.random() < 0.6
                result = self.likes.set(item, user, liked=want)
                assert result.changed is (want != (item in liked)), (item, user, want, result)
                (liked.add if want else liked.discard)(item)
            elif action < 0.98:
                for each, status in self.likes.status_many(set(items), user).items():
                    assert status.liked is (each in liked), (each, user, status)
            else:
                self.likes.invalidate(item)
            self.calls += 1
        return [(item, user) for item in liked]


if __name__ == "__main__":
    answer_calls(Site())
