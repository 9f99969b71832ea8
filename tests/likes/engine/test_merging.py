"""Concurrent likes of one item share a script call without changing any caller's result."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest

from fencepost import AsyncClient
from fencepost.errors import OutcomeUnknown, UnknownItem
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.options import MAX_CHANGES_PER_CALL
from fencepost.likes.protocol.state import send_changes
from support.worlds.likes import NEVER, TABLES, add_item, open_database, rows_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from sqlalchemy import Engine

    from fencepost.likes import AsyncLikes

OPTIONS = LikeOptions(shards=1, flush_delay=NEVER)


@pytest.fixture
def engine(tmp_path: Path) -> Engine:
    engine = open_database(tmp_path / "together.db")
    for item in (1, 2):
        add_item(engine, item, "ann")
    return engine


@pytest.fixture
async def likes(server_url: str, namespace: str, engine: Engine) -> AsyncIterator[AsyncLikes]:
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("x", store=SqlLikes(engine, **TABLES), options=OPTIONS)
        await likes.preload((1, 2))
        yield likes
    engine.dispose()


def calls_of(likes: AsyncLikes, lost: str = "") -> Counter[str]:
    """Count calls by name. A ``set`` with several changes is "merged". ``lost`` gets no replies."""
    port, counts = likes._engine.waits.request_io, Counter[str]()
    run = port._run

    async def counting(call: Any) -> Any:
        name = "merged" if call.verb == "set" and len(call.keys) > 8 else call.verb
        counts[name] += 1
        reply = await run(call)
        if name == lost:
            raise OutcomeUnknown("the reply was lost")
        return reply

    port._run = counting  # type: ignore[method-assign]
    return counts


async def test_concurrent_likes_take_two_calls_and_get_distinct_counts(likes: AsyncLikes) -> None:
    counts = calls_of(likes)
    results = await asyncio.gather(*(likes.like(1, f"u{n}") for n in range(50)))
    assert [result.count for result in results] == list(range(2, 52))
    assert all(result.changed and result.liked for result in results)
    assert counts == {"set": 1, "merged": 1}  # the first does not wait for the others
    stats = likes.stats()
    assert (stats["merged"], stats["merges"], stats["changes"]) == (49, 1, 50)


async def test_control_unmerged_likes_take_a_call_each(
    likes: AsyncLikes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(likes._engine.writer, "_send", send_changes)
    counts = calls_of(likes)
    await asyncio.gather(*(likes.like(1, f"u{n}") for n in range(50)))
    assert counts == {"set": 50}


async def test_returning_callers_are_merged_again(likes: AsyncLikes) -> None:
    likes._engine.flushing.pressure.next_poll = float(
        "inf"
    )  # A caller that polls the backlog misses its batch.
    counts = calls_of(likes)

    async def clicks(user: str) -> None:
        for click in range(6):
            assert (await likes.set(1, user, liked=click % 2 == 0)).changed

    await asyncio.gather(*(clicks(f"u{n}") for n in range(20)))
    assert (await likes.status(1)).count == 1
    assert counts.total() - counts["mget"] <= 2 * 6 + 1  # of 120


async def test_the_same_user_twice_in_a_tick(likes: AsyncLikes) -> None:
    changes = [("bob", True), ("ann", False), ("bob", True), ("ann", True), ("bob", False)]
    results = await asyncio.gather(*(likes.set(1, user, liked=liked) for user, liked in changes))
    assert [(result.changed, result.count) for result in results] == [
        (True, 2),
        (True, 1),
        (False, 1),
        (True, 2),
        (True, 1),
    ]
    assert await likes.drain() == 0
    assert rows_of(likes._store.engine, 1) == {"ann"}  # type: ignore[attr-defined]


async def test_repeated_like_in_a_batch_gets_the_same_version(
    likes: AsyncLikes,
) -> None:
    changes = [("cid", True), ("bob", True), ("bob", True)]
    _, first, again = await asyncio.gather(
        *(likes.set(1, user, liked=liked) for user, liked in changes)
    )
    assert first.version == again.version != ""


async def test_items_do_not_mix(likes: AsyncLikes) -> None:
    counts = calls_of(likes)
    results = await asyncio.gather(*(likes.like(1 + n % 2, f"u{n}") for n in range(20)))
    assert [result.count for result in results] == [2 + n // 2 for n in range(20)]
    assert counts == {"set": 2, "merged": 2}


async def test_concurrent_committed_likes_reach_sql(likes: AsyncLikes, engine: Engine) -> None:
    results = await asyncio.gather(
        *(likes.like(1, f"u{n}", durability="committed") for n in range(30))
    )
    assert all(result.changed for result in results)
    assert rows_of(engine, 1) == {"ann", *(f"u{n}" for n in range(30))}


async def test_each_caller_gets_unknown_item(likes: AsyncLikes) -> None:
    results = await asyncio.gather(
        *(likes.like(9, f"u{n}") for n in range(5)), return_exceptions=True
    )
    assert [type(result) for result in results] == [UnknownItem] * 5


async def test_lost_reply_is_unknown_for_every_caller_and_safe_to_retry(
    likes: AsyncLikes,
) -> None:
    calls_of(likes, lost="merged")
    first, *others = await asyncio.gather(
        *(likes.like(1, f"u{n}") for n in range(5)), return_exceptions=True
    )
    assert not isinstance(first, BaseException)
    assert [type(error) for error in others] == [OutcomeUnknown] * 4
    assert len({id(error) for error in others}) == 4  # each has a traceback of its own
    for n in range(1, 5):
        assert not (await likes.like(1, f"u{n}")).changed
    assert (await likes.status(1)).count == 6


async def test_cancelled_caller_does_not_affect_the_batch(likes: AsyncLikes) -> None:
    tasks = [asyncio.ensure_future(likes.like(1, f"u{n}")) for n in range(5)]
    await asyncio.sleep(0)  # All callers have joined, and the batch is not sent yet.
    tasks[2].cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(results[2], asyncio.CancelledError)
    assert [result.count for result in results if not isinstance(result, BaseException)] == [
        2,
        3,
        4,
        5,
    ]
    assert not (await likes.status(1, "u2")).liked


async def test_large_batch_is_split(likes: AsyncLikes) -> None:
    counts = calls_of(likes)
    results = await asyncio.gather(
        *(likes.set(1, f"u{n // 2}", liked=n % 2 == 0) for n in range(2 * MAX_CHANGES_PER_CALL + 1))
    )
    assert [result.count for result in results] == [2, 1] * MAX_CHANGES_PER_CALL + [2]
    assert counts == {"set": 1, "merged": 2}


async def test_batch_that_outgrows_its_bucket_counts_each_like_once(likes: AsyncLikes) -> None:
    results = await asyncio.gather(*(likes.like(1, f"u{n}") for n in range(300)))
    assert sorted(result.count for result in results) == list(range(2, 302))
    assert all(result.changed for result in results)
