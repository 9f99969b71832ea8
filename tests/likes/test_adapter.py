"""The optional members of a store. Without these tests, a renamed one would be silently unused."""

from types import SimpleNamespace
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost.journal.protocol import committed_fence_of, overtaken_of, probe_of, sql_engine_of
from fencepost.likes import AsyncSqlLikes, LikeStore, SqlLikes
from fencepost.likes.adapter import StoreAdapter
from fencepost.likes.kinds import kinds_of
from fencepost.likes.store import REPLACES, LikeStoreExtensions, usable_extensions
from fencepost.sql.gate import AsyncSqlGate, SqlGate
from fencepost.testing.explorer.frozen import Freezer

metadata = sa.MetaData()
users = sa.Table("users", metadata, sa.Column("id", sa.Integer, primary_key=True))
posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
votes = sa.Table(
    "votes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.ForeignKey(users.c.id), primary_key=True),
    sa.Column("value", sa.Integer),
)
TABLES = {"item": posts.c.id, "count": None, "likes": votes, "liked_at": None}
URL = "postgresql+psycopg://127.0.0.1/unused"  # No test connects.


class Proxy:
    def __init__(self, store):
        self.wrapped = store

    def __getattr__(self, name):
        return getattr(self.wrapped, name)


@pytest.fixture(params=["SqlLikes", "AsyncSqlLikes"])
def store(request):
    if request.param == "SqlLikes":
        return SqlLikes(sa.create_engine(URL), **TABLES)
    return AsyncSqlLikes(create_async_engine(URL), **TABLES)


def test_every_extension_of_an_sql_store_is_used(store):
    declared = {name for name in vars(LikeStoreExtensions) if not name.startswith("_")}
    # discard_dead_letters is never looked for, because replay_dead_letters implies it.
    assert usable_extensions(store) == declared - {"discard_dead_letters"} | {"counts_rows"}
    assert set().union(*REPLACES.values()) <= declared | vars(LikeStore).keys()


@pytest.mark.parametrize("is_proxied", [False, True], ids=["direct", "proxied"])
def test_other_members_of_an_sql_store_are_found(store, is_proxied):
    given = Proxy(store) if is_proxied else store
    adapter = StoreAdapter(given)
    assert adapter.counts_rows
    assert adapter.runs_only_sql
    assert not adapter.may_have_orphans
    assert adapter.owned_rows.table == "votes"
    assert adapter.item_column is posts.c.id
    assert adapter.user_column is users.c.id
    assert adapter.write_problems == store.write_problems
    assert committed_fence_of(given) == store.committed_fence
    assert overtaken_of(given) == store.overtaken
    assert sql_engine_of(given) is store.engine


def test_kinds_of_an_sql_store_are_found(store):
    assert kinds_of(store) is None
    assert kinds_of(type(store)(store.engine, **TABLES, kind="value", kinds=[1])) is not None


def test_members_of_an_sql_gate_are_found():
    for gate in (SqlGate(sa.create_engine(URL)), AsyncSqlGate(create_async_engine(URL))):
        assert overtaken_of(gate) == gate.overtaken
        assert probe_of(gate) == gate.probe
        assert sql_engine_of(gate) is gate.engine


def test_partial_store_gets_the_fallbacks():
    adapter = StoreAdapter(SimpleNamespace(statuses={}, _tables={}, _owned_rows=[]))
    assert adapter.statuses is None
    assert adapter.write_problems is None
    assert adapter.owned_rows is None
    assert adapter.item_column is None
    assert adapter.may_have_orphans
    assert not adapter.runs_only_sql
    assert not adapter.has_replay


def test_no_extension_bypasses_a_proxy_a_mock_or_a_subclass(store):
    class Subclass(type(store)):
        def snapshot(self, *args):
            return super().snapshot(*args)

    for given in (Proxy(store), mock.Mock(wraps=store), Subclass(store.engine, **TABLES)):
        assert StoreAdapter(given).statuses is None


def test_explorer_compares_adapters_by_their_store(store):
    freeze = Freezer()
    assert freeze(StoreAdapter(store)) == freeze(StoreAdapter(store))
    assert freeze(StoreAdapter(store)) != freeze(StoreAdapter(Proxy(store)))


def test_adapter_does_not_print_its_store():
    store = SimpleNamespace(password="secret")
    assert "secret" in repr(store)
    assert "secret" not in repr(StoreAdapter(store))


def test_method_can_be_wrapped_at_any_time(store):
    adapter = StoreAdapter(store)
    with mock.patch.object(store, "snapshot"):
        assert adapter.statuses is None
        with mock.patch.object(store, "statuses") as statuses:
            assert adapter.statuses is statuses
    assert adapter.statuses == store.statuses


@pytest.fixture
def sqlite_store(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/likes.db", poolclass=sa.NullPool)
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(posts.insert(), [{"id": 1}, {"id": 2}])
    store = SqlLikes(engine, **TABLES)
    store.create_tables()
    return store


def test_audit_goes_through_an_inspect_that_was_wrapped_later(client, sqlite_store):
    likes = client.likes("posts", store=sqlite_store, shards=1)
    with mock.patch.object(sqlite_store, "inspect", wraps=sqlite_store.inspect) as inspect:
        assert likes.audit().items == 2
    assert inspect.call_count == 2


def test_raise_epoch_is_wrapped_while_lost_shards_reopen(client, namespace, sqlite_store):
    raise_epoch = mock.Mock(wraps=sqlite_store.raise_epoch)
    shard_states = sqlite_store.shard_states

    def wrap_and_read(*args):
        sqlite_store.raise_epoch = raise_epoch
        return shard_states(*args)

    likes = client.likes("posts", store=sqlite_store, shards=4)
    for post in (1, 2):
        likes.like(post, 7, durability="committed")
    client.command("DEL", *client.command("KEYS", f"*{namespace}*"))
    sqlite_store.shard_states = wrap_and_read
    assert [likes.like(post, 8).count for post in (1, 2)] == [2, 2]
    assert raise_epoch.call_count >= 2
