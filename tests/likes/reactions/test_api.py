"""What callers of a reaction cache see."""

import asyncio
import random
from collections import Counter
from types import SimpleNamespace

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, ConfigMismatch, OutcomeUnknown, Overloaded, Refused, UnknownItem
from fencepost.likes import AsyncSqlLikes, ReactionResult, ReactionStatus
from likes.reactions.site import EMOJI, OPTIONS

ODD = ["👍", "0", "a,b c", "~x#y}:", "what?", "100%", "%1", "Up", "up", "à\n=1", '"\\']
LAYOUTS = {
    "inline": {"keep_warm": True},
    "buckets": {},
    "scanned": {"full_max": 5, "memory": 10**7},
    "counts": {"full_max": 0, "memory": 0},
}


def test_vote_is_switched_and_removed(make_site):
    votes = make_site(kinds=[1, -1]).open()
    assert votes.react(1, 7, 1) == ReactionResult({1: 1, -1: 0}, {1}, True)
    assert not votes.react(1, 7, 1).changed
    assert votes.react(1, 7, -1) == ReactionResult({1: 0, -1: 1}, {-1}, True)
    assert not votes.unreact(1, 7, 1).changed
    status = votes.react(1, 8, -1)
    assert (status.total, status.score, status.average) == (2, -2, -1)
    assert votes.unreact(1, 7).mine == set()
    assert votes.unreact(1, 8, -1).average is None
    with pytest.raises(UnknownItem):
        votes.react(404, 7, 1)


async def test_stars_have_an_average_and_list_every_kind(make_site):
    site = make_site(kinds=[1, 2, 3, 4, 5])
    async with AsyncClient.from_url(site.server_url, **site.settings) as client:
        stars = client.reactions("posts", store=site.store(count=None), **OPTIONS)
        assert (await stars.status(1)).average is None
        await stars.react(1, user=7, kind=5)
        await stars.react(1, user=8, kind=4)
        status = await stars.status(1)
    assert (status.average, status.total) == (4.5, 2)
    assert list(status.counts.items()) == [(1, 0), (2, 0), (3, 0), (4, 1), (5, 1)]


@pytest.mark.parametrize("multiple", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_random_clicks_match_a_model(make_site, layout, multiple):
    site = make_site(**EMOJI | {"multiple": multiple})
    rng = random.Random(1)
    model = {user: {rng.choice(ODD)} for user in range(1, 12 if layout == "inline" else 80)}
    site.insert(*((1, user, *kinds) for user, kinds in model.items()))
    cache = site.open(site.store(count=None), **LAYOUTS[layout])
    for step in range(40):
        user = rng.choice([1, 11])
        kind = rng.choice([*ODD, *sorted(model[user]) * 4])
        if step % 3:
            result = cache.react(1, user, kind)
            model[user] = model[user] | {kind} if multiple else {kind}
        else:
            result = cache.unreact(1, user, kind)
            model[user] -= {kind}
        if step % 15 == 4:
            cache.preload([1])
        if step == 15:
            cache.invalidate(1)
        counts = Counter(kind for kinds in model.values() for kind in kinds)
        for status in (result, cache.status(1, user), cache.status_many([1], user)[1]):
            assert (status.counts, status.mine) == (counts, model[user])
    assert cache.audit().differences == ()
    assert cache.drain(60) == 0
    assert site.rows() == {(1, user, kind) for user in model for kind in model[user]}


def test_clicks_during_a_load_are_kept(make_site, monkeypatch):
    site = make_site(**EMOJI)
    site.insert((1, 7, "a"), (1, 7, "b"))
    cache, other = site.open(), site.open()

    async def click_after_the_log_was_read(*_):
        other.unreact(1, 7, "a")
        other.react(1, 8, "c")
        other.react(1, 7, "b")

    monkeypatch.setattr(
        "fencepost.likes.protocol.load_buckets._read_logs", click_after_the_log_was_read
    )
    assert cache.preload([1]) == 1
    assert cache.status(1, 7) == ReactionStatus({"b": 1, "c": 1}, {"b"})
    assert cache.stats()["page_hits"] == 1


def test_counts_list_the_kinds_first_and_belong_to_the_caller(make_site):
    site = make_site(kinds=[5, 0])
    site.insert((1, 7, -3), (1, 8, 0))
    cache = site.open()
    cache.preload()
    for status in cache.status_many([1, 2]).values():
        status.counts.clear()
    assert [*cache.status(1).counts.items()] == [(5, 0), (0, 1), (-3, 1)]
    assert cache.unreact(1, 7, -3).counts == {5: 0, 0: 1}
    posts = cache.attach([SimpleNamespace(id=1), SimpleNamespace(id=404)], 8)
    assert [post.reaction_status for post in posts] == [
        ReactionStatus({5: 0, 0: 1}, {0}),
        ReactionStatus({5: 0, 0: 0}, set()),
    ]


def test_committed_click_reaches_sql_although_the_cache_has_it(make_site):
    site = make_site(**EMOJI)
    site.insert((1, 7, "eyes"))
    cache = site.open()
    cache.preload([1])
    site.sql("UPDATE reactions SET kind = 'bookmark'")
    cache.react(1, 7, "heart")
    cache.react(1, 7, "eyes", durability="committed")
    assert site.rows() == {(1, 7, "bookmark"), (1, 7, "heart"), (1, 7, "eyes")}


@pytest.mark.parametrize(
    ("table", "kinds"),
    [
        ({"kinds": [1, -1]}, [None, "1", True, 1.0, 2, [1]]),
        ({"on_unlike": {"kind": 0}}, [0, 2**63]),
        (EMOJI, [None, "", 1, b"a", "a" * 301, "\0", "\ud800"]),
    ],
    ids=["listed", "integers", "text"],
)
def test_bad_kind_is_refused(make_site, table, kinds):
    cache = make_site(**table).open()
    for kind in kinds:
        with pytest.raises(Refused):
            cache.react(1, 7, kind)
    assert cache.status(1).total == 0


@pytest.mark.parametrize("durability", ["behind", "committed"])
def test_limits_refuse_only_growth(make_site, durability):
    site = make_site(**EMOJI)
    own = {"", "long" * 90, *map(str, range(99))}
    site.insert(*((1, 7, kind) for kind in own), *((2, n, str(n)) for n in range(1000)))
    cache = site.open(durability=durability)
    assert cache.status(1, 7).mine == own
    cache.preload([1])
    assert not cache.react(1, 7, "5").changed
    assert cache.unreact(1, 7, "5").mine == own - {"5"}
    with pytest.raises(Refused, match="at most 100 kinds"):
        cache.react(1, 7, "5")
    with pytest.raises(Refused, match="at most 1000 kinds"):
        cache.react(2, 7, "new")
    assert cache.react(2, 7, "8").total == 1001
    assert cache.unreact(1, 7).total == 0
    assert cache.drain(60) == 0
    assert len(site.rows()) == 1001


def test_unsaved_change_cannot_grow_without_bound(make_site):
    cache = make_site(**EMOJI).open(throttle_after=600)
    for number in range(300):
        cache.unreact(1, 7, str(number))
    with pytest.raises(Overloaded, match="unsaved changes to 300 kinds"):
        cache.react(1, 7, "a")
    cache.drain(60)
    assert cache.react(1, 7, "a").changed


def test_likes_and_reactions_cannot_be_mixed_up(make_site):
    site = make_site()
    client = site.client()
    plain = site.store(kind=None)
    with pytest.raises(Refused, match=r"pass it to reactions\(\)"):
        client.likes("a", store=site.store())
    with pytest.raises(Refused, match="with kind="):
        client.reactions("a", store=plain)
    site.open().check()
    client.likes("b", store=plain, **OPTIONS).check()
    for cache in (
        client.likes("posts", store=plain, **OPTIONS),
        client.reactions("b", store=site.store(), **OPTIONS),
    ):
        with pytest.raises(ConfigMismatch, match="different names"):
            cache.check()


def test_pages_come_from_sql_without_redis(make_site, tmp_path):
    site = make_site(kinds=[1, -1])
    site.insert((1, 7, -1))
    site.server_url = f"unix://{tmp_path}/none"
    site.settings["timeout"] = 0.1
    assert site.open().status_many([1, 404], 7) == {1: ReactionStatus({1: 0, -1: 1}, {-1})}


def test_reader_applies_the_journal_of_an_uncached_item(make_site):
    site = make_site(**EMOJI)
    site.insert((1, 7, "a"), (1, 7, "b"), (1, 8, "a"))
    writer = site.open()
    writer.unreact(1, 7, "a")
    writer.react(1, 7, "c")
    writer.unreact(1, 8)
    writer.invalidate(1)
    assert site.open().status(1, 7) == ReactionStatus({"b": 1, "c": 1}, {"b", "c"})


@pytest.mark.parametrize(
    ("database", "driver"),
    [
        ("sqlite", "aiosqlite"),
        ("postgres", "asyncpg"),
        ("mariadb", "aiomysql"),
    ],
)
async def test_concurrent_coroutines_get_their_own_results(request, make_site, database, driver):
    site = make_site(request.getfixturevalue(f"{database}_url"), kinds=[1, -1])
    engine = create_async_engine(site.engine.url.set(drivername=f"{site.engine.name}+{driver}"))
    store = AsyncSqlLikes(engine, **site.arguments, **site.vote_columns)
    site.sql("DROP TABLE fencepost_reaction_poison")
    await store.create_tables()
    async with AsyncClient.from_url(site.server_url, **site.settings) as client:
        votes = client.reactions("posts", store=store, **OPTIONS)
        for kind, durability in ((-1, "behind"), (1, "committed"), (-1, "committed")):
            results = await asyncio.gather(
                *(votes.react(1, user, kind, durability=durability) for user in range(6))
            )
            assert [(each.mine, each.changed) for each in results] == [({kind}, True)] * 6
        await votes.unreact(1, 0, durability="committed")
        assert site.columns(1) == (5, 0, 5, -5)
        (post,) = await votes.attach([SimpleNamespace(id=1)], 3)
        assert (
            post.reaction_status == await votes.status(1, 3) == ReactionStatus({1: 0, -1: 5}, {-1})
        )
        assert await votes.status_many([1], 3) == {1: post.reaction_status}
        assert await votes.dead_letters() == []
    await engine.dispose()


def test_sweep_caches_small_and_large_items(make_site):
    site = make_site(**EMOJI)
    site.insert((2, 7, "a"), *((1, user, kind) for user in range(2100) for kind in "ab"))
    cache = site.open(keep_warm=True, full_max=10, memory=10**7)
    assert cache.preload() == cache.preload() == 3
    assert cache.status_many([1, 2, 3], 2099) == {
        1: ReactionStatus({"a": 2100, "b": 2100}, {"a", "b"}),
        2: ReactionStatus({"a": 1}, set()),
        3: ReactionStatus({}, set()),
    }
    assert cache.stats()["page_hits"] == 1


def test_replicated_reaction_waits_for_a_replica(make_site):
    votes = make_site().open(replicated_wait=0.05)
    with pytest.raises(OutcomeUnknown, match="replica"):
        votes.react(1, 7, -1, durability="replicated")
    assert votes.status(1, 7).mine == {-1}
