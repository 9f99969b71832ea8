"""What a caller receives after the server rejects its loaded value."""

from __future__ import annotations

import asyncio

import pytest

from fencepost.cache import (
    Loaded,
)
from fencepost.errors import RefreshRejected
from support.adapters.cache import (
    Loader,
    Make,
    both_apis,
    put,
)


@both_apis
@pytest.mark.parametrize("policy", ["reread", "stale", "raise"])
async def test_on_rejected_with_a_stale_value(make: Make, kind: str, policy: str) -> None:
    """A load pauses and loses its lease, a successor publishes, and the load resumes."""
    old = make(on_rejected=policy, stale=600, soft_limit=30)
    loader = Loader(kind, "old", held=True)
    await put(old, "k", "before", age=5)
    reading = asyncio.ensure_future(old.entry("k", loader.load))
    await loader.wait_began()
    await old.command("DEL", old.key("k").lease)
    current = make()
    assert (await current.refresh("k", Loader(kind, "new").load)).published
    loader.go.set()
    entry = await reading
    if policy == "reread":
        assert (entry.value, entry.status) == ("new", "reread")
    else:  # A caller with a stale value gets no error.
        assert (entry.value, entry.status) == ("before", "stale")
    assert await current.get("k", loader.load) == "new"
    assert old.count["rejected_successor"] == 1


@both_apis
@pytest.mark.parametrize("policy", ["stale", "raise"])
async def test_on_rejected_without_a_stale_value_raises(make: Make, kind: str, policy: str) -> None:
    old, loader = make(on_rejected=policy), Loader(kind, "old", held=True)
    reading = asyncio.ensure_future(old.get("k", loader.load))
    await loader.wait_began()
    await make().invalidate("k")
    loader.go.set()
    with pytest.raises(RefreshRejected) as caught:
        await reading
    assert caught.value.reason == "invalidated"
    assert old.count["rejected_invalidated"] == 1
    explanation = await old.explain("k")
    assert any("invalidated" in line for line in explanation.advice)


@both_apis
@pytest.mark.parametrize("what", ["invalidated", "writing"])
async def test_on_rejected_raise_applies_to_get_and_get_many(
    make: Make, kind: str, what: str
) -> None:
    api, other = make(on_rejected="raise", rounds=1), make()
    single, many = Loader(kind, "mine", held=True), Loader(kind, {"k": "mine"}, held=True)
    for read, loader in (
        (api.get("k", single.load), single),
        (api.get_many(["k"], many.load), many),
    ):
        save = Loader(kind, held=True)
        writing = asyncio.ensure_future(other.write_through("k", "new", save.load))
        if what == "writing":
            await save.wait_began()
        else:
            save.go.set()
            await writing
            await other.invalidate("k")
        reading = asyncio.ensure_future(read)
        await loader.wait_began()
        if what == "invalidated":
            await other.invalidate("k")
        loader.go.set()
        with pytest.raises(RefreshRejected) as caught:
            await reading
        assert caught.value.reason == what
        save.go.set()
        await writing
        await other.invalidate("k")


@both_apis
async def test_repeated_rejection_ends_in_an_uncached_load(make: Make, kind: str) -> None:
    api, other = make(rounds=2), make()
    loader = Loader(kind, "mine")

    async def load() -> str:
        await other.invalidate("k")
        return await loader.load()  # type: ignore[no-any-return]

    def load_sync() -> str:
        other.cache.invalidate("k")
        return str(loader.load())

    entry = await api.entry("k", load if kind == "async" else load_sync)
    assert (entry.value, entry.published, entry.reason) == ("mine", False, "invalidated")
    assert loader.calls == 3
    assert await api.peek("k") is None


@both_apis
async def test_outdated_revision_is_never_returned(make: Make, kind: str) -> None:
    api, loader = make(rounds=2), Loader(kind, Loaded("old", revision=6))
    await api.invalidate("k", revision=7)
    with pytest.raises(RefreshRejected) as caught:
        await api.get("k", loader.load)
    assert (caught.value.reason, loader.calls) == ("older", 2)
    assert (await api.explain("k")).revision_floor == 7
