"""Each SQL failure, on each driver and database, ends with every acknowledged like in SQL."""

import asyncio
import contextlib
import secrets
from typing import NamedTuple

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from support.worlds.rejections import flush_until_it_fails

metadata = sa.MetaData()
users = sa.Table("users", metadata, sa.Column("id", sa.Integer, primary_key=True))
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("total", sa.Integer, nullable=False),
)
likes_table = sa.Table(
    "likes",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("activity_id", sa.ForeignKey(posts.c.id)),
    sa.Column("user_id", sa.ForeignKey(users.c.id)),
    sa.UniqueConstraint("activity_id", "user_id"),
)
TABLES = {"item": posts.c.id, "count": posts.c.total, "likes": likes_table, "liked_at": None}
BAD = 13


class Failure(NamedTuple):
    """Statements that cause and repair a failure, of user 13 alone or of the ``whole`` table."""

    cause: list[str]
    repair: list[str]
    whole: bool = False
    liked: bool = True


def trigger(database, action, whole=False):
    create = "CREATE TRIGGER t BEFORE INSERT ON likes FOR EACH ROW"
    when = "1 = 1" if whole else f"NEW.user_id = {BAD}"
    if database == "sqlite":
        return Failure(
            [f"{create} WHEN {when} BEGIN SELECT {action}; END"], ["DROP TRIGGER t"], whole
        )
    body = f"BEGIN IF {when} THEN {action}; END IF;"
    if database == "mysql":
        return Failure([f"{create} {body} END"], ["DROP TRIGGER t"], whole)
    function = (
        f"CREATE FUNCTION f() RETURNS trigger AS $$ {body} RETURN NEW; END $$ LANGUAGE plpgsql"
    )
    return Failure([function, f"{create} EXECUTE FUNCTION f()"], ["DROP FUNCTION f CASCADE"], whole)


def policy(table, rule, **options):
    security = f"ALTER TABLE {table} {{}} ROW LEVEL SECURITY"
    cause = [security.format("ENABLE"), f"CREATE POLICY p ON {table} {rule}"]
    return Failure(cause, [security.format("DISABLE"), f"DROP POLICY p ON {table}"], **options)


COMMON = {
    "deleted user": Failure(
        [f"DELETE FROM users WHERE id = {BAD}"], [f"INSERT INTO users VALUES ({BAD})"]
    ),
    "missing table": Failure(
        ["ALTER TABLE likes RENAME TO gone"], ["ALTER TABLE gone RENAME TO likes"], whole=True
    ),
}
FAILURES = {
    "sqlite": {
        "abort": trigger("sqlite", "RAISE(ABORT, 'no')"),
        "rollback": trigger("sqlite", "RAISE(ROLLBACK, 'no')"),
        "skipped row": trigger("sqlite", "RAISE(IGNORE)"),
        "overflow": trigger("sqlite", "abs(-9223372036854775807 - NEW.user_id / 13)"),
        "broken trigger": trigger("sqlite", "RAISE(ABORT, 'no')", whole=True),
    },
    "postgresql": {
        "custom state": trigger("postgresql", "RAISE SQLSTATE 'ZZ001'"),
        "skipped row": trigger("postgresql", "RETURN NULL"),
        "broken trigger": trigger("postgresql", "RAISE 'no'", whole=True),
        "lagging sequence": Failure(
            # It always returns 2. The control rewrites rows 1 and 3, which frees their ids.
            ["ALTER SEQUENCE likes_id_seq INCREMENT 5 MINVALUE 2 MAXVALUE 3 CYCLE START 2 RESTART"],
            ["ALTER SEQUENCE likes_id_seq INCREMENT 1 NO MAXVALUE RESTART 1000000"],
            whole=True,
        ),
        "required column": Failure(
            [
                "ALTER TABLE likes ADD c INT NOT NULL DEFAULT 0",
                "ALTER TABLE likes ALTER c DROP DEFAULT",
            ],
            ["ALTER TABLE likes DROP c"],
            whole=True,
        ),
        "no privilege": Failure(
            ["REVOKE INSERT ON likes FROM PUBLIC"], ["GRANT INSERT ON likes TO PUBLIC"], whole=True
        ),
        "policy on one user": policy("likes", f"USING (user_id <> {BAD})"),
        "hidden like": policy("likes", f"USING (user_id <> {BAD})", liked=False),
        "hidden posts": policy("posts", "USING (false)", whole=True),
        "read-only likes": policy("likes", "FOR SELECT USING (true)", whole=True, liked=False),
    },
    "mysql": {
        "custom code": trigger("mysql", "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 5001"),
        "broken trigger": trigger("mysql", "SIGNAL SQLSTATE '45000'", whole=True),
        "required column": Failure(
            ["ALTER TABLE likes ADD c INT NOT NULL"], ["ALTER TABLE likes DROP c"], whole=True
        ),
    },
}
DRIVERS = [
    *("sqlite pysqlite", "sqlite aiosqlite"),
    *("postgres psycopg", "postgres psycopg2", "postgres asyncpg", "postgres pg8000"),
    *("mariadb pymysql", "mariadb aiomysql", "mysql pymysql", "mysql aiomysql"),
]


def run(engine, *statements):
    with engine.begin() as connection:
        for statement in statements:
            result = connection.exec_driver_sql(statement)
        return result.scalars().all() if result.returns_rows else None


@pytest.fixture(params=DRIVERS)
def database(request):
    """An administrator's engine, and the application's URL."""
    name, driver = request.param.split()
    admin = sa.create_engine(request.getfixturevalue(f"{name}_url"))
    metadata.create_all(admin)
    SqlLikes(admin, **TABLES).create_tables()
    run(
        admin,
        *(f"INSERT INTO users VALUES ({id})" for id in range(1, 20)),
        *(f"INSERT INTO posts VALUES ({id}, 1)" for id in (1, 2, 3)),
        *(f"INSERT INTO likes (activity_id, user_id) VALUES ({id}, 1)" for id in (1, 2, 3)),
    )
    url = admin.url.set(drivername=f"{admin.name}+{driver}")
    if name == "postgres":  # Row-level security does not apply to a superuser.
        url = url.set(username=f"r{secrets.token_hex(4)}")
        grants = [
            f"GRANT ALL ON ALL {kind} IN SCHEMA public TO PUBLIC"
            for kind in ("TABLES", "SEQUENCES")
        ]
        run(admin, f"CREATE ROLE {url.username} LOGIN", *grants)
        if driver == "pg8000" and "host" in url.query:
            port = url.port or url.query.get("port", 5432)
            url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.{port}"})
    yield admin, url
    admin.dispose()


@contextlib.asynccontextmanager
async def open_store(url):
    is_async = url.get_dialect().is_async
    engine = create_async_engine(url) if is_async else sa.create_engine(url)
    if engine.name == "sqlite":
        target = getattr(engine, "sync_engine", engine)
        sa.event.listen(target, "connect", lambda db, _: db.execute("PRAGMA foreign_keys = ON"))
    try:
        yield (AsyncSqlLikes if is_async else SqlLikes)(engine, **TABLES)
    finally:
        await engine.dispose() if is_async else engine.dispose()


async def survive(failure, likes, admin, post):
    def saved():
        return set(run(admin, f"SELECT user_id FROM likes WHERE activity_id = {post}"))

    everyone = {BAD, *range(2, 8)}
    # A write that blocks the event loop would wait for the cache's background work on SQLite.
    await asyncio.to_thread(run, admin, f"INSERT INTO posts VALUES ({post}, 0)")
    for user in everyone:
        await likes.set(post, user, liked=not failure.liked)
    assert await likes.drain(60) == 0
    assert await likes.preload([post]) == 1  # Otherwise each like must read its row.
    await asyncio.to_thread(run, admin, *failure.cause)
    if not failure.whole:  # On a quiet site, no other change shows that the database works.
        await likes.set(post, BAD, liked=failure.liked)
        assert await likes.drain(60) == 0
    for user in everyone if failure.whole else everyone - {BAD}:
        assert (await likes.set(post, user, liked=failure.liked)).changed
    if failure.whole:
        for _ in range(3):
            assert await flush_until_it_fails(likes) == 1
        assert (await likes.status(post, BAD)).liked == failure.liked
    else:
        assert await likes.drain(60) == 0
        assert saved() == (everyone - {BAD} if failure.liked else {BAD})
    assert [letter.user for letter in await likes.dead_letters()] == [BAD] * (not failure.whole)

    await asyncio.to_thread(run, admin, *failure.repair)
    assert await likes.drain(60) == 0
    assert await likes.replay_dead_letters() == (not failure.whole)
    assert saved() == (everyone if failure.liked else set())
    assert not (await likes.backlog()).failure
    assert not (await likes.audit()).differences
    await likes.delete_item(post)


async def test_every_acknowledged_change_reaches_sql(database, server_url, namespace):
    admin, url = database
    client = AsyncClient.from_url(server_url, namespace=namespace, timeout=30)
    async with open_store(url) as store, client:
        options = LikeOptions(shards=1, dead_letter_after=0.01)
        likes = client.likes("posts", store=store, options=options)
        for post, (name, failure) in enumerate((COMMON | FAILURES[admin.name]).items(), 10):
            print("failure:", name)
            await survive(failure, likes, admin, post)
