"""The public like API, sync and async, with flushers in tasks, threads and processes."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import logging
import random
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client
from fencepost.errors import FencepostError, Refused, Unavailable, UnknownItem
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from fencepost.likes.protocol.state import LikeResult, LikeStatus
from support import preloaded
from support.keys import keys_like
from support.programs.likes_worker import NAME, OPTIONS, flushing
from support.until import TIMEOUT, until
from support.worlds.likes import (
    NEVER,
    TABLES,
    add_item,
    count_of,
    delete_item,
    drifted,
    open_database,
    rows_of,
)

TESTS = Path(__file__).parent.parent


class LikesApi:
    """A like cache behind awaitable methods.

    ``kind`` is "async" (aiosqlite), "mixed" (asyncio with SQL in threads) or "threads". ``busy`` is
    SQLite's lock timeout in seconds.
    """

    def __init__(
        self, kind: str, url: str, namespace: str, path: Path, busy: float = 10.0, **options: Any
    ) -> None:
        self.kind = kind
        self.engine = open_database(path, busy=busy)
        self._closing: list[Callable[[], Any]] = []
        store: Any = SqlLikes(self.engine, **TABLES)
        client: Any
        if kind == "threads":
            client = Client.from_url(url, namespace=namespace)
            self._closing.append(client.close)
        else:
            client = AsyncClient.from_url(url, namespace=namespace)
            self._closing.append(client.aclose)
        if kind == "async":
            file = f"sqlite+aiosqlite:///{path}"
            engine = create_async_engine(file, connect_args={"timeout": busy})
            store = AsyncSqlLikes(engine, **TABLES)
            self._closing.append(engine.dispose)
        self.client = client
        self.likes: Any = client.likes("likes", store=store, options=LikeOptions(**options))

    async def call(self, method: str, *args: Any, **named: Any) -> Any:
        function = getattr(self.likes, method)
        if inspect.iscoroutinefunction(function):
            return await function(*args, **named)
        return await asyncio.to_thread(function, *args, **named)

    async def like(self, item: int, user: str) -> LikeResult:
        result: LikeResult = await self.call("like", item, user)
        return result

    async def status(self, item: int, user: str | None = None) -> LikeStatus:
        result: LikeStatus = await self.call("status", item, user)
        return result

    @contextlib.asynccontextmanager
    async def flusher(self, **named: Any) -> AsyncIterator[Any]:
        context = self.likes.flusher(**named)
        if self.kind == "threads":
            stats = await asyncio.to_thread(context.__enter__)
            try:
                yield stats
            finally:
                await asyncio.to_thread(context.__exit__, None, None, None)
        else:
            async with context as stats:
                yield stats

    def count_requests(self) -> list[int]:
        """Return live counters of [single requests, pipelines]."""
        counts = [0, 0]
        waits = self.likes._engine.waits
        port = waits.request_io if waits.is_async else waits.io  # The sync one only wraps this.
        run, all_ = port._run, port._all

        def counting_run(call: Any) -> Any:
            counts[0] += 1
            return run(call)

        def counting_all(calls: Sequence[Any], *options: Any) -> Any:
            counts[1] += 1
            return all_(calls, *options)

        port._run, port._all = counting_run, counting_all
        return counts

    async def close(self) -> None:
        for closing in self._closing:
            done = closing()
            if inspect.isawaitable(done):
                await done
        self.engine.dispose()


MakeApi = Callable[..., LikesApi]


@pytest.fixture(params=["async", "mixed", "threads"])
async def make_api(
    request: pytest.FixtureRequest, server_url: str, namespace: str, tmp_path: Path
) -> AsyncIterator[MakeApi]:
    apis: list[LikesApi] = []

    def make(**options: Any) -> LikesApi:
        common = {"shards": 2, "flush_delay": 0.0} | options
        api = LikesApi(request.param, server_url, namespace, tmp_path / "likes.db", **common)
        apis.append(api)
        return api

    yield make
    for api in apis:
        await api.close()


@pytest.fixture
def api(make_api: MakeApi) -> LikesApi:
    return make_api()


# -- one user, one item


async def test_like_and_unlike(api: LikesApi) -> None:
    item = add_item(api.engine, 1, "u1")
    assert await api.status(item, "u1") == LikeStatus(True, 1)
    assert await api.status(item) == LikeStatus(False, 1)
    assert await api.like(item, "u2") == LikeResult(True, 2, True)
    assert await api.like(item, "u2") == LikeResult(True, 2, False)
    assert await api.call("unlike", item, "u1") == LikeResult(False, 1, True)
    assert await api.call("set", item, "u1", liked=False) == LikeResult(False, 1, False)
    assert await api.call("drain") == 0
    assert rows_of(api.engine, item) == {"u2"}
    assert count_of(api.engine, item) == 1


async def test_item_that_does_not_exist(api: LikesApi) -> None:
    for method, args in (("like", (404, "u1")), ("status", (404, "u1")), ("status", (404,))):
        with pytest.raises(UnknownItem, match="404"):
            await api.call(method, *args)


async def test_two_clients_see_each_others_changes(make_api: MakeApi) -> None:
    first, other = make_api(), make_api()
    item = add_item(first.engine, 1)
    await first.like(item, "u1")
    assert await other.status(item, "u1") == LikeStatus(True, 1)
    assert await other.call("unlike", item, "u1") == LikeResult(False, 0, True)
    assert await first.status(item, "u1") == LikeStatus(False, 0)


async def test_first_callers_share_the_opening_of_a_shard(
    make_api: MakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Separate attempts would queue for the database lock and time out."""
    api, raised = make_api(shards=1), list[int]()
    store = type(api.likes._store)
    raise_epoch = store.raise_epoch

    def counted(self: Any, shard_id: Any, seen: int, epoch: int) -> Any:
        raised.append(epoch)
        return raise_epoch(self, shard_id, seen, epoch)

    monkeypatch.setattr(store, "raise_epoch", counted)
    item = add_item(api.engine, 1)
    await asyncio.gather(*[api.like(item, f"u{number}") for number in range(50)])
    assert len(raised) == 1


# Input validation


@pytest.mark.parametrize("kind", ["async", "mixed", "threads"])
async def test_bad_input_is_refused_before_anything_is_sent(
    tmp_path: Path, namespace: str, kind: str
) -> None:
    """No server is running, so any request would fail with another error."""
    api = LikesApi(kind, f"unix://{tmp_path}/nobody", namespace, tmp_path / "likes.db")
    with pytest.raises(Refused):
        await api.call("like", 2**64, "u")
    assert await api.call("status_many", [2**64]) == {}
    for item, user in (("1", "u"), (True, "u"), (1.0, "u"), (None, "u")):
        with pytest.raises(Refused):
            await api.call("like", item, user)
        with pytest.raises(Refused):
            await api.call("status_many", [item], user)
    for bad in ("", 7, None, "x" * 300, "\ud800"):
        with pytest.raises(Refused):
            await api.call("like", 1, bad)
    for liked in (1, "yes", None):
        with pytest.raises(Refused, match="True or False"):
            await api.call("set", 1, "u", liked=liked)
    await api.close()


# -- feeds


async def test_warm_feed_is_one_round_trip(api: LikesApi) -> None:
    items = [add_item(api.engine, number, "u1") for number in range(1, 31)]
    first = await api.call("status_many", items, "u1")
    assert first == dict.fromkeys(items, LikeStatus(True, 1))
    await api.call("preload", items)
    counts = api.count_requests()
    assert await api.call("status_many", items, "u1") == first
    assert sum(counts) == 1
    assert await api.status(items[0], "u1") == LikeStatus(True, 1)
    assert sum(counts) == 2


async def test_feed_is_reloaded_after_data_loss(api: LikesApi) -> None:
    items = [add_item(api.engine, number, "u1") for number in (1, 2, 3)]
    warm = await api.call("status_many", items, "u1")
    await wipe(api)
    assert await api.call("status_many", items, "u1") == warm


async def wipe(api: LikesApi) -> None:
    async def command(*args: str) -> Any:
        reply = api.client.command(*args)
        return await reply if inspect.isawaitable(reply) else reply

    keys = await keys_like(command, f"{{{api.client.namespace}:*")
    assert keys
    for key in keys:
        await command("DEL", key)


# -- flushers


async def test_flusher_saves_all_changes(api: LikesApi) -> None:
    items = [add_item(api.engine, number) for number in range(1, 6)]
    async with api.flusher() as stats:
        for item in items:
            for user in ("u1", "u2"):
                await api.like(item, user)
        await api.call("unlike", items[0], "u1")
        await until(lambda: all("u2" in rows_of(api.engine, item) for item in items))
        await until(lambda: stats.passes > 0)
    assert rows_of(api.engine, items[0]) == {"u2"}
    assert rows_of(api.engine, items[1]) == {"u1", "u2"}
    assert drifted(api.engine) == []
    counters = api.likes.stats()
    assert (counters["sets"], counters["changes"]) == (11, 11)
    assert counters["failures"] == 0
    backlog = await api.call("backlog")
    assert (backlog.items, backlog.oldest) == (0, 0.0)


async def test_backlog_reports_size_and_age(make_api: MakeApi) -> None:
    api = make_api(flush_delay=NEVER)
    assert (await api.call("backlog")).items == 0
    for number in (1, 2, 3):
        await api.like(add_item(api.engine, number), "u1")
    first = await api.call("backlog")
    assert first.items == 3

    async def older() -> bool:
        return bool((await api.call("backlog")).oldest > first.oldest)

    while not await older():
        pass
    assert await api.call("drain") == 0
    assert await api.call("backlog") == type(first)(0, 0.0)


async def test_drain_returns_the_remainder_when_the_database_is_locked(
    make_api: MakeApi, caplog: pytest.LogCaptureFixture
) -> None:
    api = make_api(busy=0.05)
    items = [add_item(api.engine, number) for number in (1, 2, 3)]
    for item in items:
        await api.like(item, "u1")
    with locked(api):
        assert await api.call("drain", 0.05) == 3
        with caplog.at_level(logging.WARNING, "fencepost.likes"):
            async with api.flusher(drain=0.05):
                pass
        assert "3 items are still in the journal" in caplog.text
    assert await api.call("drain") == 0
    assert all(rows_of(api.engine, item) == {"u1"} for item in items)


@contextlib.contextmanager
def locked(api: LikesApi) -> Iterator[None]:
    """Hold the database's write lock."""
    with api.engine.connect() as connection:
        connection.exec_driver_sql("BEGIN IMMEDIATE")
        yield
        connection.exec_driver_sql("ROLLBACK")


async def test_flusher_logs_a_failure_once_and_recovers(
    make_api: MakeApi, caplog: pytest.LogCaptureFixture
) -> None:
    api = make_api(busy=0.05)
    item = add_item(api.engine, 1)
    await api.like(item, "u1")
    with caplog.at_level(logging.WARNING, "fencepost.likes"), contextlib.ExitStack() as lock:
        lock.enter_context(locked(api))  # before the flusher begins, or it may be done already
        async with api.flusher() as stats:
            await until(lambda: stats.failures >= 2)
            lock.close()
            await until(lambda: rows_of(api.engine, item) == {"u1"})
    failures = [record for record in caplog.records if "flush failed" in record.message]
    assert len(failures) == 1
    assert "locked" in stats.last_failure


async def test_deleted_item_does_not_block_the_flush_of_others(api: LikesApi) -> None:
    deleted, existing = add_item(api.engine, 1), add_item(api.engine, 2)
    await api.like(deleted, "u1")
    await api.like(existing, "u1")
    delete_item(api.engine, deleted)
    async with api.flusher():
        await until(lambda: rows_of(api.engine, existing) == {"u1"})
        await until(lambda: api.likes.stats()["orphans"] == 1)
    with pytest.raises(UnknownItem):
        await api.status(deleted, "u1")


async def test_several_flushers_in_one_process(make_api: MakeApi) -> None:
    apis = [make_api() for _ in range(3)]
    items = [add_item(apis[0].engine, number) for number in range(1, 9)]
    async with contextlib.AsyncExitStack() as stack:
        for api in apis:
            await stack.enter_async_context(api.flusher())
        for number in range(40):
            api = apis[number % 3]
            await api.like(items[number % 8], f"u{number % 5}")
    assert drifted(apis[0].engine) == []
    for number, item in enumerate(items):
        expected = {f"u{n % 5}" for n in range(40) if n % 8 == number}
        assert rows_of(apis[0].engine, item) == expected
        assert (await apis[0].status(item)).count == len(expected)


async def test_sync_api_rejects_an_async_store(server_url: str, namespace: str) -> None:
    engine = create_async_engine("sqlite+aiosqlite://")
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("likes", store=AsyncSqlLikes(engine, **TABLES))
        with pytest.raises(Refused, match="async client"):
            likes.like(1, "u1")
    await engine.dispose()


async def test_unreachable_server_raises_unavailable(tmp_path: Path, namespace: str) -> None:
    engine = open_database(tmp_path / "x.db")
    with Client.from_url(f"unix://{tmp_path}/nobody", namespace=namespace, timeout=0.01) as client:
        likes = client.likes("likes", store=SqlLikes(engine, **TABLES))
        with pytest.raises(Unavailable):
            likes.like(1, "u1")
    engine.dispose()


# -- concurrency


def test_threads_click_one_item(server_url: str, namespace: str, tmp_path: Path) -> None:
    """Eight threads share a client, users and an item. Their results must fit one history."""
    engine = open_database(tmp_path / "threads.db")
    item = add_item(engine, 1)
    changes: list[tuple[str, bool]] = []
    lock = threading.Lock()
    with Client.from_url(server_url, namespace=namespace) as client:
        options = LikeOptions(shards=1, flush_delay=0.0, claim_time=0.1)
        likes = client.likes("likes", store=SqlLikes(engine, **TABLES), options=options)

        def clicks(seed: int) -> None:
            rng = random.Random(seed)
            for _ in range(40):
                user, liked = f"u{rng.randrange(4)}", rng.random() < 0.5
                result = likes.set(item, user, liked=liked)
                assert 0 <= result.count <= 4
                if result.changed:
                    with lock:
                        changes.append((user, liked))

        with likes.flusher(), ThreadPoolExecutor(8) as pool:
            list(pool.map(clicks, range(8)))
        # A user's changes must alternate between like and unlike.
        net = {user: 0 for user, _ in changes}
        for user, liked in changes:
            net[user] += 1 if liked else -1
        likers = {user for user, balance in net.items() if balance}
        assert set(net.values()) <= {0, 1}
        assert rows_of(engine, item) == likers
        assert likes.status(item).count == count_of(engine, item) == len(likers)
    engine.dispose()


def test_processes_click_while_flushers_are_killed(
    server_url: str, namespace: str, tmp_path: Path
) -> None:
    """Two flushers get SIGKILL at random times. Every acknowledged like must still reach SQL."""
    path = tmp_path / "processes.db"
    engine = open_database(path)
    database = f"sqlite:///{path}"
    items = [add_item(engine, number) for number in range(1, 7)]
    rng = random.Random(7)
    clickers = [
        click(server_url, namespace, database, user_prefix, 80, items) for user_prefix in "abc"
    ]
    with flushing(server_url, namespace, database, 2) as flushers:
        for flusher in flushers:
            # Kill the flusher at a random point.
            with contextlib.suppress(subprocess.TimeoutExpired):
                clickers[0].wait(rng.random() * 0.3)
            flusher.send_signal(signal.SIGKILL)
    truth: dict[str, bool] = {}
    for clicker in clickers:
        out, _ = clicker.communicate(timeout=TIMEOUT)
        assert clicker.returncode == 0
        truth |= json.loads(out)
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes(NAME, store=SqlLikes(engine, **TABLES), options=OPTIONS)
        expected: dict[int, set[str]] = {item: set() for item in items}
        for pair, liked in truth.items():
            item, user = pair.split()
            assert likes.status(int(item), user).liked is liked
            if liked:
                expected[int(item)].add(user)
        assert likes.drain() == 0
        for number, likers in expected.items():
            assert rows_of(engine, number) == likers
            assert likes.status(number).count == count_of(engine, number) == len(likers)
        assert likes.backlog().items == 0
    engine.dispose()


def click(
    url: str, namespace: str, database: str, user_prefix: str, count: int, items: list[int]
) -> subprocess.Popen[str]:
    args = [url, namespace, database, user_prefix, str(count), *map(str, items)]
    return preloaded.SQL.popen(
        [sys.executable, "-m", "support.programs.likes_clicks", *args],
        cwd=TESTS,
        stdout=subprocess.PIPE,
        text=True,
    )


def test_errors_share_a_base_class() -> None:
    assert issubclass(UnknownItem, FencepostError)
    assert issubclass(UnknownItem, LookupError)
    assert issubclass(Refused, ValueError)
