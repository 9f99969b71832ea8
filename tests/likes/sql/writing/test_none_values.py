"""Every writer stores a None of ``values`` and ``on_unlike`` as SQLAlchemy's own INSERT does."""

from decimal import InvalidOperation

import pytest
import sqlalchemy as sa

from fencepost import FencepostError
from fencepost.likes import SqlLikes
from fencepost.likes.sql.mapping.tables import LikeTables


class InPython(sa.TypeDecorator):
    impl = sa.String(20)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value or "none"


class InSql(sa.TypeDecorator):
    impl = sa.String(20)
    cache_ok = True

    def bind_expression(self, value):
        return sa.func.coalesce(sa.type_coerce(value, sa.String()), "none")


class InComparisons(InPython):
    cache_ok = True
    coerce_to_is_types = ()


class Strict(sa.TypeDecorator):
    impl = sa.String(20)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value.lower()


TYPES = {
    "in_python": InPython(),
    "in_sql": InSql(),
    "variant": sa.String(20).with_variant(InPython(), "postgresql", "sqlite"),
    "json_null": sa.JSON(),
    "sql_null": sa.JSON(none_as_null=True),
    "choice": sa.Enum("a", name="choice"),
    "flag": sa.Boolean(),
    "number": sa.Integer(),
}
NONES = dict.fromkeys(TYPES)
metadata = sa.MetaData()
posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
votes = sa.Table(
    "votes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
    sa.Column("kind", sa.Integer),
    sa.Column("strict", Strict()),
    sa.Column("compared", InComparisons()),
    *(sa.Column(name, type_) for name, type_ in TYPES.items()),
)
pytestmark = pytest.mark.parametrize("database_url", ["sqlite", "postgres"], indirect=True)


@pytest.fixture
def engine(database_url):
    engine = sa.create_engine(database_url)
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(posts.insert(), [{"id": 1}, {"id": 2}])
        connection.execute(votes.insert(), {"post_id": 2, "user_id": 0, **NONES})
    make_store(engine).create_tables()
    yield engine
    engine.dispose()


def make_store(engine, **options):
    return SqlLikes(engine, item=posts.c.id, likes=votes, count=None, liked_at=None, **options)


def stored(engine, post):
    query = sa.select(*(sa.cast(votes.c[name], sa.Text) for name in TYPES))
    with engine.connect() as connection:
        return set(connection.execute(query.where(votes.c.post_id == post)))


def save(cache, click, users, *kind):
    for user in users:
        click(1, user, *kind)
    cache.drain(within=60)


@pytest.mark.parametrize("protected", [True, False], ids=["protected", "control"])
def test_likes_in_small_and_large_flushes(client, engine, monkeypatch, protected):
    if not protected:
        monkeypatch.setattr(LikeTables, "_bind_nones", lambda _: None)
    likes = client.likes("posts", store=make_store(engine, values=NONES))
    for users in ([1], [2, 3], range(4, 10)):
        save(likes, likes.like, users)
        assert (stored(engine, 1) == stored(engine, 2)) is protected


def test_new_and_switched_reactions(client, engine):
    store = make_store(engine, values=NONES, kind="kind", kinds=[1, -1])
    store.create_tables()
    reactions = client.reactions("posts", store=store)
    for kind in (1, -1):
        save(reactions, reactions.react, [1, 2], kind)
        assert stored(engine, 1) == stored(engine, 2)


def test_unlikes_that_keep_their_rows(client, engine):
    store = make_store(engine, where={"kind": 1}, on_unlike={"kind": 0, **NONES})
    likes = client.likes("posts", store=store)
    for users in ([1], [2, 3], range(4, 10)):
        save(likes, likes.like, users)
        save(likes, likes.unlike, users)
        assert stored(engine, 1) == stored(engine, 2)


def test_new_row_matches_a_none_of_where(client, engine):
    store = make_store(engine, where={"compared": None, **NONES})
    likes = client.likes("posts", store=store)
    for users in ([1], range(2, 8)):
        save(likes, likes.like, users)
    likes.invalidate(1)
    assert likes.status(1).count == 7


def column_values(engine, name):
    with engine.connect() as connection:
        return connection.scalars(sa.select(votes.c[name]).where(votes.c.post_id == 1)).all()


def test_type_that_rejects_none_stores_null(client, engine):
    none = {"strict": None}
    store = make_store(engine, where={"kind": 1}, values=none, on_unlike={"kind": 0, **none})
    likes = client.likes("posts", store=store)
    for users in ([1], range(2, 8)):
        for click in (likes.like, likes.unlike, likes.like):
            save(likes, click, users)
            assert not likes.dead_letters()
    assert column_values(engine, "strict") == [None] * 7


def test_type_is_not_called_before_a_write(client, engine, monkeypatch):
    calls = []
    context = {}

    def from_context(self, value, dialect):
        calls.append(value)
        return context["tenant"]

    monkeypatch.setattr(Strict, "process_bind_param", from_context)
    store = make_store(engine, values={"strict": None})
    assert not calls
    likes = client.likes("posts", store=store)
    for user, tenant in enumerate("ab"):
        context["tenant"] = tenant
        save(likes, likes.like, [user])
    assert sorted(column_values(engine, "strict")) == ["a", "b"]


@pytest.mark.parametrize("kind", ["in_python", "strict"])
def test_withdrawn_kind_is_null(client, engine, kind):
    store = make_store(engine, kind=kind, kinds=["a"], on_unlike={kind: None})
    store.create_tables()
    reactions = client.reactions("posts", store=store)
    for users in ([1], range(2, 8)):
        save(reactions, reactions.react, users, "a")
        save(reactions, reactions.unreact, users)
    assert column_values(engine, kind) == [None] * 7
    save(reactions, reactions.react, range(1, 8), "a")
    assert column_values(engine, kind) == ["a"] * 7


@pytest.mark.parametrize(
    "error",
    [ValueError("not a member"), KeyError(None), InvalidOperation(), AssertionError()],
    ids=repr,
)
def test_type_that_finds_no_code_for_none_stores_null(client, engine, monkeypatch, error):
    def reject(*_):
        raise error

    monkeypatch.setattr(Strict, "process_bind_param", reject)
    likes = client.likes("posts", store=make_store(engine, values={"strict": None}))
    save(likes, likes.like, [1])
    assert column_values(engine, "strict") == [None]


def test_other_error_of_a_type_rejects_the_row(client, engine, monkeypatch):
    monkeypatch.setattr(Strict, "process_bind_param", lambda *_: {}["tenant"])
    store = make_store(engine, values={"strict": None})
    likes = client.likes("posts", store=store, commit_wait=60, load_timeout=60)
    with pytest.raises(FencepostError, match="tenant"):
        likes.like(1, 1, durability="committed")
    assert column_values(engine, "strict") == []
