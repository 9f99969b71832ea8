"""The lists of reactions on unusual tables, and their cost. The contract covers their results."""

import contextlib
import itertools
import re
from datetime import datetime

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.likes.sql.reading import lists
from likes.reactions.site import EMOJI


@contextlib.contextmanager
def statements(engine):
    """Collect the statements that read the table of reactions, with their parameters."""
    found = []

    def record(_connection, _cursor, statement, parameters, *_):
        if "FROM reactions" in statement:
            found.append((statement, parameters))

    sa.event.listen(engine, "before_cursor_execute", record)
    yield found
    sa.event.remove(engine, "before_cursor_execute", record)


def test_previews_share_a_statement_and_give_each_kind_its_limit(make_site, database_url):
    site = make_site(database_url, **EMOJI, kinds=["z", "y"])
    kinds = ["z", "y", "a", "b"]
    site.insert(*[(item, who, kind) for item in (1, 2, 3) for who in (1, 2, 3) for kind in kinds])
    cache = site.open()
    cache.preload()
    with statements(site.engine) as sent:
        previews = cache.reactors_many([3, 1, 2], limit=2)
    assert len(sent) == 1
    usual = {kind: [3, 2] for kind in kinds}
    assert [*previews.items()] == [(3, usual), (1, usual), (2, usual)]
    assert [*previews[1]] == kinds
    assert cache.reactors_many([404]) == {404: {}}

    cache.unreact(1, 3)
    cache.unreact(1, 2, "a")
    cache.react(1, 9, "y")
    with statements(site.engine) as sent:
        previews = cache.reactors_many([1, 2], limit=2)
    assert len(sent) == 2
    assert previews[1] == {"z": [2, 1], "y": [9, 2], "a": [1], "b": [2, 1]}


@pytest.mark.parametrize("users", [2, 20])
@pytest.mark.parametrize("is_cached", [True, False], ids=["counted", "more rows than counted"])
def test_previews_are_the_first_pages_for_any_number_of_rows(
    make_site, database_url, users, is_cached
):
    site = make_site(database_url, **EMOJI, extra=[sa.Column("at", sa.DateTime)], liked_at="at")
    site.insert(*[(item, 99, kind) for item in (1, 2) for kind in "aA"])
    cache = site.open()
    cache.preload()
    times = [None, datetime(2026, 1, 2), datetime(2026, 1, 1)]
    rows = [
        {"item": item, "who": who, "kind": kind, "at": times[(who + item) % 3]}
        for item, who, kind in itertools.product((1, 2), range(users), "aA")
    ]
    site.sql(site.table.insert(), rows)
    if is_cached:
        cache.invalidate_all()
        cache.preload()
    with statements(site.engine) as sent:
        previews = cache.reactors_many([1, 2], limit=9)
    assert previews == {
        item: {kind: cache.reactors(item, kind, limit=9).items for kind in "aA"} for item in (1, 2)
    }
    if site.engine.name != "postgresql":
        expected = [False] if users == 2 else [True] if is_cached else [False, True]
        assert ["UNION" in statement for statement, _ in sent] == expected


def test_page_with_names_sends_two_statements_to_mariadb(make_site, mariadb_url):
    site = make_site(mariadb_url, **EMOJI)
    site.insert(*[(item, who, "a") for item in (1, 2, 3) for who in (1, 2, 3)])
    engine = sa.create_engine(mariadb_url, pool_size=1, max_overflow=0)
    cache = site.open(site.store(engine))
    site.callback(engine.dispose)
    cache.preload()

    def questions():
        with engine.connect() as connection:
            return int(connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Questions'").one()[1])

    def cost_of_page():
        before = questions()
        cache.status_many([1, 2, 3], 1)
        assert cache.reactors_many([1, 2, 3])[1] == {"a": [3, 2, 1]}
        return questions() - before - 2  # One count, and its rollback.

    assert min(cost_of_page() for _ in range(3)) == 2  # The query, and the pool's rollback.


def test_pages_with_similar_numbers_of_lists_reuse_a_statement(make_site, monkeypatch):
    monkeypatch.setattr(lists, "_ROWS_PER_SUBQUERY", 0)
    site = make_site(**EMOJI)
    site.insert(*[(item, 1, f"k{n}") for item in (1, 2, 3) for n in range(110 + item)])
    cache = site.open()
    lists._first_likers_query.cache_clear()
    for item in (1, 2, 3):
        assert cache.reactors_many([item])[item] == {f"k{n}": [1] for n in range(110 + item)}
    assert lists._first_likers_query.cache_info().misses == 2


@pytest.mark.parametrize("key", [None, "item who kind tone"])
def test_duplicates_are_listed_once_and_rows_without_a_user_never(make_site, key):
    site = make_site(key=key, extra=[sa.Column("tone", sa.Integer)])
    site.insert((1, 7, 1), (1, 7, 1), (1, 8, 1), (1, None, -1))
    cache = site.open()
    assert cache.reactors(1, 1).items == [8, 7]
    assert cache.reactors_many([1]) == {1: {1: [8, 7]}}
    assert cache.reacted_by(7, 1).items == [1]
    assert cache.count_reacted_by(7, 1) == 1


@pytest.mark.parametrize(
    ("database", "collation"), [("sqlite", "NOCASE"), ("mariadb", "utf8mb4_general_ci")]
)
def test_kind_matches_exactly_under_a_loose_collation(request, make_site, database, collation):
    site = make_site(request.getfixturevalue(f"{database}_url"), kind_type=sa.String(9, collation))
    site.insert((1, 7, "a"), (1, 8, "A"), (2, 7, "A"))
    cache = site.open()
    assert cache.reactors(1, "a").items == [7]
    assert cache.reactors_many([1]) == {1: {"A": [8], "a": [7]}}
    assert (cache.reacted_by(7, "A").items, cache.count_reacted_by(7, "A")) == ([2], 1)


def test_pending_kind_that_the_column_cannot_store_fails_no_list(make_site, mariadb_url):
    site = make_site(mariadb_url, kind_type=sa.String(9, "latin1_bin"))
    site.insert((1, 7, "a"))
    store = site.store()
    store.check_tables = lambda: None  # Stored data may have such a kind.
    cache = site.open(store)
    cache.preload()
    cache.react(1, 8, "🎉")
    assert cache.reactors_many([1]) == {1: {"a": [7], "🎉": [8]}}
    assert cache.reactors(1, "🎉").items == [8]
    assert (cache.reacted_by(8, "🎉").items, cache.count_reacted_by(8, "🎉")) == ([1], 1)


def test_reacted_by_finds_pending_reactions(make_site):
    site = make_site()
    cache = site.open()
    cache.preload()
    cache.react(1, 7, 1)
    assert cache.reacted_by(7, 1).items == [1]
    assert cache.reacted_by(7, -1).items == []
    assert site.rows() == set()


def test_invalid_arguments_are_refused(make_site):
    cache = make_site().open()
    for call in (
        lambda: cache.reactors(1, "1"),
        lambda: cache.reactors(1, 1, after="x"),
        lambda: cache.reactors_many("12"),
        lambda: cache.reactors_many([1], limit=0),
        lambda: cache.reacted_by(7, None),
        lambda: cache.count_reacted_by(7, None),
    ):
        with pytest.raises(Refused):
            call()


@pytest.mark.parametrize("has_index", [True, False])
def test_documented_index_spares_reading_all_of_an_items_rows(make_site, postgres_url, has_index):
    index = [sa.Index("listing", "item", "kind", "at", "who")] if has_index else []
    columns = [sa.Column("at", sa.DateTime, nullable=False), *index]
    site = make_site(postgres_url, **EMOJI, extra=columns, liked_at="at")
    site.sql(
        "INSERT INTO reactions (item, who, kind, at) SELECT 1, n, 'k' || n % 2, "
        "CAST(:start AS timestamp) + n * INTERVAL '1 s' FROM generate_series(1, 10000) n",
        {"start": datetime(2026, 1, 1)},
    )
    site.sql("ANALYZE reactions")
    cache = site.open()
    cache.preload()
    with statements(site.engine) as sent:
        assert cache.reactors_many([1], limit=1) == {1: {"k0": [10000], "k1": [9999]}}
        assert len(cache.reactors(1, "k1").items) == 50
    with site.engine.connect() as connection:
        for statement, parameters in sent:
            plan = connection.exec_driver_sql(f"EXPLAIN ANALYZE {statement}", parameters).scalars()
            most = max(map(int, re.findall(r"rows=(\d+)[.\d]* loops", "\n".join(plan))))
            assert (most < 100) == has_index
    assert len(sent) == 2
