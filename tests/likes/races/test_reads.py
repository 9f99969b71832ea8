"""Races R33 to R38, on cache misses. README.md describes them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client
from fencepost.errors import UnknownItem
from fencepost.likes import AsyncSqlLikes, LikeOptions
from fencepost.likes.protocol.state import LikeStatus
from fencepost.likes.store import Id, ShardId, Snapshot
from likes.races.common_design import SENTINEL, CommonDesign
from likes.races.common_variants import CommonVariant
from likes.races.schedules import r36, warmed
from support.worlds.likes import NEVER, TABLES, Lab, LabMaker, must_fail, without


@pytest.mark.race(number=33)
def test_uncached_item_is_loaded(lab: Lab) -> None:
    item = lab.item("u1")
    assert lab.read(item, "u1") == LikeStatus(True, 1)
    assert lab.like(item, "u1").changed is False
    lab.assert_likers(item, {"u1"}, {"u2"})


@pytest.mark.race(number=33)
def test_uncached_user_of_a_large_item_is_loaded(make_lab: LabMaker) -> None:
    lab = make_lab(full_max=1)
    item = lab.item("u1", "u2")
    assert lab.read(item, "u3") == LikeStatus(False, 2)
    assert lab.read(item, "u1") == LikeStatus(True, 2)


@pytest.mark.race(number=33)
def test_control_miss_is_read_as_not_liked(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1"))
    assert lab.do(common.blind_details("u1")) is False  # wrong


@pytest.mark.race(number=34)
def test_like_on_a_cold_set_creates_it(lab: Lab) -> None:
    """Only a load creates a header. The like script reports a miss instead."""
    item = lab.item("u1")
    play = lab.run("a.set", a=lab.set(item, "u9", True))
    assert lab.header(item) == {}
    assert lab.journal(item) == {}
    play.run("a.begin a.snapshot a.fill a.set")
    assert play.result("a").count == 2
    lab.assert_likers(item, {"u1", "u9"}, {"u2"})


@pytest.mark.race(number=34)
def test_control_one_click_becomes_the_whole_set(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1"))
    assert lab.do(common.blind_click("u9", True)) == 1
    assert lab.do(common.details("u1")) == (False, 1)  # wrong: one click made the whole set


@pytest.mark.parametrize("lost_before", ["hmget", "begin", "snapshot", "fill", "hmget again"])
@pytest.mark.race(number=35)
def test_expiry_between_two_reads(lab: Lab, lost_before: str) -> None:
    """The state and the count come from one read, whenever the header is lost."""
    item = warmed(lab, "u1", "u2")
    lab.unlike(item, "u2")
    play = lab.play(a=lab.status(item, "u1"))
    if lost_before != "hmget":
        lab.lose_head(item)  # so that the status has to load
        steps = [
            "a.hmget",
            "a.begin",
            "a.claim",
            "a.commit",
            "a.ack",
            "a.hmget",
            "a.begin",
            "a.snapshot",
            "a.fill",
        ]
        last = steps.index("a.fill") + 1
        upto = last if lost_before == "hmget again" else steps.index(f"a.{lost_before}")
        play.run(" ".join(steps[:upto]))
    lab.delete(lab.keys.header(str(item)))
    play.run("a.*")
    assert play.result("a") == LikeStatus(True, 1)
    lab.assert_likers(item, {"u1"}, {"u2"})


@pytest.mark.race(number=35)
def test_control_state_and_count_disagree(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item("u1", "u2")).warm()
    play = lab.run("a.exists", a=common.details_in_three_calls("u1"))
    lab.delete(common.likers)  # the set alone, or both
    play.run("a.sismember a.count")
    assert play.result("a") == (False, 2)  # wrong: the state and the count are from different times


@pytest.mark.race(number=36)
def test_state_that_changes_during_its_load_counts_once(make_lab: LabMaker) -> None:
    """A load reads "not liked". The user's like is then flushed and evicted before the fill."""
    r36(make_lab(full_max=0))


@pytest.mark.race(number=36)
def test_control_ack_keeps_the_users_token(make_lab: LabMaker) -> None:
    scripts = without("ack", "  redis.call('HDEL', tokens, unpack(users))\n")
    with must_fail():
        r36(make_lab(full_max=0, scripts=scripts))


HEADER_FIELDS = ("#n", "#full", "#e", "#gone", "#", "#born")


@pytest.mark.race(number=37)
def test_metadata_field_is_never_a_liker(lab: Lab) -> None:
    """User ids that look like metadata fields or sentinels are ordinary users."""
    item = warmed(lab)
    odd = (*HEADER_FIELDS, SENTINEL, "u", "0")
    store = lab.store
    with Client.from_url(lab.client_url, namespace=lab.client.namespace) as client:
        likes = client.likes("likes", store=store, options=LikeOptions(shards=1, flush_delay=NEVER))
        assert likes.status(item, SENTINEL) == LikeStatus(False, 0)
        assert likes.likers(item).items == []
        for number, user in enumerate(odd, 1):
            assert likes.like(item, user).count == number
        assert set(likes.likers(item).items) == set(odd)
        assert likes.drain() == 0
        assert lab.rows(item) == set(odd)
        for user in odd[:-1]:
            likes.unlike(item, user)
        assert likes.status(item, odd[-1]) == LikeStatus(True, 1)
        assert likes.drain() == 0
    assert lab.pttl(lab.keys.header(str(item))) > 0  # refreshed by unlikes as by likes


@pytest.mark.race(number=37)
def test_control_sentinel_appears_as_a_liker(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item("u1")).warm()
    assert lab.command("SCARD", common.likers) == 2  # wrong: one likes it
    assert SENTINEL.encode() in lab.command("SMEMBERS", common.likers)  # wrong
    assert lab.do(common.details(SENTINEL))[0] is True  # wrong: no such user likes it


@pytest.mark.extended
@pytest.mark.race(number=38)
def test_unknown_items_leave_only_expiring_keys(lab: Lab) -> None:
    """Each nonexistent item leaves only a short-lived tombstone."""
    for number in range(1000, 1500):
        with pytest.raises(UnknownItem):
            lab.read(number, "u1")
        with pytest.raises(UnknownItem):
            lab.like(number + 500, "u1")
    keys = lab.all_keys()
    assert keys == {"E"} | {f"H:{number}" for number in range(1000, 2000)} & keys
    ttls = [lab.pttl(lab.keys.header(str(number))) for number in range(1990, 2000)]
    assert all(ttl == -2 or 0 < ttl <= 5000 for ttl in ttls)
    assert lab.epoch_record()["s"] == "0"


def like_unknown_ids(lab: Lab, rate: float) -> list[int]:
    """Like many made-up ids and some real ones. Return the number of items per SQL query."""
    query_sizes: list[int] = []

    class Counted(AsyncSqlLikes):
        async def snapshot(self, shard_id: ShardId, item: Id, *more: Any) -> Snapshot:
            query_sizes.append(1)
            return await super().snapshot(shard_id, item, *more)

        async def existing(self, items: Sequence[Id]) -> list[Id]:
            query_sizes.append(len(items))
            return await super().existing(items)

    async def read_all() -> None:
        engine = create_async_engine(lab.engine.url.set(drivername="sqlite+aiosqlite"))
        options = LikeOptions(shards=1, unknown_rate=rate)
        async with AsyncClient.from_url(
            lab.client_url, namespace=f"{lab.client.namespace}-api"
        ) as client:
            likes = client.likes("x", store=Counted(engine, **TABLES), options=options)
            real = [lab.item("u1") for _ in range(5)]
            await likes.check()
            item_ids = [*range(1000, 1100), *real, *range(1100, 1200)]
            results = await asyncio.gather(
                *(likes.like(item, "u1") for item in item_ids), return_exceptions=True
            )
            for item, result in zip(item_ids, results, strict=True):
                if item in real:
                    assert (result.changed, result.count) == (False, 1)
                else:
                    assert isinstance(result, UnknownItem)
        await engine.dispose()

    asyncio.run(read_all())
    return query_sizes


@pytest.mark.race(number=38)
def test_unknown_ids_are_looked_up_in_batches(lab: Lab) -> None:
    """Above ``unknown_rate``, ids are checked in batches. Existing items still load."""
    assert len(like_unknown_ids(lab, 1)) < 60


@pytest.mark.race(number=38)
def test_sync_client_batches_unknown_ids(lab: Lab) -> None:
    options = LikeOptions(shards=1, unknown_rate=0.001)
    with Client.from_url(lab.client_url, namespace=f"{lab.client.namespace}-api") as client:
        likes = client.likes("x", store=lab.store, options=options)
        for item in range(1000, 1010):
            with pytest.raises(UnknownItem):
                likes.like(item, "u1")
        assert likes.status(lab.item("u1"), "u1") == LikeStatus(True, 1)
        assert client.command("EXISTS", likes._shards[0].keys.header("1009")) == 0


@pytest.mark.extended
@pytest.mark.race(number=38)
def test_control_unknown_ids_without_a_rate_take_a_query_each(lab: Lab) -> None:
    query_sizes = like_unknown_ids(lab, 1e9)
    # One query per id.
    assert (set(query_sizes), len(query_sizes) >= 205) == ({1}, True)


@pytest.mark.race(number=38)
def test_control_unknown_items_leave_permanent_keys(lab: Lab) -> None:
    for number in range(1000, 1100):
        assert lab.do(CommonDesign(lab, number).details("u1")) == (False, 0)
    sets = [CommonDesign(lab, number).likers for number in range(1000, 1100)]
    assert {lab.pttl(name) for name in sets} == {-1}  # wrong: a set each, for ever
