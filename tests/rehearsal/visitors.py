"""Traffic that goes on during a deploy, and the checks of what the site has acknowledged."""

import contextlib
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from rehearsal.scenario import POSTS, Run

LIKES_SAVED = "each like has its row"
JOBS_DONE = "each job has run"
WRONG_COUNT = "a like count is wrong"
TWO_HOLDERS = "a lock has two holders"
OLD_VALUE = "a cached value is old"
INVALIDATIONS = [
    "function.invalidate()",
    "function.clear()",
    "cache.invalidate()",
    "cache.invalidate_tags()",
]
MISSED = "the {} processes miss {}"
MISSED_BY_A_LOAD = "a load of the {} processes misses an invalidation"
SIDES = ("retiring", "new")
LOSSES = {
    f"timed out until {LIKES_SAVED}",
    f"timed out until {JOBS_DONE}",
    WRONG_COUNT,
    TWO_HOLDERS,
    OLD_VALUE,
    *(MISSED.format(side, call) for side in SIDES for call in INVALIDATIONS),
    *map(MISSED_BY_A_LOAD.format, SIDES),
}
"""The failures that the checks must be able to report."""
JOB_DELAY = 5
PAUSE = 0.3


class Visitors(Run):
    """A run with its own posts, whose rows and effects are not compared, because timing decides them.

    Each step changes only its own data, so it knows what its next read must return.
    """

    def __init__(self, run):
        super().__init__(run.deployment, [post + POSTS for post in run.posts])
        self.locked, self.renamed, self.quiet, *self.liked = self.posts[:8]
        self._likers = {post: set() for post in self.liked}
        self._jobs = []
        self._appends = []
        self._rounds = {}
        self._random = random.Random(0)

    @property
    def failures(self):
        return {name.removeprefix("failure: ") for name in self.observed}

    def like(self):
        post, user = self._random.choice(self.liked), self._random.randint(1, 10)
        likers = self._likers[post]
        likers ^= {user}
        self.call("like", post, user, user in likers, expect=user in likers)
        if self.call("page", [post], user) != [[len(likers), user in likers]]:
            self.fail(WRONG_COUNT)

    def send_jobs(self):
        """Send a job through the outbox, and a delayed one, which outlasts a retiring worker."""
        ordered, delayed = next(self.deployment.markers), next(self.deployment.markers)
        self.call("order", ordered)
        self.call("send_later", delayed, JOB_DELAY)
        self._jobs += [ordered, delayed]

    def append(self):
        self._appends.append(self.call("append_under_lock", self.locked))

    def rename(self):
        text = f"Title {next(self.deployment.markers)}"
        self.call("rename", self.renamed, text)
        for web in self.deployment.web_servers:
            if self.call("title", self.renamed, to=web) != text:
                self.fail(OLD_VALUE)

    @contextlib.contextmanager
    def traffic(self):
        """Repeat each step during a block. Two visitors compete for the lock."""
        steps = [self.like, self.send_jobs, self.rename, self.append, self.append]
        self._rounds = dict.fromkeys(range(len(steps)), 0)
        ended = threading.Event()

        def repeat(number, step):
            while not ended.wait(PAUSE - time.time() % PAUSE):  # The steps start together.
                step()
                self._rounds[number] += 1

        with ThreadPoolExecutor(len(steps)) as pool:
            threads = [pool.submit(repeat, *numbered) for numbered in enumerate(steps)]
            try:
                yield
            finally:
                ended.set()
                for thread in threads:
                    thread.result()

    def proceed(self, rounds):
        """Wait until each step has ended this many more times."""
        goals = {number: done + rounds for number, done in self._rounds.items()}
        self.until("visits go on", lambda: all(self._rounds[n] >= goals[n] for n in goals))

    def check_lock(self, is_held):
        """Try the lock of ``hold_lock`` on every web server."""
        for web in self.deployment.web_servers:
            if self.call("try_lock", self.quiet, to=web) == is_held:
                self.fail(TWO_HOLDERS if is_held else "a released lock is still held")

    def check_invalidations(self):
        """Let the retiring and the new processes each invalidate what the others have cached."""
        servers = self.deployment.web_servers
        for side, reader, editor in zip(SIDES, servers, reversed(servers), strict=True):
            for call in INVALIDATIONS:
                self.cache_headline(reader)
                if {self.edit_headline(editor, call)} != self.headlines(reader):
                    self.fail(MISSED.format(side, call))
            self.edit_headline(reader)
            with self.during("headline", self.quiet, to=reader):
                text = self.edit_headline(editor)
            if {text} != self.headlines(reader):
                self.fail(MISSED_BY_A_LOAD.format(side))

    def headlines(self, web):
        return set(self.call("headline", self.quiet, to=web) or ())

    def cache_headline(self, web):
        """Fill the cache, and then edit the row in SQL. Only an invalidation can show that edit."""
        cached = self.headlines(web)
        self.servers.sql("UPDATE posts SET title = title || '?' WHERE id = %s", self.quiet)
        if self.headlines(web) != cached:
            self.fail("a headline is not cached")

    def edit_headline(self, web, call=INVALIDATIONS[0]):
        text = f"Headline {next(self.deployment.markers)}"
        self.call("edit_headline", self.quiet, text, call, to=web)
        return text

    def check_value(self, name, post):
        """Compare a cached title with its row, on every web server."""
        [[title]] = self.servers.sql("SELECT title FROM posts WHERE id = %s", post)
        for web in self.deployment.web_servers:
            answer = self.call(name, post, to=web)
            if set(answer if isinstance(answer, list) else [answer]) != {title}:
                self.fail(OLD_VALUE)

    def check(self):
        """Compare the site and its database with what the visitors were told. Traffic must have ended."""
        self.check_value("title", self.renamed)
        self.check_value("headline", self.quiet)
        likes = sorted([post, user] for post, users in self._likers.items() for user in users)
        self.until(LIKES_SAVED, lambda: self.rows("likes") == likes)
        mails = {("mail", job) for job in self._jobs}
        self.until(JOBS_DONE, lambda: mails <= self.effects().keys())
        for post, count, title in self.rows("posts"):
            if not count == self.call("like_count", post, 1) == len(self._likers.get(post, ())):
                self.fail(WRONG_COUNT)
            if post == self.locked and title.count("!") != len(self._appends):
                self.fail(TWO_HOLDERS)
