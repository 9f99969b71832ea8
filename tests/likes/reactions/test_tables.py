"""Shapes of table, on every database."""

import enum
import uuid

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.likes import ReactionStatus
from likes.reactions.site import EMOJI
from support.servers.databases import DATABASES

Mood = enum.Enum("Mood", {"GLAD": "glad", "SAD": "sad"})
Vote = enum.IntEnum("Vote", {"UP": 1, "DOWN": -1})


class VoteType(sa.TypeDecorator):
    impl = sa.Integer
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value and int(value)

    def process_result_value(self, value, dialect):
        return value and Vote(value)


TYPES = {
    "boolean": (sa.Boolean, True, False, 1),
    "choices": (sa.SmallInteger, Vote.UP, 0, 2**70),
    "enum": (sa.Enum(Mood), Mood.GLAD, Mood.SAD, "other"),
    "labels": (sa.Enum("up", "down", name="direction"), "up", "down", "left"),
    "decorated": (VoteType, Vote.UP, Vote.DOWN, 5),
    "text": (sa.String(8), 'a"\\,', "NULL", ""),
}


@pytest.mark.parametrize("name", TYPES)
def test_type_of_kind(make_site, database_url, name):
    kind_type, first, second, invalid = TYPES[name]
    site = make_site(database_url, kind_type=kind_type)
    cache = site.open(site.store(counts={second: site.posts.c.downs}), durability="committed")
    cache.check()
    cache.react(1, 7, first)
    cache.react(1, 8, first)
    cache.react(1, 7, second)
    with pytest.raises(Refused, match="kind"):
        cache.react(1, 7, invalid)
    assert site.rows(site.table.c.id == 1) == {(1, 7, second)}
    assert site.columns(1) == (2, 0, 1, 0)
    cache.invalidate(1)
    missed = cache.status(1, 7)
    assert cache.preload([1]) == 1
    assert missed == cache.status(1, 7) == ReactionStatus({first: 1, second: 1}, {second})
    assert cache.reactors_many([1])[1][second] == cache.reactors(1, second).items == [7]
    assert (cache.reacted_by(7, first).items, cache.count_reacted_by(7, second)) == ([], 1)
    cache.unreact(1, 7, second)
    assert site.rows() == {(1, 8, first)}


def soft(key, *extra):
    columns = [sa.Column("deleted", sa.Integer), *extra]
    return {"key": key, "extra": columns, "where": {"deleted": None}, "on_unlike": {"deleted": 1}}


def partial(predicate):
    where = sa.text(predicate)
    return sa.Index("one", "item", "who", unique=True, sqlite_where=where, postgresql_where=where)


# Each shape, and the id of the user's row after an upvote, a downvote, a removal and an upvote.
SHAPES = {
    "kind in the key": (lambda: {"key": "who item kind"}, 3),
    "no key": (lambda: {"key": ""}, 3),
    "zero is no vote": (lambda: {"on_unlike": {"kind": 0}}, 1),
    "zero, no key": (lambda: {"key": "", "on_unlike": {"kind": 0}}, 1),
    "null is no vote": (lambda: {"on_unlike": {"kind": None}}, 1),
    "soft": (lambda: soft("item who"), 1),
    "soft, kind in the key": (lambda: soft("item who kind"), 1),
    "partial": (lambda: soft("", partial("deleted IS NULL")), 2),
    "partial and kind": (lambda: soft("item who kind", partial("deleted IS NULL")), 2),
    "partial on the kind": (
        lambda: {"key": "", "extra": [partial("kind <> 0")], "on_unlike": {"kind": 0}},
        2,
    ),
    "computed values": (
        lambda: {
            "extra": [
                sa.Column("uid", sa.Uuid, default=uuid.uuid4),
                sa.Column("thread", sa.Integer, nullable=False),
                sa.Column("at", sa.DateTime),
            ],
            "values": {"thread": lambda item, user: item},
            "liked_at": "at",
        },
        2,
    ),
}


@pytest.mark.parametrize(
    ("database", "name"),
    [
        (database, name)
        for database in DATABASES
        for name in SHAPES
        if database != "mariadb" or "partial" not in name  # It has no partial indexes.
    ],
)
def test_shape_of_key(request, make_site, database, name):
    database_url = request.getfixturevalue(f"{database}_url")
    shape, last_id = SHAPES[name]
    calls = []
    site = make_site(database_url, on_flush=lambda _, *lists: calls.append(lists), **shape())
    votes = site.open(site.store(**site.vote_columns), durability="committed")
    votes.react(1, 7, 1)
    votes.react(1, 7, -1)
    assert site.columns(1) == (1, 0, 1, -1)
    votes.unreact(1, 7)
    assert votes.audit().differences == ()
    votes.react(1, 7, 1)
    assert votes.audit().differences == ()
    assert site.sql("SELECT id FROM reactions WHERE kind = 1") == [(last_id,)]
    votes.delete_item(1)
    up, down = [(1, 7, 1)], [(1, 7, -1)]
    assert calls == [(up, []), (down, up), ([], down), (up, []), ([], up)]
    assert site.rows() == set()


def test_reuse_of_withdrawn_rows_spares_duplicates_and_other_stores(make_site, database_url):
    topic = sa.Column("topic", sa.Integer, server_default="1")
    site = make_site(database_url, key="", extra=[topic], where={"topic": 1}, on_unlike={"kind": 0})
    site.insert((1, 6, 0))
    site.sql("UPDATE reactions SET topic = 2")
    site.insert((1, 7, 0), (1, 7, 0), (1, 8, 0), (1, 8, -1), (1, 9, 0), (1, 9, -1), (1, 9, -1))
    votes = site.open(durability="committed")
    for user in (6, 7, 8, 9):
        votes.react(1, user, 1)
    saved = site.sql("SELECT who, kind FROM reactions WHERE kind <> 0 ORDER BY who")
    assert saved == [(6, 1), (7, 1), (8, 1), (9, 1)]
    assert site.rows(topic == 2) == {(1, 6, 0)}


def test_odd_rows_are_counted_repaired_and_removed(make_site, database_url):
    site = make_site(database_url, key="")
    site.insert((1, 7, 1), (1, 7, 1), (1, 7, -1), (1, None, -1), (1, 8, None), (2, 7, 1))
    votes = site.open(site.store(**site.vote_columns))
    with pytest.raises(Refused, match=r"Call repair\(\)"):
        votes.check()
    votes.preload([1, 2])
    assert votes.status(1, 7) == ReactionStatus({1: 1, -1: 2}, {1, -1})
    votes.repair()
    assert site.columns(1) == (3, 1, 2, -1)
    votes.preload([2])
    site.sql("UPDATE reactions SET kind = -1 WHERE item = 2")
    assert {each.kind for each in votes.repair(erase=True).differences} == {
        "rows",
        "count",
        "heart",
    }
    votes.react(3, 7, 1)
    assert votes.forget_user(7) == 3
    assert site.rows() == {(1, None, -1), (1, 8, None)}
    assert votes.audit().differences == ()


def test_page_of_a_scan_has_all_kinds_of_its_users(make_site, database_url):
    site = make_site(database_url, **EMOJI)
    site.insert(*((1, user, kind) for user in (3, 2, 1) for kind in "ab"))
    store = site.store()
    assert [*store.scan_likers(1, 2, None).items()] == [(1, {"a", "b"}), (2, {"a", "b"})]
    assert store.scan_likers(1, 2, 2) == {3: {"a", "b"}}


@pytest.mark.parametrize(
    ("database", "collation", "first", "second"),
    [
        ("sqlite", "NOCASE", "a", "A"),
        ("mariadb", "utf8mb4_general_ci", "👍", "🎉"),
        ("mysql", "utf8mb4_general_ci", "👍", "🎉"),
    ],
)
def test_kinds_that_the_collation_takes_for_equal(
    request, make_site, caplog, database, collation, first, second
):
    url = request.getfixturevalue(f"{database}_url")
    site = make_site(url, **EMOJI | soft("item who kind") | {"kind_type": sa.String(20, collation)})
    site.open(site.store(kinds=["x", "y"])).check()
    cache = site.open(store := site.store(), durability="committed")
    for call in cache.check, lambda: cache.react(1, 7, first):
        with pytest.raises(Refused, match=r"the collation of reactions\.kind"):
            call()
    store.check_tables = lambda: None  # The rest is the negative control.
    cache.react(1, 7, first)
    cache.react(1, 8, second)
    cache.unreact(1, 7, second)
    with pytest.raises(Refused, match="dead-lettered"):
        cache.react(1, 7, second)
    assert cache.status(1, 7) == ReactionStatus({first: 1, second: 1}, {first})
    assert cache.dead_letters()[0].added == {second}
    (rejection,) = [line for line in caplog.messages if "the database rejected" in line]
    assert f"(it is {collation})" in rejection


def test_other_duplicate_key_is_not_blamed_on_the_collation(make_site):
    site = make_site(**EMOJI, extra=[sa.UniqueConstraint("item", "kind")])
    cache = site.open(durability="committed")
    cache.react(1, 7, "a")
    cache.react(1, 8, "b")
    with pytest.raises(Refused, match="dead-lettered"):
        cache.react(1, 8, "a")
    assert "collation" not in cache.dead_letters()[0].reason


def test_check_names_a_character_set_without_emoji(make_site, mariadb_url):
    with pytest.raises(Refused, match=r"the character set of reactions\.kind"):
        make_site(mariadb_url, kind_type=sa.String(20, "latin1_bin")).open().check()


def test_statements_do_not_grow_with_items_or_kinds(make_site, postgres_url):
    site = make_site(postgres_url, **EMOJI)
    cache = site.open()
    cache.preload([1, 2])
    executions = []

    @sa.event.listens_for(site.engine, "before_cursor_execute")
    def record(connection, cursor, statement, parameters, context, many):
        if "reactions" in statement or "UPDATE posts" in statement:
            executions.append(len(parameters) if many else 1)

    cache.status(3, 7)
    assert executions == [1]
    for number in range(20):
        cache.react(1 + number % 2, number, str(number))
    cache.drain(60)
    assert executions == [1] * 4


@pytest.mark.parametrize("analyzed", [False, True])
def test_sqlite_finds_a_users_rows_without_a_scan(make_site, analyzed):
    site = make_site(**EMOJI)
    site.insert(*((1, user, "a") for user in range(5000)))
    if analyzed:
        site.sql("ANALYZE")
    steps = []
    with site.engine.connect() as connection:
        connection.connection.set_progress_handler(lambda: steps.append(1), 1000)
        assert site.store()._reads.states(connection, [(1, 7), (2, 7)]) == {(1, 7): {"a"}}
    assert steps == []


def test_conversion_keeps_a_kind_under_another_partial_key(make_site, postgres_url):
    site = make_site(postgres_url, key="", multiple=True, extra=[partial("kind IN (1, -1)")])
    site.sql("CREATE UNIQUE INDEX star ON reactions (item, who) WHERE kind = 5")
    site.insert((1, 7, 1), (1, 7, 5))
    cache = site.open()
    cache.preload([1])
    cache.unreact(1, 7, 1)
    cache.react(1, 7, 9)
    cache.drain(60)
    assert site.rows() == {(1, 7, 5), (1, 7, 9)}


def test_key_that_rejects_a_second_withdrawal_is_refused(make_site):
    site = make_site(key="item who kind", on_unlike={"kind": 0})
    with pytest.raises(Refused, match="only one withdrawn"):
        site.open().react(1, 7, 1)
    site.open(site.store(on_unlike={"kind": None})).check()
    site.sql("CREATE UNIQUE INDEX one ON reactions (item, who)")
    site.open().check()


def test_padded_kind_can_be_removed(make_site, postgres_url):
    site = make_site(postgres_url, kind_type=sa.CHAR(4))
    site.insert((1, 7, "up"))
    site.open(durability="committed").unreact(1, 7)
    assert site.rows() == set()
