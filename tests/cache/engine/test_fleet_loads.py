"""``max_loads_total``: the loads of a cache over all processes are bounded by a semaphore."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from fencepost import Client
from fencepost.errors import Overloaded, Refused, Unavailable, WaitTimeout
from fencepost.lock import Lease
from support import preloaded
from support.adapters.cache import CacheAdapter, Loader, Make, both_apis, only_async
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess
from support.until import until

TESTS = Path(__file__).parents[2]


async def permits_in_use(api: CacheAdapter) -> int:
    """Return the number of acquired permits."""
    semaphore = api.client.semaphore("cache:products", permits=1)
    found = semaphore.holders()
    return len(await found if api.kind == "async" else found)


@both_apis
@pytest.mark.parametrize("total", [2, None], ids=["two in all", "control"])
async def test_max_loads_total_applies_across_clients(
    make: Make, kind: str, total: int | None
) -> None:
    """The control without the option runs more than two loads at once."""
    apis = [make(max_loads_total=total) for _ in range(2)]
    loader = Loader(kind, held=True)
    callers = [
        asyncio.ensure_future(api.get(f"k{n}{m}", loader.load))
        for m, api in enumerate(apis)
        for n in range(6)
    ]
    await until(lambda: loader.running == (total or 12))
    if total:
        assert await permits_in_use(apis[0]) == 2
    loader.go.set()
    assert await asyncio.gather(*callers) == ["v"] * 12
    assert loader.calls == 12
    assert loader.peak == (total or 12)
    while await permits_in_use(apis[0]):
        pass


@both_apis
async def test_overlapping_loads_keep_no_permit_until_it_expires(make: Make, kind: str) -> None:
    """A permit that outlived every load would reach ``max_hold``, and the total would be exceeded."""
    api = make(max_loads_total=2)
    semaphore = api.client.semaphore("cache:products", permits=2)

    async def fences() -> list[int]:
        found = semaphore.holders()
        return sorted(holder.fence for holder in (await found if kind == "async" else found))

    loaders, callers = [Loader(kind, held=True) for _ in range(2)], []
    for number, loader in enumerate(loaders):
        callers.append(asyncio.ensure_future(api.get(f"k{number}", loader.load)))
        await until(loader.began.is_set)
    _, newer = await fences()
    loaders[0].go.set()
    await callers[0]
    while len(remaining := await fences()) > 1:
        pass
    loaders[1].go.set()
    await callers[1]
    assert remaining == [newer]


@both_apis
async def test_bulk_load_uses_one_permit(make: Make, kind: str) -> None:
    api = make(max_loads_total=1)
    seen: list[int] = []

    def load_many(keys: list[str]) -> dict[str, str]:
        seen.append(len(keys))
        return dict.fromkeys(keys, "v")

    keys = [f"k{n}" for n in range(5)]
    assert await api.get_many(keys, load_many) == dict.fromkeys(keys, "v")
    assert seen == [5]
    while await permits_in_use(api):
        pass


@both_apis
async def test_waiting_too_long_for_a_permit_raises_overloaded(make: Make, kind: str) -> None:
    first, second = make(max_loads_total=1), make(max_loads_total=1)
    loader = Loader(kind, held=True)
    running = asyncio.ensure_future(first.get("a", loader.load))
    await loader.wait_began()
    second.cache._context.limiter._timeout = 0.01
    with pytest.raises(Overloaded, match="max_loads_total"):
        await second.get("b", loader.load)
    assert await second.command("EXISTS", second.key("b").lease) == 0
    loader.go.set()
    assert await running == "v"
    second.cache._context.limiter._timeout = 60
    assert await second.get("b", loader.load) == "v"


@both_apis
async def test_failed_load_releases_its_permit(make: Make, kind: str) -> None:
    api = make(max_loads_total=1)
    with pytest.raises(KeyError):
        await api.get("a", Loader(kind, KeyError("a")).load)
    assert await api.get("b", Loader(kind).load) == "v"


def test_permit_is_released_when_no_thread_can_start(
    server_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("products", max_loads_total=1)

        def load() -> str:
            def fail_to_start(thread: threading.Thread) -> None:
                raise RuntimeError("can't start new thread")

            monkeypatch.setattr(threading.Thread, "start", fail_to_start)
            return "v"

        assert cache.get("a", load) == "v"
        monkeypatch.undo()
        assert cache.get("b", lambda: "w") == "w"


def test_failure_to_request_a_permit_releases_the_lease(
    server_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_to_start(thread: threading.Thread) -> None:
        if thread.name == "fencepost-lease-renewer":
            raise RuntimeError("can't start new thread")
        start(thread)

    start = threading.Thread.start
    # Closing waits this long for the renewer, which has not started.
    with Client.from_url(server_url, namespace=namespace, timeout=3) as client:
        cache = client.cache("products", max_loads_total=1)
        monkeypatch.setattr(threading.Thread, "start", fail_to_start)
        with pytest.raises(RuntimeError, match="can't start"):
            cache.get("a", lambda: "v")
        assert client.command("EXISTS", cache._context.keys("a").lease) == 0


async def test_cancelled_load_releases_its_permit(server_url: str, namespace: str) -> None:
    api = CacheAdapter("async", server_url, namespace, max_loads_total=1)
    loader = Loader("async", held=True)
    running = asyncio.create_task(api.get("a", loader.load))
    await loader.wait_began()
    waiting = asyncio.create_task(api.get("b", loader.load))
    while await api.command("ZCARD", "{" + namespace + ":semaphore:cache%3Aproducts}:q") != 1:  # noqa: ASYNC110
        await asyncio.sleep(0)
    for task in (waiting, running):
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    loader.go.set()
    assert await api.get("c", loader.load) == "v"
    await api.close()


@only_async
async def test_thread_that_takes_too_long_keeps_its_permit(
    make: Make, expire_load: Callable[[CacheAdapter, str], None]
) -> None:
    """The thread cannot be stopped and is still using the source."""
    api = make(max_loads_total=1)
    stuck = Loader("threads", "late", held=True)
    reading = asyncio.ensure_future(api.get("a", stuck.load))
    await stuck.wait_began()
    expire_load(api, "a")
    with pytest.raises(WaitTimeout, match="took longer"):
        await reading
    assert await permits_in_use(api) == 1
    api.cache._context.limiter._timeout = 0.01
    with pytest.raises(Overloaded, match="max_loads_total"):
        await api.get("b", lambda: "no room")
    stuck.go.set()
    while await permits_in_use(api):
        pass
    api.cache._context.limiter._timeout = 60
    assert await api.get("b", lambda: "room") == "room"


# -- server failures


@both_apis
async def test_without_the_server_a_process_bounds_its_own_loads(
    server: ServerProcess, namespace: str, kind: str
) -> None:
    """Loads do not wait for a permit, but ``max_loads`` still applies."""
    loader = Loader(kind, held=True)
    with Proxy(server) as proxy:
        api = CacheAdapter(kind, proxy.url, namespace, max_loads=3, max_loads_total=1)
        await api.command("PING")
        proxy.hold("request")
        callers = [asyncio.ensure_future(api.get(f"k{n}", loader.load)) for n in range(6)]
        await until(lambda: loader.running == 3)
        loader.go.set()
        assert await asyncio.gather(*callers) == ["v"] * 6
        assert loader.peak == 3
        proxy.release("request")
        await api.close()


def test_permit_release_does_not_wait_for_an_unresponsive_server(
    open_client: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    answered, in_time, release = threading.Event(), [], Lease.release

    def delayed_release(lease: Lease) -> bool:
        in_time.append(answered.wait(30))
        return release(lease)

    monkeypatch.setattr(Lease, "release", delayed_release)
    assert open_client().cache("products", max_loads_total=1).get("k", lambda: "v") == "v"
    answered.set()
    while not in_time:
        pass
    assert in_time == [True]


@both_apis
async def test_on_down_raise_applies_to_the_permit(
    server: ServerProcess, namespace: str, kind: str
) -> None:
    """The server fails between the lookup and the permit request."""
    loader = Loader(kind)
    with Proxy(server) as proxy:
        api = CacheAdapter(kind, proxy.url, namespace, max_loads_total=1, on_down="raise")
        await api.command("PING")

        def fail(*_: Any, **__: Any) -> Any:
            raise Unavailable("simulated outage")

        api.cache._context.limiter._semaphore._admit = fail
        with pytest.raises(Unavailable):
            await api.get("k", loader.load)
        assert loader.calls == 0
        await api.close()


@pytest.mark.parametrize("bad", [0, -1, 1.5, True, "3", 10**9, float("nan")])
def test_invalid_max_loads_total_is_rejected(bad: Any) -> None:
    with pytest.raises(Refused, match="max_loads_total"):
        Client.from_url("redis://localhost").cache("x", max_loads_total=bad)


# -- real processes

LOADS = """
import sys
from fencepost import Client
url, namespace, total, index, hangs = sys.argv[1:]
client = Client.from_url(url, namespace=namespace)
options = {"max_loads_total": int(total)} if int(total) else {}
cache = client.cache("products", lease=1.0 if hangs else 20.0, **options)
peak = 0

def load():
    global peak
    peak = max(peak, client.command("INCR", f"{namespace}:loading"))
    if hangs == "hangs":
        print("loading", flush=True)
        sys.stdin.read()
    client.command("DECR", f"{namespace}:loading")
    return "v"

print("ready", flush=True)
sys.stdin.readline()
for n in range(40):
    cache.get(f"{index}:{n}", load)
print(peak, flush=True)
"""


@pytest.fixture
def spawn(server_url: str, namespace: str) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    made: list[subprocess.Popen[str]] = []

    def create(total: int, index: int, hangs: str = "") -> subprocess.Popen[str]:
        arguments = [server_url, namespace, str(total), str(index), hangs]
        made.append(
            preloaded.FEATURES.popen(
                [sys.executable, "-c", LOADS, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env={**os.environ, "PYTHONPATH": os.pathsep.join((str(TESTS), *sys.path))},
            )
        )
        return made[-1]

    yield create
    for process in made:
        process.kill()
        process.communicate()


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, "the process ended"
    return line.strip()


def resume(process: subprocess.Popen[str]) -> None:
    assert process.stdin is not None
    process.stdin.write("go\n")
    process.stdin.flush()


@pytest.mark.parametrize("total", [1, 0], ids=["limited", "control"])
def test_processes_never_load_more_at_once_than_their_total(spawn: Any, total: int) -> None:
    """Each loader counts concurrent loads. The control without a limit sees more than one."""
    peaks: list[int] = []
    while not peaks or (not total and max(peaks) < 2):
        processes = [spawn(total, len(peaks) + n) for n in range(2)]
        for process in processes:
            assert read_line(process) == "ready"
        for process in processes:
            resume(process)
        peaks += [int(read_line(process)) for process in processes]
    assert max(peaks) == 1 if total else max(peaks) >= 2


def test_permit_of_a_killed_process_expires(spawn: Any, server_url: str, namespace: str) -> None:
    dead = spawn(1, 0, "hangs")
    assert read_line(dead) == "ready"
    resume(dead)
    assert read_line(dead) == "loading"
    with Client.from_url(server_url, namespace=namespace) as client:
        semaphore = client.semaphore("cache:products", permits=1)
        assert semaphore.try_acquire() is None
        dead.kill()
        assert client.cache("products", max_loads_total=1).get("k", lambda: "v") == "v"
