"""Acknowledged changes that the server lost are reported by count and by item."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine

from fencepost import AsyncClient, Client
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.observe import Event, LikesLost
from support.servers.valkey import ServerProcess
from support.until import until, until_sync
from support.worlds.likes import NEVER, TABLES, activities, open_database

SLOW = LikeOptions(flush_delay=NEVER, shards=1)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = open_database(tmp_path / "loss.db")
    with engine.begin() as connection:
        connection.execute(activities.insert(), [{"id": n, "like_count": 0} for n in (1, 2, 3)])
    yield engine
    engine.dispose()


@pytest.fixture
def store(engine: Engine) -> SqlLikes:
    store = SqlLikes(engine, **TABLES)
    store.create_tables()
    return store


def lost_in(events: list[Event]) -> list[LikesLost]:
    return [event for event in events if isinstance(event, LikesLost)]


async def test_changes_lost_to_flushall_are_reported(store: SqlLikes) -> None:
    events: list[Event] = []
    with ServerProcess("valkey") as server:
        async with AsyncClient.from_url(server.url, observe=events.append) as client:
            likes = client.likes("activities", store=store, options=SLOW)
            await likes.like(1, "ann")
            await likes.like(1, "bob")
            await likes.like(2, "ann")
            await likes.drain()  # These three likes are now safe in SQL.
            await likes.like(1, "cid")
            await likes.unlike(2, "ann")
            await likes.like(3, "ann")
            await client.command("FLUSHALL")
            assert (await likes.status(1, "cid")).count == 2, "the item is reloaded from SQL"
            await asyncio.gather(*likes._engine.waits.spawned)
            assert [(event.count, set(event.items)) for event in lost_in(events)] == [
                (3, {"1", "2", "3"})
            ]
            assert likes.stats()["lost"] == 3
            assert (await likes.status(2, "ann")).liked


async def test_losses_in_idle_shards_are_reported(store: SqlLikes) -> None:
    options = LikeOptions(flush_delay=NEVER, shards=64)
    with ServerProcess("valkey") as server:
        async with AsyncClient.from_url(server.url) as client:
            likes = client.likes("activities", store=store, options=options)
            assert len({likes._engine.shards.find(item)[1] for item in (1, 2, 3)}) == 3
            for item in (1, 2, 3):
                await likes.like(item, "ann")
            await client.command("FLUSHALL")
            assert not (await likes.status(1, "ann")).liked
            await until(lambda: likes.stats()["lost"] == 3)


async def test_changes_that_survive_a_restart_are_not_reported(store: SqlLikes) -> None:
    events: list[Event] = []
    with ServerProcess("valkey", aof="always") as server:
        async with AsyncClient.from_url(server.url, observe=events.append) as client:
            likes = client.likes("activities", store=store, options=SLOW)
            await likes.like(1, "ann")
            server.restart()
            assert (await likes.status(1, "ann")).liked, "the journal came back and was flushed"
            await asyncio.gather(*likes._engine.waits.spawned)
            assert lost_in(events) == []


async def test_superseded_changes_are_not_reported(
    store: SqlLikes, server_url: str, namespace: str
) -> None:
    """Another process flushed an unlike before the loss."""
    events: list[Event] = []
    async with (
        AsyncClient.from_url(server_url, namespace=namespace, observe=events.append) as client,
        AsyncClient.from_url(server_url, namespace=namespace) as other,
    ):
        likes = client.likes("activities", store=store, options=SLOW)
        other_likes = other.likes("activities", store=store, options=SLOW)
        await likes.like(1, "ann")
        await other_likes.unlike(1, "ann")
        await other_likes.drain()
        await client.command("DEL", likes._shards[0].keys.epoch_record)
        assert not (await likes.status(1, "ann")).liked
        await likes.like(2, "ann")
        await asyncio.gather(*likes._engine.waits.spawned)
        assert lost_in(events) == []


def test_sync_client_reports_losses(store: SqlLikes) -> None:
    events: list[Event] = []
    with (
        ServerProcess("valkey") as server,
        Client.from_url(server.url, observe=events.append) as client,
    ):
        likes = client.likes("activities", store=store, options=SLOW)
        likes.like(1, "ann")
        client.command("FLUSHALL")
        assert likes.status(1, "ann").count == 0
        until_sync(lambda: bool(lost_in(events)))
        assert [(event.count, event.items) for event in lost_in(events)] == [(1, ("1",))]
