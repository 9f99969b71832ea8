"""PostgreSQL saves a short journal in one statement, with the results of the usual transaction."""

import datetime
import enum
import math
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from campus.proxies import pgbouncer
from fencepost.likes import AsyncSqlLikes, SqlLikes
from fencepost.likes.store import Change, CommitRequest, Committed, ItemBatch, ShardId
from support.servers.databases import wait_for_lock
from support.servers.postgres import CommitCutter

SHARD = ShardId("likes:x", 0, 1)
Kind = enum.Enum("Kind", "up down")
metadata = sa.MetaData()
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("likes", sa.Integer, server_default="0"),
)
votes = sa.Table(
    "votes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
    sa.Column("kind", sa.Enum(Kind)),
    sa.Column("extra", sa.JSON),
    sa.Column("deleted_at", sa.DateTime),
    sa.Column("liked_at", sa.DateTime),
)
TABLES = {"item": posts.c.id, "count": posts.c.likes, "likes": votes}
SCHEMAS = {
    "count": {},
    "rows": {"count": None},
    "where": {"where": {"kind": Kind.up}, "values": {"extra": {"share": "5%"}}},
    "soft": {
        "where": {"deleted_at": None},
        "values": {"extra": None},
        "on_unlike": {"deleted_at": datetime.datetime(2000, 1, 1), "kind": Kind.down},
    },
}


@pytest.fixture
def engine(postgres_url):
    engine = sa.create_engine(postgres_url)
    metadata.create_all(engine)
    store = make_store(engine)
    store.create_tables()
    store.raise_epoch(SHARD, 0, 1)
    run(engine, "INSERT INTO posts VALUES (1), (2)")
    yield engine
    engine.dispose()


@pytest.fixture(autouse=True)
def _commits_are_clicks(monkeypatch):
    """Only the statement of a committed like runs outside a transaction."""
    monkeypatch.setattr("fencepost._core.sql_limits.commit_deadline", lambda: math.inf)


def make_store(engine, **options):
    return SqlLikes(engine, **TABLES | options)


def run(engine, statement):
    with engine.begin() as connection:
        result = connection.exec_driver_sql(statement)
        return result.all() if result.returns_rows else None


def claim(seq, liked=True, *, post=1, user=7, fence=1, epoch=1):
    batch = ItemBatch(post, True, (Change(user, liked, (1, seq)),))
    return CommitRequest(SHARD, epoch, fence, [batch])


def state(engine, post=1):
    rows = f"SELECT user_id, kind, extra::text, deleted_at FROM votes WHERE post_id = {post}"
    ((count,),) = run(engine, f"SELECT likes FROM posts WHERE id = {post}")
    return count, sorted(run(engine, rows))


def record_statements(engine):
    sent = []
    sa.event.listen(engine, "before_cursor_execute", lambda *seen: sent.append(seen[2]))
    return sent


@pytest.mark.anyio
async def test_each_driver_sends_one_short_statement(engine):
    async def commit(store, *request):
        done = store.commit_unlocked(*request)
        return done if isinstance(done, Committed) else await done

    seq = 0
    for driver in ("psycopg", "psycopg2", "pg8000", "asyncpg"):
        is_async = driver == "asyncpg"
        url = engine.url.set(drivername=f"postgresql+{driver}")
        if driver == "pg8000":
            url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.5432"})
        own = (create_async_engine if is_async else sa.create_engine)(url)
        sent = record_statements(getattr(own, "sync_engine", own))
        for name, options in SCHEMAS.items():
            store = (AsyncSqlLikes if is_async else SqlLikes)(own, **TABLES | options)
            seq += 3
            await commit(store, *claim(seq, user=seq))  # It may read the table's keys.
            sent.clear()
            assert (await commit(store, *claim(seq + 1, False, user=seq))).changed == 1
            assert (await commit(store, *claim(seq + 2, user=seq + 2))).changed == 1
            statements = [text for text in sent if (driver, text) != ("pg8000", "COMMIT")]
            assert [len(text) < 4096 for text in statements] == [True, True], (driver, name)
        await own.dispose() if is_async else own.dispose()


@pytest.mark.parametrize("schema", SCHEMAS)
def test_results_and_hook_calls_equal_those_of_the_transaction(engine, schema):
    def history(post, single):
        seen = []

        def hook(_, added, removed):
            seen.append(([user for _, user in added], [user for _, user in removed]))

        store = make_store(engine, on_flush=hook, **SCHEMAS[schema])
        if not single:
            store._flush.single_statement = None
        run(engine, f"INSERT INTO votes VALUES ({post}, 0, 'down')")
        rng = random.Random(1)
        for seq in range(5, 105, 2):
            flaw = rng.choice([{}] * 6 + [{"fence": -1}, {"epoch": 2}, {"post": 9}, {"seq": 1}])
            change = {"seq": seq, "liked": rng.random() < 0.6, "user": rng.randrange(3)}
            *fencing, (batch,) = claim(**change | {"post": post} | flaw)
            second = Change(3, rng.random() < 0.5, (1, seq + 1))
            changes = (*batch.changes, second)[: rng.choice([1, 2])]
            seen.append(store.commit(*fencing, [ItemBatch(batch.item, True, changes)]))
            seen.append(state(engine, post))
        return seen

    assert history(1, single=True) == history(2, single=False)


@pytest.mark.parametrize("guarded", [True, False])
def test_older_change_does_not_undo_a_newer_one(engine, guarded):
    @sa.event.listens_for(engine, "before_cursor_execute", retval=True)
    def remove_guard(connection, cursor, statement, parameters, *_):
        return statement if guarded else statement.replace("seq) < (", "seq) <> ("), parameters

    store = make_store(engine)
    store.commit(*claim(2))
    store.commit(*claim(1, False))
    assert state(engine)[0] == guarded


def test_two_changes_of_an_item_share_the_statement(engine):
    store = make_store(engine)
    sent = record_statements(engine)
    for seq, users in (
        (1, {1: True, 2: True}),
        (3, {1: False, 3: True}),
        (5, {2: False, 3: False}),
    ):
        changes = [Change(*each, (1, seq + n)) for n, each in enumerate(users.items())]
        assert store.commit(SHARD, 1, 1, [ItemBatch(1, True, tuple(changes))]).changed == 2
    assert len(sent) == 3
    assert state(engine) == (0, [])


@pytest.mark.parametrize("rival", ["flush", "application"])
def test_change_that_waited_acts_on_the_latest_row(engine, rival):
    store = make_store(engine)
    cases = [(True, False), (True, True), (False, True), (False, False)]
    for turn, (theirs, ours) in enumerate(cases, 1):
        with ThreadPoolExecutor(1) as pool, engine.begin() as other:
            if rival == "flush":
                store._flush.commit(other, claim(2 * turn, theirs))
            else:
                other.execute(posts.update().values(likes=int(theirs)))
                other.execute(votes.insert().values((1, 7)) if theirs else votes.delete())
            running = pool.submit(store.commit, *claim(2 * turn + 1, ours))
            wait_for_lock(engine, running)
        assert running.result() == Committed(changed=int(theirs != ours))
        count, rows = state(engine)
        assert count == len(rows) == ours


@pytest.mark.parametrize("when", ["before", "after"])
def test_trigger_counts_a_resent_or_repeated_like_once(engine, postgres, postgres_url, when):
    run(
        engine,
        "CREATE FUNCTION bump() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN UPDATE posts SET likes = likes + 1; RETURN NEW; END';"
        "CREATE TRIGGER bump BEFORE INSERT ON votes FOR EACH ROW EXECUTE FUNCTION bump()",
    )
    with CommitCutter(postgres) as cutter:
        cut_off = sa.create_engine(cutter.database(postgres_url), poolclass=sa.NullPool)
        store = make_store(cut_off, count=None)
        cutter.cut(when)
        assert store.commit(*claim(1)).changed == (when == "before")
        assert store.commit(*claim(2)).changed == 0
    assert (state(engine)[0], cutter.left) == (1, 0)


def test_table_that_rejects_the_statement_gets_the_transaction(engine):
    run(engine, "CREATE RULE bump AS ON INSERT TO votes DO ALSO UPDATE posts SET likes = likes + 1")
    assert make_store(engine, count=None).commit(*claim(1)) == Committed(changed=1)
    assert state(engine)[0] == 1


@pytest.mark.parametrize("statement", ["SELECT 1 / 0", "UPDATE posts SET likes = 5 WHERE id = 2"])
def test_failing_or_blocked_hook_runs_no_more_often(engine, statement):
    def runs(single):
        calls = []

        def hook(connection, added, removed):
            calls.append(added)
            connection.exec_driver_sql(statement)

        store = make_store(engine, on_flush=hook)
        if not single:
            store._flush.single_statement = None
        assert store.commit_unlocked(*claim(1)).changed == 0
        return len(calls)

    with engine.begin() as other:
        other.execute(posts.update().where(posts.c.id == 2).values(likes=1))
        assert runs(single=True) == runs(single=False) == 2


def test_items_may_be_an_updatable_view(engine):
    run(engine, "ALTER TABLE posts RENAME TO stored; CREATE VIEW posts AS SELECT * FROM stored")
    store = make_store(engine)
    assert store.raise_epoch(SHARD, 1, 1)
    assert store.commit(*claim(1)).changed == 1
    assert store.commit(SHARD, 1, 1, claim(2, user=8)[3] + claim(3, post=2)[3]).changed == 2
    assert state(engine)[0] == 2


@pytest.mark.parametrize("when", ["before", "after"])
def test_larger_batch_settles_a_lost_commit_at_once(engine, postgres, postgres_url, when):
    with CommitCutter(postgres) as cutter:
        store = make_store(sa.create_engine(cutter.database(postgres_url), poolclass=sa.NullPool))
        cutter.cut(when)
        done = store.commit(SHARD, 1, 1, claim(1)[3] + claim(2, post=2)[3])
    assert (done.changed if when == "before" else done.skipped, state(engine)[0]) == (2, 1)


def test_statement_leaves_no_setting_behind_a_pooler(engine, postgres_url):
    with pgbouncer(postgres_url) as url:
        options = {"poolclass": sa.NullPool, "connect_args": {"prepare_threshold": None}}
        pooled = sa.create_engine(url, **options)
        for seq, hook in enumerate([None, lambda *_: None], 1):
            store = make_store(pooled, on_flush=hook)
            assert store.commit_unlocked(*claim(seq, user=seq)).changed == 1
            assert run(pooled, "SHOW lock_timeout") == [("0",)]
    assert state(engine)[0] == 2


@pytest.mark.parametrize("cause", ["trigger", "expanding_parameter"])
def test_unsupported_statement_is_tried_once(engine, cause):
    values = {}
    if cause == "trigger":
        run(
            engine,
            "CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS "
            "'BEGIN UPDATE posts SET likes = likes; RETURN NEW; END';"
            "CREATE TRIGGER touch BEFORE INSERT ON votes FOR EACH ROW EXECUTE FUNCTION touch()",
        )
    else:
        values["extra"] = sa.func.to_json(sa.literal(1).in_([1, 2]))
    errors = []
    sa.event.listen(engine, "handle_error", errors.append)
    store = make_store(engine, where={"kind": Kind.up}, values=values)
    for seq in (1, 2, 3):
        assert store.commit(*claim(seq, user=seq)).changed == 1
    assert (state(engine)[0], len(errors)) == (3, cause != "trigger")


@pytest.mark.parametrize("column", ["extra", "liked_at"])
def test_default_runs_once_for_the_first_like_beside_a_trigger(engine, column):
    run(
        engine,
        "CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';"
        "CREATE TRIGGER pass BEFORE INSERT ON votes FOR EACH ROW EXECUTE FUNCTION pass()",
    )
    calls = []
    own = sa.MetaData()
    items, rows = posts.to_metadata(own), votes.to_metadata(own)
    counted = sa.Column(column, votes.c[column].type, default=lambda: calls.append(1))
    rows.append_column(counted, replace_existing=True)
    store = make_store(engine, item=items.c.id, count=items.c.likes, likes=rows)
    assert store.commit(*claim(1)).changed == 1
    assert (state(engine)[0], calls) == (1, [1])


def test_custom_type_and_callable_parameter_run_for_each_like(engine):
    numbers = iter(range(100))

    class Salted(sa.TypeDecorator):
        impl = sa.Integer
        cache_ok = True

        def process_bind_param(self, value, dialect):
            return value + next(numbers)

    generated = sa.bindparam("generated", callable_=numbers.__next__, type_=sa.Integer)
    for post, value in enumerate([sa.literal(0, Salted), generated], 1):
        store = make_store(engine, values={"extra": sa.func.to_json(value)})
        for seq in (1, 2):
            store.commit(*claim(seq, post=post, user=seq))
        assert len({row.extra for row in state(engine, post)[1]}) == 2


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
@pytest.mark.parametrize("event", ["before_execute", "before_cursor_execute"])
def test_listener_of_statements_fills_a_column(engine, event, control):
    def before_execute(_, statement, *parameters):
        if isinstance(statement, sa.Insert) and statement.table is votes:
            statement = statement.values(extra=5)
        return statement, *parameters[:2]

    def before_cursor_execute(_, cursor, statement, parameters, *context):
        cursor.execute("SET LOCAL site.tenant = 5")
        return statement, parameters

    tenant = "nullif(current_setting('site.tenant', true), '')::json"
    run(engine, f"ALTER TABLE votes ALTER extra SET DEFAULT {tenant}")
    sa.event.listen(engine, event, locals()[event], retval=True)
    store = make_store(engine, where={"kind": Kind.up})
    if control:
        store._flush.must_serve_listeners = lambda *_: False
    assert store.commit(*claim(1)).changed == 1
    assert [row.extra for row in state(engine)[1]] == [None if control else "5"]
    with engine.connect() as connection:
        assert not connection.connection.autocommit
