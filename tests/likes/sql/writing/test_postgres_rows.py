"""PostgreSQL writes a batch of likes with arrays, unless the application could tell."""

import pytest
import sqlalchemy as sa

from fencepost.likes import SqlLikes
from fencepost.likes.sql.writing.postgres_rows import RowArrays

USERS = range(1, 7)
metadata = sa.MetaData()
posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
likes = sa.Table(
    "likes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
    sa.Column("number", sa.Integer),
    sa.Column("liked_at", sa.DateTime(timezone=True)),
)
MILESTONES = """
CREATE TABLE seen (n bigint);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN INSERT INTO seen SELECT count(*) FROM likes; RETURN NULL; END';
CREATE TRIGGER note AFTER INSERT ON likes FOR EACH ROW EXECUTE FUNCTION note()
"""


@pytest.fixture
def engine(postgres_url):
    engine = sa.create_engine(postgres_url)
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(posts.insert(), {"id": 1})
    yield engine
    engine.dispose()


@pytest.fixture(params=[True, False], ids=["protected", "control"])
def protected(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(RowArrays, "is_noticeable", lambda *_: False)
    return request.param


def open_cache(client, engine, **options):
    store = SqlLikes(engine, item=posts.c.id, likes=likes, count=None, **options)
    store.create_tables()
    return client.likes("posts", store=store)


def save(cache, liked):
    for user in USERS:
        cache.set(1, user, liked=liked)
    cache.drain(within=60)


def column(engine, query):
    with engine.connect() as connection:
        return connection.scalars(sa.text(query)).all()


def test_batch_is_inserted_removed_and_converted_in_one_statement_each(client, engine):
    repeated = []
    sa.event.listen(engine, "do_executemany", lambda _, sql, *__: repeated.append(sql))
    cache = open_cache(client, engine, where={"number": 1}, on_unlike={"number": 0})
    for liked in (True, False, True):
        save(cache, liked)
        assert column(engine, "SELECT number FROM likes") == [liked] * len(USERS)
    assert column(engine, "SELECT user_id FROM likes ORDER BY liked_at") == [*USERS]
    assert repeated == []


def test_listener_receives_each_row(client, engine, protected):
    users = []

    @sa.event.listens_for(engine, "before_execute")
    def note(connection, statement, rows, *_):
        if getattr(statement, "is_insert", False) and statement.table is likes:
            users.extend(row["user_id"] for row in rows)

    save(open_cache(client, engine), True)
    assert sorted(users) == ([*USERS] if protected else [])


def test_after_trigger_sees_one_new_row_at_a_time(client, engine, protected):
    with engine.begin() as connection:
        connection.exec_driver_sql(MILESTONES)
    save(open_cache(client, engine), True)
    assert (column(engine, "SELECT n FROM seen ORDER BY n") == [*USERS]) is protected


@pytest.mark.parametrize(
    "following",
    [
        sa.text("(SELECT count(*) + 1 FROM likes)"),
        sa.select((likes.alias().c.number + 1).label("n"))
        .union(sa.select(sa.literal(1)))
        .order_by(sa.desc("n"))
        .limit(1)
        .scalar_subquery(),
    ],
    ids=["text", "query"],
)
def test_expression_sees_the_earlier_rows_of_its_batch(client, engine, protected, following):
    save(open_cache(client, engine, values={"number": following}), True)
    assert (column(engine, "SELECT number FROM likes ORDER BY 1") == [*USERS]) is protected
