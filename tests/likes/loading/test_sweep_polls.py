"""The leading flusher polls for sweeps, and the others take over from it."""

import contextlib
import threading
from collections import Counter

import pytest

from fencepost import AsyncClient
from fencepost.likes import SqlLikes
from fencepost.likes.loading import sweeper
from likes.loading.test_sweep import ITEMS, _small_steps, head
from support.until import until
from support.worlds.likes import TABLES

__all__ = ["_small_steps"]


@pytest.fixture
def polls(monkeypatch, _small_steps):
    """The number of polls by sweeper."""
    monkeypatch.setattr(sweeper, "START_DELAY", 0)
    monkeypatch.setattr(sweeper, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr("fencepost.journal.flushing.standby.SILENCE", 3600)
    monkeypatch.setattr("fencepost.journal.flushing.flusher.STANDBY_POLL_INTERVAL", 3600)
    counts = Counter()
    poll = sweeper.Sweeper._poll

    async def counted(self):
        await poll(self)
        counts[self] += 1

    monkeypatch.setattr(sweeper.Sweeper, "_poll", counted)
    return counts


@contextlib.asynccontextmanager
async def flusher(likes):
    if isinstance(likes.api._client, AsyncClient):
        async with likes.api.flusher():
            yield
    else:
        with likes.api.flusher():
            yield


def leader_key(likes):
    return f"{likes.api._shards[0].keys.epoch_record}:flusher:2"


async def test_one_process_polls_until_it_stops(open_likes, polls):
    async with contextlib.AsyncExitStack() as stack:
        async with flusher(open_likes(keep_warm=True)):
            await until(lambda: polls.total() > 1)
            await stack.enter_async_context(flusher(open_likes(keep_warm=True)))
            await until(lambda: len(polls) == 2)
            goal = polls.total() + 10
            await until(lambda: polls.total() > goal)
            assert min(polls.values()) == 1
        await until(lambda: min(polls.values()) > 1)


@pytest.mark.usefixtures("polls")
async def test_sweeping_leader_reports_itself_busy(open_likes, engine, client):
    resume = threading.Event()

    class Slow(SqlLikes):
        def items_before(self, *arguments):
            resume.wait(60)
            return super().items_before(*arguments)

    likes = open_likes(Slow(engine, **TABLES), keep_warm=True)
    async with flusher(likes):
        await until(lambda: client.command("HGET", leader_key(likes), "state") == b"busy")
        resume.set()
        await until(lambda: client.command("HGET", leader_key(likes), "state") == b"idle")


async def test_misses_start_a_sweep_if_the_leader_does_not(open_likes, client, polls, monkeypatch):
    monkeypatch.setattr(sweeper, "POLL_INTERVAL", 0)
    likes = open_likes(keep_warm=True)
    await likes.preload()
    client.command("HSET", leader_key(likes), "token", "dead", "rank", 1, "state", "idle")
    async with flusher(likes):
        await until(lambda: polls)
        await likes.invalidate_all()
        await likes.status(2)
        await likes.run_loads()
        await until(lambda: client.command("EXISTS", head(likes, ITEMS[-1])))


@pytest.mark.usefixtures("polls")
async def test_idle_process_sweeps_beside_a_leader_without_keep_warm(
    open_likes, client, monkeypatch
):
    monkeypatch.setattr(sweeper, "START_DELAY", 0.5)
    monkeypatch.setattr("fencepost.journal.flushing.flusher.STANDBY_POLL_INTERVAL", 0.05)
    monkeypatch.setattr("fencepost.journal.flushing.standby._LEASE", 3600)
    likes = open_likes(keep_warm=True)
    async with flusher(open_likes()):
        await until(lambda: client.command("EXISTS", leader_key(likes)))
        async with flusher(likes):
            for _ in range(2):
                await until(lambda: client.command("EXISTS", head(likes, ITEMS[-1])))
                client.command("DEL", head(likes, ITEMS[-1]), likes.api._shards[0].keys.sweep)
