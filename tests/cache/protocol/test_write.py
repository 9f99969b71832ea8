"""Write-through and write-around through both APIs, including their failures."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from fencepost import AsyncClient
from fencepost.cache import Batch, Loaded
from fencepost.errors import OutcomeUnknown, Unavailable
from support.adapters.cache import CacheAdapter, Loader, Make, both_apis
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess


class Source:
    """A data source with one value."""

    def __init__(self, kind: str, value: Any = 0) -> None:
        self.kind = kind
        self.value = value
        self.error: Exception | None = None

    def _save(self, value: Any) -> Any:
        if self.error is not None:
            raise self.error
        self.value = value
        return f"saved {value}"

    @property
    def save(self) -> Callable[..., Any]:
        async def save(value: Any = None) -> Any:
            return self._save(value)

        return save if self.kind == "async" else lambda value=None: self._save(value)

    @property
    def load(self) -> Callable[..., Any]:
        async def load() -> Any:
            return self.value

        return load if self.kind == "async" else lambda: self.value


@both_apis
async def test_write_through_caches_the_saved_value(make: Make, kind: str) -> None:
    api, source = make(), Source(kind)
    await api.get("k", source.load)
    written = await api.write_through("k", 7, source.save, tags=["g"], ttl=5)
    assert (written.published, written.reason, written.saved) == (True, "", "saved 7")
    entry = await api.peek("k")
    assert (entry.value, entry.tags) == (7, ("g",))
    assert entry.fresh_until - entry.read_began == pytest.approx(5, abs=0.01)
    assert await api.command("EXISTS", api.key("k").intents) == 0


@both_apis
async def test_save_can_return_the_value_to_cache(make: Make, kind: str) -> None:
    api = make()
    loader = Loader(kind, Loaded({"id": 1, "made": "now"}, revision=4))
    await api.write_through("k", {"id": 1}, loader.load)
    assert loader.arguments == [({"id": 1},)]
    entry = await api.peek("k")
    assert (entry.value, entry.revision) == ({"id": 1, "made": "now"}, 4)


@both_apis
async def test_write_around_removes_the_entry(make: Make, kind: str) -> None:
    api, source = make(), Source(kind)
    await api.get("k", source.load)

    async def save() -> None:
        source.value = 3

    def save_sync() -> None:
        source.value = 3

    written = await api.write_around("k", save if kind == "async" else save_sync)
    assert (written.published, written.reason) == (False, "around")
    assert await api.peek("k") is None
    assert await api.get("k", source.load) == 3


async def test_save_may_be_a_lambda_around_a_coroutine_function(
    server_url: str, namespace: str
) -> None:
    """If the returned coroutine were not awaited, an unsaved value would be cached."""
    rows: dict[str, int] = {}

    async def save(key: str, value: int) -> None:
        rows[key] = value

    async def save_many(batch: Batch[int]) -> None:
        rows.update({entry.key: entry.value or 0 for entry in batch})

    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("products")
        await cache.write_around("around", lambda: save("around", 1))
        await cache.write_through("through", 2, lambda value: save("through", value))
        behind = client.cache("behind", shards=1, on_down="raise").behind(
            lambda batch: save_many(batch), gate=None
        )
        await behind.set("behind", 3)
        await behind.drain()
    assert rows == {"around": 1, "through": 2, "behind": 3}


@both_apis
@pytest.mark.parametrize("method", ["write_through", "write_around"])
async def test_failed_save_removes_the_entry(make: Make, kind: str, method: str) -> None:
    api, source = make(), Source(kind)
    await api.get("k", source.load)
    source.error = OSError("the database is down")
    value = (7,) if method == "write_through" else ()
    with pytest.raises(OSError, match="down"):
        await getattr(api, method)("k", *value, source.save)
    assert await api.peek("k") is None
    assert await api.command("EXISTS", api.key("k").intents) == 0
    assert await api.get("k", source.load) == 0


@both_apis
async def test_writers_that_overlap_leave_no_older_value(make: Make, kind: str) -> None:
    apis, source = [make(), make()], Source(kind)
    loader = Loader(kind, held=True)
    first = asyncio.ensure_future(apis[0].write_through("k", 1, loader.load))
    await loader.wait_began()
    written = await apis[1].write_through("k", 2, source.save)
    assert (written.published, written.reason) == (False, "overlapped")
    loader.go.set()
    assert (await first).reason == "overlapped"
    assert await apis[0].peek("k") is None


@both_apis
async def test_load_during_a_write_is_not_cached(make: Make, kind: str) -> None:
    api, source = make(), Source(kind, "before")
    loader = Loader(kind, held=True)
    writing = asyncio.ensure_future(api.write_through("k", "after", loader.load))
    await loader.wait_began()
    entry = await make().entry("k", source.load)
    assert (entry.value, entry.published, entry.reason) == ("before", False, "writing")
    assert await api.peek("k") is None
    loader.go.set()
    assert (await writing).published
    assert (await api.peek("k")).value == "after"


@both_apis
async def test_load_that_a_write_stopped_is_not_published(make: Make, kind: str) -> None:
    api, source, loader = make(), Source(kind), Loader(kind, "old", held=True)
    reading = asyncio.ensure_future(make().get("k", loader.load))
    await loader.wait_began()
    await api.write_through("k", "new", source.save)
    loader.go.set()
    assert await reading == "new"


@both_apis
async def test_save_is_not_called_if_the_intent_cannot_be_registered(
    kind: str, server: ServerProcess, namespace: str
) -> None:
    source = Source(kind)
    with Proxy(server) as proxy:
        api = CacheAdapter(kind, proxy.url, namespace, writes_on_down="raise")
        await api.command("PING")
        proxy.hold("request", "EVALSHA")
        with pytest.raises((OutcomeUnknown, Unavailable)):
            await api.write_through("k", 7, source.save)
        assert source.value == 0
        await api.close()


@both_apis
async def test_lost_write_end_is_reported_and_expires(
    make: Make, kind: str, server: ServerProcess, namespace: str
) -> None:
    """The save has committed, and nothing is published until the intent expires."""
    plain, source = make(), Source(kind)
    await plain.set("k", "before")
    with Proxy(server) as proxy:
        api = CacheAdapter(kind, proxy.url, namespace, wire={"timeout": 1.0}, intent=4)
        await api.command("PING")

        async def save(value: Any) -> None:
            source.value = value
            break_off()

        def save_sync(value: Any) -> None:
            source.value = value
            break_off()

        def break_off() -> None:
            proxy.hold("request", "EVALSHA")

        written = await api.write_through("k", 7, save if kind == "async" else save_sync)
        assert (written.published, written.reason, source.value) == (False, "unreachable", 7)
        await api.close()
    assert 0 < await plain.command("PTTL", plain.key("k").entry) <= 4_000
    while await plain.command("EXISTS", plain.key("k").entry, plain.key("k").intents):
        pass
    assert await plain.get("k", source.load) == 7


@both_apis
async def test_uncacheable_saved_value_does_not_raise(make: Make, kind: str) -> None:
    """An exception would suggest that the save failed."""
    api, source = make(), Source(kind)
    await api.get("k", source.load)
    written = await api.write_through("k", print, source.save)
    assert (written.published, written.reason, source.value) == (False, "refused", print)
    written = await api.write_through("k", 8, Loader(kind, Loaded(8, revision=-1)).load)
    assert (written.published, written.reason) == (False, "refused")
    written = await api.write_around("k", Loader(kind, Loaded(8, revision=-1)).load)
    assert (written.published, written.reason) == (False, "refused")
    assert await api.peek("k") is None
    assert await api.command("EXISTS", api.key("k").intents) == 0


@both_apis
async def test_full_server_removes_the_entry_after_a_save(kind: str, namespace: str) -> None:
    with ServerProcess("valkey") as server:
        api, loader = CacheAdapter(kind, server.url, namespace), Loader(kind, held=True)
        await api.set("k", "before")
        writing = asyncio.ensure_future(api.write_through("k", "after", loader.load))
        await loader.wait_began()
        await api.command("CONFIG", "SET", "maxmemory", "100kb")
        loader.go.set()
        written = await writing
        assert (written.published, written.reason) == (False, "refused")
        assert await api.peek("k") is None
        await api.close()


@both_apis
async def test_unresponsive_server_after_the_save_does_not_raise(
    kind: str, server: ServerProcess, namespace: str
) -> None:
    with Proxy(server) as proxy:
        api = CacheAdapter(kind, proxy.url, namespace, wire={"timeout": 1.0})
        loader = Loader(kind, held=True)
        writing = asyncio.ensure_future(api.write_through("k", 7, loader.load, tags=["g"]))
        await loader.wait_began()
        proxy.hold("request")
        loader.go.set()
        written = await writing
        assert (written.published, written.reason) == (False, "unreachable")
        await api.close()


@pytest.mark.parametrize("kind", ["async"])
@pytest.mark.parametrize("verb", ["write_through", "write_around"])
async def test_cancelled_writer_leaves_no_older_value(make: Make, kind: str, verb: str) -> None:
    """An HTTP client may disconnect just after its request has committed."""
    api, source, saved = make(), ["old"], asyncio.Event()

    async def save(*_: str) -> None:
        source[0] = "new"
        saved.set()
        await asyncio.Event().wait()

    async def load() -> str:
        return source[0]

    assert await api.get("k", load) == "old"
    arguments = ("new", save) if verb == "write_through" else (save,)
    writing = asyncio.create_task(getattr(api, verb)("k", *arguments))
    await saved.wait()
    writing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert await api.get("k", load) == "new"
    source[0] = "saved late"  # The driver commits despite the cancellation.
    assert await api.get("k", load) == "saved late"
