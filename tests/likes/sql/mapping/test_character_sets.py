"""Changes with characters that the connection or the database cannot store."""

import contextlib
import contextvars
import sys

import pytest
import sqlalchemy as sa
from hypothesis import example, given
from hypothesis import strategies as st
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Refused, Unavailable
from fencepost._core.keys import escape
from fencepost._core.sql_limits import Watched
from fencepost.journal.protocol import ShardId
from fencepost.likes import AsyncSqlLikes, SqlLikes
from fencepost.likes.sql.mapping import charsets
from fencepost.likes.sql.schema import dead_letters
from fencepost.likes.store import Change, ItemBatch
from fencepost.sql.types import exact_string
from likes.reactions.site import OPTIONS
from support import preloaded
from support.releases import PREVIOUS_RELEASE, release_env

metadata = sa.MetaData()
posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
rows = sa.Table(
    "reactions",
    metadata,
    sa.Column("post", sa.ForeignKey("posts.id"), primary_key=True),
    sa.Column("user_id", exact_string(60), primary_key=True),
    sa.Column("kind", exact_string(20)),
    sa.CheckConstraint("user_id NOT LIKE 'banned%'"),
)
LIKES = {"item": posts.c.id, "count": None, "likes": rows, "liked_at": None}
REACTIONS = LIKES | {"kind": "kind", "kinds": None}
LONGEST_ID = "🎉" * 50
on_utf8mb3 = pytest.mark.parametrize("engine", ["mariadb pymysql utf8"], indirect=True)


@pytest.fixture(
    params=[
        "mariadb pymysql utf8",
        "postgres psycopg LATIN1",
        "mariadb pymysql latin1",
        "mysql pymysql utf8",
        "postgres pg8000 LATIN1",
    ]
)
def engine(request, namespace, no_background_loads):
    """An engine with a server, a driver and a character set."""
    server, driver, charset = request.param.split()
    with contextlib.ExitStack() as stack:
        if server == "postgres":
            postgres = request.getfixturevalue(server)
            postgres.execute(f"CREATE DATABASE {namespace} ENCODING '{charset}' TEMPLATE template0")
            stack.callback(postgres.drop_database, postgres.url(namespace))
            url = sa.make_url(postgres.url(namespace)).set(drivername=f"postgresql+{driver}")
        else:
            url = sa.make_url(f"{request.getfixturevalue(f'{server}_url')}&charset={charset}")
        if driver == "pg8000":
            socket = f"{url.query['host']}/.s.PGSQL.{url.query.get('port', 5432)}"
            url = url.set(query={"unix_sock": socket})
        elif charset == "SQL_ASCII":
            url = url.update_query_dict({"client_encoding": "utf8"})
        engine = sa.create_engine(url)
        stack.callback(engine.dispose)
        with engine.begin() as connection:
            metadata.create_all(connection)
            connection.execute(posts.insert().values(id=1))
            connection.execute(rows.insert().values(post=1, user_id="ann", kind="heart"))
        SqlLikes(engine, **REACTIONS).create_tables()
        yield engine


def open_reactions(client, engine, name="posts", **arguments):
    """Open a cache that accepts any kind. Changes that 1.5.0 stored this way must still be saved."""
    store = SqlLikes(engine, **REACTIONS | arguments)
    store.check_tables = lambda: None
    cache = client.reactions(name, store=store, **OPTIONS)
    cache.preload([1])
    return cache


def with_utf8mb4(engine):
    url = engine.url.update_query_dict({"charset": "utf8mb4"})
    return sa.create_engine(url, poolclass=sa.NullPool)


def saved(engine):
    with engine.connect() as connection:
        return dict(connection.execute(sa.select(rows.c.user_id, rows.c.kind)).all())


def letters(cache):
    return sorted((letter.user, *letter.added) for letter in cache.dead_letters())


def reject_zoe(connection, added, removed):
    if any(like[1] == "zoé" for like in added):
        raise ValueError("refusé \0\ud800" + "👍" * 400)


def test_rejected_characters_harm_no_other_reaction(engine, client):
    cache = open_reactions(client, engine, on_flush=reject_zoe)
    charset = engine.url.query.get("charset", "LATIN1")
    with pytest.raises(Refused, match=f"the connection's character set is {charset}"):
        SqlLikes(engine, **REACTIONS).check_tables()
    SqlLikes(engine, **REACTIONS | {"kinds": ["heart"]}).check_tables()
    rejected = [("bob", "👍"), ("zoé", "%F0\\n"), (LONGEST_ID, "heart"), ("👍", "é")]
    for user, kind in [*rejected, ("eve", "é")]:
        cache.react(1, user, kind)
    cache.drain(60)
    assert saved(engine) == {"ann": "heart", "eve": "é"}
    assert letters(cache) == rejected
    assert any("refusé ?\\U0001f44d" in letter.reason for letter in cache.dead_letters())
    cache.replay_dead_letters()
    assert letters(cache) == rejected
    cache.react(1, "bob", "heart", durability="committed")
    assert letters(cache) == rejected[1:]
    cache.discard_dead_letters()
    assert letters(cache) == []


@pytest.mark.parametrize(
    "engine", ["mariadb pymysql utf8", "postgres psycopg SQL_ASCII"], indirect=True
)
def test_control_an_unstorable_reason_fails_the_whole_flush(engine, monkeypatch):
    store = SqlLikes(engine, **LIKES, on_flush=reject_zoe)
    shard = ShardId("posts", 0, 1)
    store.raise_epoch(shard, 0, 1)
    batch = ItemBatch(1, True, (Change("zoé", True, (1, 1)), Change("eve", True, (1, 2))))
    with monkeypatch.context() as patch:
        patch.setattr(dead_letters, "_make_storable", lambda *_: None)
        with pytest.raises(Unavailable):
            store.commit(shard, 1, 1, [batch])
    assert store.commit(shard, 1, 1, [batch]).changed == 1
    assert "refusé" in store.poison(shard, 1, (1, "zoé"))[0].reason


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("engine", "driver"),
    [("mariadb pymysql utf8", "mysql+aiomysql"), ("postgres psycopg LATIN1", "postgresql+asyncpg")],
    indirect=["engine"],
)
async def test_plain_likes_on_an_async_engine(engine, driver, server_url, namespace):
    url = engine.url.set(drivername=driver)
    store = AsyncSqlLikes(create_async_engine(url, poolclass=sa.NullPool), **LIKES)
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("posts", store=store, **OPTIONS)
        await likes.preload([1])
        await likes.like(1, "👍")
        await likes.like(1, "eve")
        await likes.drain(60)
        assert [letter.user for letter in await likes.dead_letters()] == ["👍"]
    assert saved(engine).keys() == {"ann", "eve"}


@on_utf8mb3
def test_dead_letters_can_be_settled_once_the_url_is_corrected(engine, client, server_url, caplog):
    narrow = open_reactions(client, engine)
    for user in ("bob", "👍", "👎", "banned👍", LONGEST_ID):
        narrow.react(1, user, "👍")
    narrow.drain(60)
    caplog.clear()
    with client.from_url(server_url, namespace=client.namespace) as other:
        wide = open_reactions(other, with_utf8mb4(engine))
        wide.check()
        assert "character set" not in caplog.text
        wide.react(1, "👍", "newer", durability="committed")
        wide.forget_user("👎")
        wide.replay_dead_letters()
        assert letters(wide) == [("banned👍", "👍")]
    expected = {"ann": "heart", "bob": "👍", "👍": "newer", LONGEST_ID: "👍"}
    assert saved(with_utf8mb4(engine)) == expected


@pytest.mark.parametrize("engine", ["postgres psycopg UTF8"], indirect=True)
def test_single_statement_supersedes_an_encoded_dead_letter(engine):
    shard = ShardId("posts", 0, 1)
    url = engine.url.update_query_dict({"client_encoding": "latin1"})
    narrow = SqlLikes(sa.create_engine(url, poolclass=sa.NullPool), **LIKES)
    narrow.raise_epoch(shard, 0, 1)
    changes = [Change(user, True, (1, seq)) for seq, user in enumerate(["👍", "👎", "eve"], 1)]
    assert len(narrow.commit(shard, 1, 1, [ItemBatch(1, True, tuple(changes))]).poison) == 2
    wide = SqlLikes(engine, **LIKES)
    wide.commit(shard, 1, 2, [ItemBatch(1, True, (Change("👍", True, (1, 4)),))])
    assert [letter.user for letter in wide.poison(shard, 10)] == ["👎"]


@pytest.mark.parametrize("engine", ["postgres pg8000 SQL_ASCII"], indirect=True)
def test_check_fetches_nothing_that_the_driver_cannot_decode(engine, client, caplog):
    cache = open_reactions(client, engine)
    errors = []
    sa.event.listen(engine, "handle_error", errors.append)
    cache.check()
    with pytest.raises(Refused, match="SQL_ASCII"):
        SqlLikes(engine, **REACTIONS).check_tables()
    assert not errors
    assert "the connection's character set is SQL_ASCII" in caplog.text
    assert saved(engine) == {"ann": "heart"}


@pytest.mark.parametrize("engine", ["postgres pg8000 SQL_ASCII"], indirect=True)
def test_only_a_statement_of_fencepost_discards_its_connection(engine):
    def discards(value):
        with engine.connect() as connection:
            with pytest.raises(UnicodeError):
                connection.execute(sa.select(value))
            discarded = connection.invalidated
            connection.invalidate()
        return discarded

    for value in (sa.literal("é"), sa.func.chr(233)):
        assert not discards(value)
        with Watched():
            assert discards(value)
            inherited = contextvars.copy_context()
            with Watched(by_application=True):
                assert not discards(value)
        assert not inherited.run(discards, value)


OTHER_PROCESS = """
import sys
import sqlalchemy as sa
from fencepost import Client
from fencepost.likes import SqlLikes

database, server, namespace = sys.argv[1:]
engine = sa.create_engine(database)
rows = sa.Table("reactions", sa.MetaData(), autoload_with=engine)
item = rows.metadata.tables["posts"].c.id
store = SqlLikes(engine, item=item, count=None, likes=rows, liked_at=None, kind="kind", kinds=None)
store.check_tables = lambda: None
with Client.from_url(server, namespace=namespace) as client:
    cache = client.reactions("posts", store=store, **{options})
    print(ascii(sorted((letter.user, *letter.added) for letter in cache.dead_letters())))
    cache.discard_dead_letters(user={user!a})
    cache.react(1, "banned%C3%A9", {kind!a})
    cache.drain(60)
"""


@on_utf8mb3
def test_stored_spellings_of_dead_letters_are_read(engine, client):
    cache = open_reactions(client, engine)
    stored = [("%F0%9F%91%8D", "0~%F0%9F%8E%89"), ("banned%25C3%25A9", "0~é\\u00e9%25C3%25A9")]
    scope = f"likes:{client.namespace}:posts"
    insert = (
        "INSERT INTO fencepost_reaction_poison "
        "(scope, item, member, reaction, epoch, seq, reason, at_us) "
        "VALUES (%s, '1', %s, %s, 1, 1, 'rejected', 0)"
    )
    with engine.begin() as connection:
        connection.exec_driver_sql(insert, [(scope, *row) for row in stored])
    assert letters(cache) == [("banned%C3%A9", "é\\u00e9%C3%A9"), ("👍", "🎉")]


@on_utf8mb3
def test_previous_release_shares_the_dead_letters(engine, client, server_url):
    cache = open_reactions(client, engine)
    kind = "é\\u00e9%C3%A9"
    cache.react(1, "bannedé", kind)
    cache.react(1, "👍", "🎉")
    cache.drain(60)
    program = OTHER_PROCESS.format(options=OPTIONS, user="bannedé", kind=kind)
    command = [sys.executable, "-c", program, str(engine.url), server_url, client.namespace]
    listed = preloaded.SQL.check_output(command, env=release_env(PREVIOUS_RELEASE), text=True)
    assert listed.strip() == ascii([("bannedé", kind), ("👍", "🎉")])
    assert letters(cache) == [("banned%C3%A9", kind), ("👍", "🎉")]


@on_utf8mb3
def test_only_a_long_id_gets_the_packed_spelling(engine, client):
    cache = open_reactions(client, engine)
    cache.react(1, "b👍", "heart")
    cache.react(1, "eve", "heart")
    cache.drain(60)
    with engine.connect() as connection:
        member = connection.scalar(sa.text("SELECT member FROM fencepost_reaction_poison"))
    assert member == "b%F0%9F%91%8D"
    assert charsets.encode_key(LONGEST_ID).startswith("~")


@given(st.text(min_size=1, max_size=50))
@example(LONGEST_ID)
@example("~%C3%A9 é")
def test_both_spellings_of_a_key_give_the_key(text):
    key = escape(text)
    encoded = charsets.encode_key(key)
    assert encoded.isascii()
    assert len(encoded) <= 255
    assert charsets.decode_key(encoded) == charsets.decode_key(key) == key
