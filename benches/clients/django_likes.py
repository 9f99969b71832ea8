"""A Django site whose pages name who has reacted, and whose users can be deleted.

A round's client CPU includes that of the servers, so that it can leave out the work between two deletions.
"""

import asyncio
import gc
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import django
import psutil
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import Count, F, Window
from django.db.models.functions import RowNumber

from benches.clients import Round, RunRound, Stopwatch
lazy from benches.django_site.models import KINDS, Like, Member, Post, Reaction
lazy from fencepost.integrations.django.likes import get_likes, get_reactions

_PAGES = [[*range(first, first + 15)] for first in range(1, 121, 15)]
_NAMES = 10
_VIEWER = 2
_POSTS = 3_000  # With fewer, a database would rather scan its tables.
_USUAL_LIKES = 3
_START = datetime(2026, 1, 1, tzinfo=UTC)

type Page = dict[int, tuple[dict[str, int], set[str], dict[str, list[int]]]]
"""Each post's counts, the viewer's kinds and the newest users. A like has the kind ``""``."""


@dataclass
class Site:
    """One side of a comparison.

    Attributes:
        database: The entry in ``DATABASES`` of an empty database, which only this side uses.
        servers: The ids of the server processes.
        work: ``likes`` or ``emoji`` for a page, or ``deletion``.
        size: The likes of each post on a page, or those of a deleted user.
    """

    url: str
    database: dict[str, Any]
    servers: list[int]
    work: str
    size: int

    def set_up(self, *apps: str) -> None:
        """Configure Django, and create and fill the tables."""
        if self.database["ENGINE"].endswith("mysql"):
            import pymysql

            pymysql.install_as_MySQLdb()
        entry = {
            "MODEL": "django_site.Like",
            "ITEM": "post",
            "LIKED_AT": "created",
            "OPTIONS": {"keep_warm": True, "auto_flush": False},  # No sweep runs during a round.
        }
        if self.work == "emoji":
            entry |= {"MODEL": "django_site.Reaction", "KIND": "kind"}
        settings.configure(
            SECRET_KEY="benchmark",
            INSTALLED_APPS=["benches.django_site", *apps],
            DATABASES={"default": self.database},
            FENCEPOST={"LOCATION": self.url, "LIKES": {"posts": entry}},
        )
        django.setup()
        call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
        self._fill()

    def _fill(self) -> None:
        shown, most = (0, _USUAL_LIKES) if self.work == "deletion" else (_PAGES[-1][-1], self.size)
        Member.objects.bulk_create(
            Member(joined=_START + timedelta(seconds=n)) for n in range(most)
        )
        Post.objects.bulk_create(
            Post(like_count=most if n < shown else _USUAL_LIKES)
            for n in range(max(_POSTS, 2 * self.size))
        )
        table, kind, value = "post_likes", "", ""
        if self.work == "emoji":
            cases = " ".join(f"WHEN {n} THEN '{each}'" for n, each in enumerate(KINDS))
            table, kind, value = "reactions", ", kind", f", CASE m.id % {len(KINDS)} {cases} END"
        with connection.cursor() as cursor:
            cursor.execute(
                f"""INSERT INTO {table} (post_id, user_id, created{kind})
                SELECT p.id, m.id, joined{value} FROM posts p JOIN members m ON m.id <= like_count
                ORDER BY p.id"""
            )
            analyze = {"postgresql": "VACUUM ANALYZE", "mysql": f"ANALYZE TABLE {table}"}
            cursor.execute(analyze.get(connection.vendor, "ANALYZE"))

    def expected(self, posts: list[int]) -> Page:
        """Return what a page must show."""
        users = defaultdict(list)
        for user in range(self.size, 0, -1):
            users[KINDS[user % len(KINDS)] if self.work == "emoji" else ""].append(user)
        counts = {kind: len(of_kind) for kind, of_kind in users.items()}
        mine = {kind for kind, of_kind in users.items() if _VIEWER in of_kind}
        names = {kind: of_kind[:_NAMES] for kind, of_kind in users.items()}
        return dict.fromkeys(posts, (counts, mine, names))

    def timed(self, run: Callable[[Stopwatch], object]) -> Round:
        """Run a round, and add the servers' CPU time to that of this process."""
        servers = [psutil.Process(pid) for pid in self.servers]
        pids = [each.pid for server in servers for each in (server, *server.children())]
        gc.freeze()
        before = _cpu_seconds(pids)
        watch = Stopwatch()
        run(watch)
        result = watch.stop()
        spent = sum(seconds - before[pid] for pid, seconds in _cpu_seconds(pids).items())
        return replace(result, client_cpu=result.client_cpu + spent, server_cpu=None)

    def pages(self, page: Callable[[list[int]], Page]) -> Callable[[float], Round]:
        """Return a function that serves pages for some seconds."""
        for posts in _PAGES:
            assert page(posts) == self.expected(posts)
        pages = itertools.cycle(_PAGES)

        def serve(seconds: float, watch: Stopwatch) -> None:
            while (started := time.perf_counter()) < watch.started + seconds:
                page(next(pages))
                watch.latencies.append(time.perf_counter() - started)

        return lambda seconds: self.timed(partial(serve, seconds))

    def deletions(
        self, delete: Callable[[Member], object], prepare: Callable[[range], object]
    ) -> Callable[[float], Round]:
        """Return a function that creates a user with likes, and times the user's deletion."""

        def run(_: float) -> Round:
            user = Member.objects.create(joined=_START)
            with connection.cursor() as cursor:
                cursor.execute(
                    f"""INSERT INTO post_likes (post_id, user_id, created)
                    SELECT id, {user.pk}, now() FROM posts WHERE id <= {self.size};
                    UPDATE posts SET like_count = like_count + 1 WHERE id <= {self.size}"""
                )
                cursor.execute("VACUUM ANALYZE posts, post_likes")
            prepare(range(1, self.size + 1))

            def delete_once(watch: Stopwatch) -> None:
                delete(user)
                watch.latencies.append(time.perf_counter() - watch.started)

            result = self.timed(delete_once)
            assert not Post.objects.exclude(like_count=_USUAL_LIKES).exists()
            return result

        return run


def _cpu_seconds(pids: list[int]) -> dict[int, float]:
    found = {}
    for pid in pids:
        with suppress(OSError):  # The process has exited.
            found[pid] = time.clock_gettime(~pid << 3 | 2)  # The id from clock_getcpuclockid(3).
    return found


def _with_fencepost(site: Site) -> Callable[[float], Round]:
    site.set_up("fencepost.integrations.django")
    cache = get_reactions("posts") if site.work == "emoji" else get_likes("posts")

    def preload(posts: range) -> None:
        assert cache.preload(posts) == len(posts)

    def likes(posts: list[int]) -> Page:
        names = cache.likers_many(posts, _NAMES)
        return {
            post: ({"": status.count}, {""} if status.liked else set(), {"": names[post]})
            for post, status in cache.status_many(posts, _VIEWER).items()
        }

    def emoji(posts: list[int]) -> Page:
        names = cache.reactors_many(posts, _NAMES)
        return {
            post: (status.counts, status.mine, names[post])
            for post, status in cache.status_many(posts, _VIEWER).items()
        }

    if site.work == "deletion":
        return site.deletions(Member.delete, preload)
    preload(range(1, _PAGES[-1][-1] + 1))
    return site.pages(emoji if site.work == "emoji" else likes)


def _with_orm(site: Site) -> Callable[[float], Round]:
    site.set_up()
    model, kind = (Reaction, ["kind"]) if site.work == "emoji" else (Like, [])
    group = ["post", *kind]

    def page(posts: list[int]) -> Page:
        rows = model.objects.filter(post__in=posts)
        newest = rows.annotate(
            number=Window(RowNumber(), group, ["-created", "-user"]),
            total=Window(Count("*"), group),
        ).filter(number__lte=_NAMES)
        found: Page = {post: ({}, set(), {}) for post in posts}
        for user, total, post, *kinds in newest.order_by("number").values_list(
            "user", "total", *group
        ):
            counts, _, names = found[post]
            counts["".join(kinds)] = total
            names.setdefault("".join(kinds), []).append(user)
        for post, *kinds in rows.filter(user=_VIEWER).values_list(*group):
            found[post][1].add("".join(kinds))
        return found

    def delete(user: Member) -> None:
        with transaction.atomic():
            Post.objects.filter(like__user=user).update(like_count=F("like_count") - 1)
            user.delete()

    return site.deletions(delete, lambda _: None) if site.work == "deletion" else site.pages(page)


async def _client(
    start: Callable[[Site], Callable[[float], Round]], **arguments: Any
) -> AsyncIterator[RunRound]:
    with ThreadPoolExecutor(1) as thread:  # Django has a connection per thread.
        run = thread.submit(start, Site(**arguments)).result()
        yield lambda seconds: asyncio.wrap_future(thread.submit(run, seconds))


fencepost = partial(_client, _with_fencepost)
django_orm = partial(_client, _with_orm)
