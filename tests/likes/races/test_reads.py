"""Races R33 to R38, on cache misses. README.md describes them."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client
from fencepost.errors import UnknownItem
from fencepost.likes import AsyncSqlLikes, LikeOptions
from fencepost.likes.protocol.state import LikeStatus
from fencepost.likes.store import Statuses, StatusRequest
from likes.races.common_design import SENTINEL, CommonDesign
from likes.races.common_variants import CommonVariant
from likes.races.schedules import COLD_STATUS, r36, warmed
from support.worlds.likes import NEVER, TABLES, Lab, LabMaker, add_item, must_fail, without

SLOW = LikeOptions(shards=1, flush_delay=NEVER, load_timeout=60)


@pytest.mark.race(number=33)
def test_uncached_item_is_loaded(lab: Lab) -> None:
    item = lab.item("u1")
    assert lab.read(item, "u1") == LikeStatus(True, 1)
    assert lab.like(item, "u1").changed is False
    lab.assert_likers(item, {"u1"}, {"u2"})


@pytest.mark.race(number=33)
async def test_cached_count_says_nothing_about_a_user(open_likes: Any, engine: Engine) -> None:
    add_item(engine, 2, "u1", "u2")
    likes = open_likes(memory=0)
    assert (await likes.like(2, "u3")).count == 3
    for user, liked in (("u1", True), ("u3", True), ("u4", False)):
        assert await likes.status(2, user) == LikeStatus(liked, 3)


@pytest.mark.race(number=33)
def test_control_miss_is_read_as_not_liked(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1"))
    assert lab.do(common.blind_details("u1")) is False  # wrong


@pytest.mark.race(number=34)
def test_like_on_a_cold_set_creates_it(lab: Lab) -> None:
    """Only a load creates a head. The like script reports a miss instead."""
    item = lab.item("u1")
    play = lab.run("a.set", a=lab.set(item, "u9", True))
    assert lab.head(item) is None
    assert lab.journal(item) == {}
    play.run("a.begin a.statuses a.fill a.set")
    assert play.result("a").count == 2
    lab.assert_likers(item, {"u1", "u9"}, {"u2"})


@pytest.mark.race(number=34)
def test_control_one_click_becomes_the_whole_set(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1"))
    assert lab.do(common.blind_click("u9", True)) == 1
    assert lab.do(common.details("u1")) == (False, 1)  # wrong: one click made the whole set


@pytest.mark.parametrize("lost", ["N", "L:0"], ids=["head", "bucket"])
@pytest.mark.race(number=35)
def test_expiry_between_two_reads(lab: Lab, lost: str) -> None:
    """The state and the count come from one read, whenever a key is lost."""
    steps = f"a.mget a.watch a.begin a.claim a.commit a.ack {COLD_STATUS.format('a')}".split()
    for moment in range(len(steps)):
        item = warmed(lab, "u1", "u2")
        lab.unlike(item, "u2")
        if moment:
            lab.lose_head(item)
        play = lab.run(" ".join(steps[:moment]), a=lab.status(item, "u1"))
        lab.delete(f"{lab.keys.tag}:{lost}:{item}")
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
def test_state_that_changes_during_its_load_counts_once(lab: Lab) -> None:
    """A load reads "not liked". The user's like is then flushed before the fill."""
    r36(lab)


@pytest.mark.race(number=36)
def test_control_ack_keeps_the_users_token(make_lab: LabMaker) -> None:
    scripts = without("ack", "redis.call('HDEL', tokens, unpack(users))")
    with must_fail():
        r36(make_lab(scripts=scripts))


@pytest.mark.race(number=37)
def test_metadata_is_never_a_liker(lab: Lab) -> None:
    """User ids that look like a bucket's generation, a token's field or a sentinel are ordinary users."""
    item = lab.item()
    store = lab.store
    with Client.from_url(lab.client_url, namespace=lab.client.namespace) as client:
        likes = client.likes("likes", store=store, options=SLOW)
        assert likes.preload([item]) == 1
        generation = lab.command("GET", lab.keys.bucket(str(item), 0)).decode().strip()
        odd = (generation, "#", "#n", SENTINEL, "u", "0")
        assert {likes.status(item, user) for user in odd} == {LikeStatus(False, 0)}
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
    assert lab.pttl(lab.keys.head(str(item))) > 0
    assert lab.cached_likers(item) == {odd[-1]}


@pytest.mark.race(number=37)
def test_control_sentinel_appears_as_a_liker(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item("u1")).warm()
    assert lab.command("SCARD", common.likers) == 2  # wrong: one likes it
    assert SENTINEL.encode() in lab.command("SMEMBERS", common.likers)  # wrong
    assert lab.do(common.details(SENTINEL))[0] is True  # wrong: no such user likes it


def use_unknown_items(lab: Lab) -> None:
    for number in range(1000, 1010):
        with pytest.raises(UnknownItem):
            lab.read(number, "u1")
        with pytest.raises(UnknownItem):
            lab.like(number + 500, "u1")
    assert lab.all_keys() == {"E"}
    assert lab.epoch_record()["s"] == "0"


@pytest.mark.race(number=38)
def test_unknown_items_leave_no_keys(lab: Lab) -> None:
    use_unknown_items(lab)


@pytest.mark.race(number=38)
def test_control_unknown_items_leave_their_tokens(make_lab: LabMaker) -> None:
    with must_fail():
        use_unknown_items(make_lab(scripts=without("fill", "redis.call('UNLINK', head, tokens)")))


def like_unknown_ids(lab: Lab) -> int:
    """Like many made-up ids and some real ones. Return the number of SQL queries."""
    queries = []

    class Counted(AsyncSqlLikes):
        async def statuses(self, request: StatusRequest) -> Statuses:
            queries.append(request)
            return await super().statuses(request)

    async def like_all() -> None:
        engine = create_async_engine(lab.engine.url.set(drivername="sqlite+aiosqlite"))
        async with AsyncClient.from_url(
            lab.client_url, namespace=f"{lab.client.namespace}-api", timeout=30
        ) as client:
            likes = client.likes("x", store=Counted(engine, **TABLES), options=SLOW)
            real = [lab.item("u1") for _ in range(5)]
            await likes.check()
            item_ids = [*range(1000, 1050), *real, *range(1050, 1100)]
            results = await asyncio.gather(
                *(likes.like(item, "u1") for item in item_ids), return_exceptions=True
            )
            for item, result in zip(item_ids, results, strict=True):
                if item in real:
                    assert (result.changed, result.count) == (False, 1)
                else:
                    assert isinstance(result, UnknownItem)
        await engine.dispose()

    asyncio.run(like_all())
    return len(queries)


@pytest.mark.race(number=38)
def test_unknown_ids_are_looked_up_in_batches(lab: Lab) -> None:
    assert 0 < like_unknown_ids(lab) < 30


@pytest.mark.race(number=38)
def test_control_unknown_ids_take_a_query_each(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fencepost.likes.engine.waits.MAX_GROUP", 1)
    assert like_unknown_ids(lab) >= 105


@pytest.mark.race(number=38)
def test_control_unknown_items_leave_permanent_keys(lab: Lab) -> None:
    for number in range(1000, 1100):
        assert lab.do(CommonDesign(lab, number).details("u1")) == (False, 0)
    sets = [CommonDesign(lab, number).likers for number in range(1000, 1100)]
    assert {lab.pttl(name) for name in sets} == {-1}  # wrong: a set each, for ever
