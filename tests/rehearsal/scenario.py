"""The registry of habits and events, and the object through which they use and observe a site."""

import contextlib
import itertools
import logging
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from rehearsal.comparison import has_failed
from rehearsal.deployment import SITES

POSTS = 20
WAIT_TIMEOUT = 40
ANY = object()
TABLES = {
    "posts": "SELECT id AS post_id, like_count, title FROM posts",
    "likes": "SELECT post_id, user_id FROM likes",
    "notifications": "TABLE notifications",
    "scores": "SELECT * FROM scores WHERE karma <> 0",
    "orders": "TABLE orders",
    "credits": "TABLE credits",
    "drafts": "TABLE drafts",
    "votes": "TABLE spelled_votes",
    "answers": "SELECT id AS post_id, ups, downs FROM answers WHERE (ups, downs) <> (0, 0)",
    "reactions": "SELECT post_id, user_id, emoji_id FROM reactions",
    "hearts": "SELECT post_id, user_id FROM hearts",
}
SCENARIOS = {}


@dataclass(frozen=True)
class Scenario:
    play: Callable
    group: str
    sites: tuple
    posts: list


def scenario(*sites):
    """Register a function of a ``Run`` for some sites, or for all of them."""

    def register(function):
        first = 100 * (len(SCENARIOS) + 1)
        posts = list(range(first, first + POSTS))
        group = function.__module__.rpartition(".")[2]
        SCENARIOS[function.__name__] = Scenario(
            play=function,
            group=group,
            sites=sites or tuple(SITES),
            posts=posts,
        )
        return function

    return register


def concurrently(function, items, threads=4):
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, items))


class Run:
    """One scenario on one deployment.

    Attributes:
        posts: The ids of the posts that only this scenario uses. ``post`` is the first.
        observed: Values by ``"kind: name"``. ``comparison.py`` has the rule for each kind.
    """

    def __init__(self, deployment, posts):
        self.deployment = deployment
        self.servers = deployment.servers
        self.service = deployment.service
        self.posts = posts
        self.post = posts[0]
        self.observed = {}
        self._answers = defaultdict(list)
        self._durations = []
        self._errors = Counter()
        self._ignored_effects = set()
        self._likes = {}
        self._votes = {}
        self._drafts = {}
        self._turns = itertools.count()
        self._log_start = len(deployment.records("log"))
        self._totals_before = self.totals()
        self._sizes_before = self.servers.key_sizes()
        self.servers.add_posts(posts)

    def request(self, name, *arguments, to=None):
        """Return an action's answer, and record its duration and error. ``to`` can be a console."""
        servers = self.deployment.web_servers
        target = to or servers[next(self._turns) % len(servers)]
        started = time.monotonic()
        answer = target.request(name, arguments)
        self._durations.append(time.monotonic() - started)
        if "error" in answer:
            self._errors[answer["error"]] += 1
        if name == "like" and "value" in answer:
            self._likes[int(arguments[0]), int(arguments[1])] = answer["value"]
        if name == "vote" and "value" in answer:
            self._votes[arguments[:2]] = arguments[2]
        if name == "draft" and "value" in answer:
            self._drafts[arguments[0]] = arguments[1]
        return answer

    def call(self, name, *arguments, expect=ANY, to=None):
        """Run an action that must succeed. Its value is checked if it is known, or else compared."""
        answer = self.request(name, *arguments, to=to)
        if "error" in answer:
            self.fail(f"{name} answers {answer['error']}")
        elif expect is ANY:
            self._answers[name].append(repr(answer["value"]))
        elif answer["value"] != expect:
            self.fail(f"{name} gives a wrong answer")
        return answer.get("value")

    def attempt(self, name, *arguments):
        """Run an action that may fail, record how it ended, and return whether it succeeded."""
        answer = self.request(name, *arguments)
        self.observed[f"status: {name} answers {answer.get('error', 200)}"] = True
        return "value" in answer

    def submit_again(self, name, *arguments):
        """Repeat a failed action once, as a visitor does, and record how that ended."""
        answer = self.request(name, *arguments)
        self.observed[f"status: repeated {name} answers {answer.get('error', 200)}"] = True

    @contextlib.contextmanager
    def during(self, name, post, expect=ANY, to=None):
        """Run a block while an action waits for the external service of the same name."""
        times = self.effects()[name, int(post)] + 1
        with ThreadPoolExecutor(1) as pool, self.service(name, "hanging"):
            request = pool.submit(self.call, name, post, expect=expect, to=to)
            self.wait_for_effect(name, int(post), times)
            yield
        request.result()

    def fail(self, description):
        self.observed[f"failure: {description}"] = True

    @property
    def failed(self):
        return has_failed(self.observed)

    def until(self, description, condition, timeout=WAIT_TIMEOUT):
        """Wait for a condition. After one failure, later waits are short."""
        deadline = time.monotonic() + (min(5, timeout) if self.failed else timeout)
        while not condition():
            if time.monotonic() > deadline:
                self.fail(f"timed out until {description}")
                return
            time.sleep(0.25)

    def effects(self):
        """Count the calls of external services, by service and post."""
        return Counter(map(tuple, self.deployment.records("effects")))

    def ignore_effects(self, *services):
        """Do not compare how often these services were called, because timing decides that."""
        self._ignored_effects.update(services)

    def wait_for_effect(self, service, post, times=1, timeout=WAIT_TIMEOUT):
        self.until(f"{service} happens", lambda: self.effects()[service, post] >= times, timeout)

    def wait_for_worker(self):
        """Send a job that is not observed, and wait until it runs."""
        marker = next(self.deployment.markers)
        self.call("send", "mail", marker, expect=None)
        self.wait_for_effect("mail", marker)

    def rows(self, table):
        query = f"SELECT * FROM ({TABLES[table]}) t WHERE post_id = ANY(%s)"
        return sorted(self.servers.sql(query, self.posts))

    def settle(self):
        """Wait until each acknowledged write is in SQL, and each order has had its mail."""

        def likes_are_saved():
            saved = set(map(tuple, self.rows("likes")))
            return all((pair in saved) == liked for pair, liked in self._likes.items())

        def votes_are_saved():
            saved = {(post, user): choice for post, user, choice in self.rows("votes")}
            return all(saved.get(pair) == choice for pair, choice in self._votes.items())

        self.until("likes are saved", likes_are_saved)
        self._likes.clear()
        self.until("votes are saved", votes_are_saved)
        self._votes.clear()
        self.until(
            "drafts are saved", lambda: self._drafts.items() <= dict(self.rows("drafts")).items()
        )
        for [post] in self.rows("orders"):
            self.wait_for_effect("mail", post)

    def stop(self, processes=None):
        if not self.deployment.stop(processes or self.deployment.processes):
            self.fail("a process ignores SIGTERM")

    def restart(self, **settings):
        """Restart the site with additional ``CONFIG`` entries, for the rest of this scenario."""
        self.stop()
        self.start(**settings)

    def restart_with_votes(self):
        """Add votes to the site. Django creates their tables only once they are configured."""
        self.deployment.migrate(self.deployment.release, votes=True)
        self.restart(votes=True)

    def start(self, release=None, **settings):
        """Start a set of processes with additional ``CONFIG`` entries."""
        self.deployment.settings = settings
        self.deployment.start(release)
        self.wait_for_worker()

    def totals(self):
        output = (self.deployment.folder / "output").read_bytes()
        return {
            "traffic: Redis commands": self.servers.redis_proxy.commands,
            "traffic: SQL statements": self.servers.database_proxy.statements,
            "traffic: new Redis connections": self.servers.redis_proxy.connections,
            "traffic: new SQL connections": self.servers.database_proxy.connections,
            "messages: printed tracebacks": output.count(b"Traceback (most recent"),
        }

    def _stored(self):
        """Return what Redis has gained. Keys of earlier scenarios that expire do not offset it."""
        before = self._sizes_before
        sizes = self.servers.key_sizes()
        growth = sum(max(0, size - before.get(key, 0)) for key, size in sizes.items())
        return {
            "stored: new Redis keys": len(sizes.keys() - before.keys()),
            "stored: Redis memory, KB": round(growth / 1000),
        }

    def observations(self):
        """Return what the site's owner could have seen since the scenario began."""
        processes = self.deployment.processes
        if any(process.exit_status() is not None for process in processes):
            self.fail("a process has exited")
        observed = self.observed | self._stored()
        for error, times in self._errors.items():
            observed[f"errors: {error}"] = times
        for name, answers in self._answers.items():
            observed[f"answers: {name}"] = answers
        for table in TABLES:
            observed[f"rows: {table}"] = [
                [post - self.post, *rest] for post, *rest in self.rows(table)
            ]
        for (service, post), times in sorted(self.effects().items()):
            if post in self.posts and service not in self._ignored_effects:
                observed.setdefault(f"effects: {service}", []).append(times)
        for name, total in self.totals().items():
            observed[name] = total - self._totals_before[name]
        levels = [level for level, *_ in self.deployment.records("log")[self._log_start :]]
        if levels:
            observed["log: highest level"] = logging.getLevelName(max(levels))
        return observed | {
            "messages: log records": len(levels),
            "seconds: slowest request": round(max(self._durations), 1),
            "open: Redis connections": self.servers.redis_proxy.open,
            "open: SQL connections": self.servers.database_proxy.open,
            "open: threads": sum(process.threads() for process in processes),
        }
