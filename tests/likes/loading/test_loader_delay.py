"""Which background loads wait for their batch to fill."""

import pytest

from fencepost.likes.loading import loader, sweeper
from fencepost.likes.loading.progress import Progress
from support.worlds.likes import add_item


@pytest.fixture(autouse=True)
def waits(monkeypatch):
    """The size of each batch that has waited."""
    waits = []

    async def record(self, io):
        waits.append(len(self))

    monkeypatch.setattr(loader.Loader, "_let_batch_fill", record)
    monkeypatch.setattr(sweeper, "START_DELAY", 3600)
    return waits


@pytest.mark.parametrize("reason", [None, "no keep_warm", "large item", "large table"])
async def test_idle_loader_waits_only_for_a_reason(open_likes, waits, monkeypatch, reason):
    async def partial_sweep(io, keys):
        return Progress(boundary="1"), 0

    if reason == "large item":
        monkeypatch.setattr(loader, "_SMALL_BATCH", 0)
    elif reason == "large table":
        monkeypatch.setattr(loader, "read_progress", partial_sweep)
    likes = open_likes(keep_warm=reason != "no keep_warm")
    await likes.preload([1])
    await likes.like(1, "ann", durability="committed")
    for hits in (1, 2):
        await likes.invalidate(1)
        for _ in range(2):
            await likes.status(1, "ann")
        await likes.run_loads()
        assert (await likes.status(1, "ann")).liked
        assert likes.api.stats()["page_hits"] == hits
    assert waits == ([1, 1] if reason else [1])


async def test_first_batch_waits_because_the_process_may_fork(open_likes, waits):
    likes = open_likes(keep_warm=True)
    await likes.status(1, "ann")
    await likes.run_loads()
    assert waits == [1]


async def test_batch_that_follows_another_waits(open_likes, engine, waits, monkeypatch):
    monkeypatch.setattr(loader, "MAX_LOAD_BATCH", 2)
    for item in (2, 3, 4):
        add_item(engine, item)
    likes = open_likes(keep_warm=True)
    await likes.status(4, "ann")
    await likes.run_loads()
    waits.clear()
    await likes.status_many([1, 2, 3], "ann")
    await likes.run_loads()
    assert waits == [1]
