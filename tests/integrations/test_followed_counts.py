"""A write of like rows through SQLAlchemy moves the count once, in the right database."""

import pytest
import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session

from fencepost import AsyncClient, Client
from fencepost.likes import AsyncSqlLikes, LikeStatus, SqlLikes
from fencepost.likes.following import writes
from fencepost.likes.sql.mapping.counts import Counts
from integrations.own_view import OPTIONS, POSTS, Site
from support.servers.databases import async_url

on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("followed_sql")]


@pytest.fixture
def site(database_url):
    """Each post has the likes of users 1 and 2, and 500 imported ones."""
    site = Site(database_url)
    with Session(site.engine) as session, session.begin():
        session.add_all(site.Like(post_id=post, user_id=user) for post in POSTS for user in (1, 2))
        session.execute(sa.update(site.Post).values(count=502))
    yield site
    site.engine.dispose()


def attach(client, site, **options):
    likes = client.likes("posts", store=site.store(count=site.Post.count, **options), **OPTIONS)
    likes.preload(POSTS)
    return likes


def counts(site, likes):
    assert [each.count for each in likes.status_many(POSTS).values()] == site.counters()
    return site.counters()


def unlike(site, user):
    return sa.delete(site.Like).filter_by(user_id=user)


def test_count_that_the_transaction_writes_is_not_moved_again(site, client):
    likes = attach(client, site)
    total = 502
    for lower in (
        sa.update(site.Post).filter_by(id=1).values(count=site.Post.count - 1),
        sa.text("UPDATE posts SET count = count - 1 WHERE id = 1"),
    ):
        for order in (1, -1):
            with Session(site.engine) as session:
                for statement in [lower, unlike(site, 1).filter_by(post_id=1)][::order]:
                    session.execute(statement)
                session.commit()
                assert counts(site, likes) == [total - 1, 502]
            site.click(1, 1)
    with Session(site.engine) as session, session.begin():
        session.execute(unlike(site, 1))
        session.get(site.Post, 1).count -= 1
    assert counts(site, likes) == [501, 501]


@on_sqlite
def test_moving_a_count_updates_no_other_item(site, client):
    likes = attach(client, site)
    with Session(site.engine) as session, session.begin():
        session.execute(sa.text("CREATE TABLE updated (id INT)"))
        record = "BEGIN INSERT INTO updated VALUES (NEW.id); END"
        session.execute(sa.text(f"CREATE TRIGGER record AFTER UPDATE ON posts {record}"))
    with Session(site.engine) as session, session.begin():
        session.execute(unlike(site, 1).filter_by(post_id=1))
    assert counts(site, likes) == [501, 502]
    with site.engine.connect() as connection:
        assert {*connection.scalars(sa.text("SELECT id FROM updated"))} == {1}


def increments(site):
    """Return the ways in which a view adds one to the count of post 1."""
    update = sa.update(site.Post).filter_by(id=1).values(count=site.Post.count + 1)

    def by_object(session):
        session.get(site.Post, 1).count += 1
        session.flush()

    return [
        lambda session: session.execute(update),
        lambda session: session.execute(sa.text("UPDATE posts SET count = count + 1 WHERE id = 1")),
        by_object,
    ]


def autocommitting(site):
    return Session(site.engine.execution_options(isolation_level="AUTOCOMMIT"))


def like(site, user):
    return lambda session: session.execute(sa.insert(site.Like).values(post_id=1, user_id=user))


def test_increment_under_autocommit_counts_once(site, client):
    likes = attach(client, site)
    for add in increments(site):
        first, second = like(site, 3), like(site, 4)
        for steps in (
            (first, add, second, add),
            (add, first, add, second),
            (first, second, add, add),
        ):
            with autocommitting(site) as session:
                for step in steps:
                    step(session)
                    likes.preload(POSTS)
            assert counts(site, likes) == [504, 502]
            with site.engine.begin() as connection:
                for user in (3, 4):
                    connection.execute(unlike(site, user))


def overtake(site, session):
    """Let another request increment post 1 after each statement of a session. Return a list of them."""
    others = []

    @sa.event.listens_for(session.bind, "after_cursor_execute")
    def increment(*_):
        with autocommitting(site) as other:
            others.append(increments(site)[0](other))

    return others


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("control", [False, True])
def test_view_under_autocommit_counts_once_among_other_requests(site, client, monkeypatch, control):
    attach(client, site)
    if control:  # The edit is compared as if it held a lock, and applied after its statement.
        answers = iter([False])
        monkeypatch.setattr(writes, "autocommits", lambda _: next(answers, True))
    with autocommitting(site) as session:
        others = overtake(site, session)
        like(site, 3)(session)
        increments(site)[1](session)
    assert len(others) > 1
    assert (site.counters() == [503 + len(others), 502]) != control


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("cascade", [False, True])
def test_user_who_is_deleted_under_autocommit_is_subtracted_once(database_url, client, cascade):
    site = Site(database_url, cascade=cascade)
    likes = attach(client, site)
    for post in POSTS:
        site.click(post, 1)
        site.click(post, 2)
    with autocommitting(site) as session:
        others = overtake(site, session)
        session.get(site.Post, 2).count -= 1
        session.delete(session.get(site.User, 1))
        session.commit()
    assert counts(site, likes) == [1 + len(others), 1]
    with autocommitting(site) as session:
        sa.event.listen(session.bind, "before_cursor_execute", lambda *_: likes.preload(POSTS))
        session.delete(session.get(site.User, 2))
        session.commit()
    assert counts(site, likes) == [len(others), 0]
    site.engine.dispose()


@pytest.mark.parametrize("order", [1, -1])
def test_view_under_autocommit_subtracts_the_likes_of_a_deleted_user_itself(site, client, order):
    likes = attach(client, site)

    def by_object(session):
        session.get(site.Post, 1).count -= 1

    update = sa.update(site.Post).filter_by(id=1).values(count=site.Post.count - 1)
    text = sa.text("UPDATE posts SET count = count - 1 WHERE id = 1")
    lowerings = [lambda own: own.execute(update), lambda own: own.execute(text), by_object]
    for user, lower in enumerate(lowerings, 2):
        site.click(1, user)
        total = site.counters()[0]
        with autocommitting(site) as session:
            for step in [lower, lambda own, n=user: own.delete(own.get(site.User, n))][::order]:
                step(session)
                session.flush()
                likes.preload(POSTS)
            session.commit()
        assert counts(site, likes) == [total - 1, 501]


@on_sqlite
def test_other_writes_of_counts_after_a_deletion_under_autocommit_stay(site, client):
    likes = attach(client, site)
    with autocommitting(site) as session:
        session.delete(session.get(site.User, 1))
        increments(site)[0](session)
        session.execute(unlike(site, 2).filter_by(post_id=2))
        session.get(site.Post, 2).count -= 1
        session.commit()
    assert counts(site, likes) == [502, 500]


@on_sqlite
def test_count_that_autocommit_leaves_behind_is_repaired(site, client):
    likes = attach(client, site)
    with autocommitting(site) as session:
        session.execute(unlike(site, 1))
    assert (counts(site, likes), likes.status(1, 1).liked) == ([502, 502], False)
    likes.repair(erase=True)
    assert counts(site, likes) == [1, 1]


@pytest.mark.parametrize("order", [1, -1])
def test_update_without_ids_leaves_other_counts_to_the_commit(site, client, order):
    likes = attach(client, site)
    lower = sa.update(site.Post).where(site.Post.id > 1).values(count=site.Post.count - 1)
    with site.engine.begin() as connection:
        for statement in [lower, unlike(site, 1)][::order]:
            connection.execute(statement)
    assert counts(site, likes) == [501, 501]


@pytest.mark.parametrize(("order", "total"), [(1, 2), (-1, 2), (-1, 502)])
def test_text_that_writes_one_count_leaves_the_others_to_the_commit(site, client, order, total):
    with site.engine.begin() as connection:
        connection.execute(sa.update(site.Post).values(count=total))
    likes = attach(client, site)
    lower = sa.text("UPDATE posts SET count = count - 1 WHERE id = 2")
    with site.engine.begin() as connection:
        for statement in [lower, unlike(site, 1)][::order]:
            connection.execute(statement)
    assert counts(site, likes) == [total - 1] * 2


@on_sqlite
def test_control_count_that_was_written_unseen_moves_twice(site, client, monkeypatch):
    monkeypatch.setattr(writes, "_writes_counts", lambda *_: False)
    likes = attach(client, site)
    with site.engine.begin() as connection:
        connection.execute(sa.update(site.Post).values(count=site.Post.count - 1))
        connection.execute(unlike(site, 1))
    assert counts(site, likes) == [500, 500]


@on_sqlite
def test_count_that_a_trigger_keeps_is_not_moved_again(site, client):
    with site.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TRIGGER keep AFTER DELETE ON likes "
            "BEGIN UPDATE posts SET count = count - 1 WHERE id = OLD.post_id; END"
        )
    likes = attach(client, site)
    site.click(1, 1, liked=False)
    assert counts(site, likes) == [501, 502]


@on_sqlite
@pytest.mark.parametrize("given", [{}, {"count": 2}])
def test_new_item_counts_its_new_likes_once(site, client, given):
    attach(client, site)
    with Session(site.engine) as session, session.begin():
        session.add(site.Post(likes=[site.Like(user_id=1), site.Like(user_id=2)], **given))
    assert site.counters() == [502, 502, 2]


def test_pruning_keeps_the_totals_but_a_deleted_user_lowers_them(site, client):
    likes = attach(client, site, keep_totals=True)
    with Session(site.engine) as session:
        session.execute(unlike(site, 1).filter_by(post_id=1))
        session.delete(session.query(site.Like).filter_by(post_id=2, user_id=1).one())
        session.commit()
        assert counts(site, likes) == [502, 502]
        assert not likes.status(1, 1).liked
        session.execute(unlike(site, 2).filter_by(post_id=1))
        session.delete(session.get(site.User, 2))
        session.commit()
    assert counts(site, likes) == [501, 501]


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_likes_that_refer_to_a_subclass_do_not_block_its_deletion(client, database_url):
    class Base(DeclarativeBase): ...

    class Content(Base):
        __tablename__ = "content"
        id = sa.Column(sa.Integer, primary_key=True)

    class Video(Content):
        __tablename__ = "video"
        id = sa.Column(sa.ForeignKey(Content.id), primary_key=True)

    columns = sa.Column("item", sa.ForeignKey("video.id")), sa.Column("user_id", sa.Integer)
    rows = sa.Table("stars", Base.metadata, *columns)
    engine = sa.create_engine(database_url, poolclass=sa.NullPool)
    Base.metadata.create_all(engine)
    item = Content.__table__.c.id
    store = SqlLikes(engine, item=item, count=None, likes=rows, like_item="item", liked_at=None)
    store.create_tables()
    likes = client.likes("videos", store=store, **OPTIONS)
    with Session(engine) as session:
        session.add(video := Video(id=1))
        session.commit()
        likes.like(1, 7)
        session.delete(video)
        session.commit()
    assert likes.status_many([1]) == {}


def test_failure_to_move_a_count_rolls_the_edit_back(site, client, monkeypatch):
    likes = attach(client, site)
    monkeypatch.setattr(Counts, "add", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        site.click(1, 1, liked=False)
    with site.engine.begin():
        pass
    assert (len(site.rows()), counts(site, likes)) == (4, [502, 502])


def test_database_is_recognized_at_another_address(site, client):
    likes = attach(client, site)
    url = site.engine.url
    if url.get_backend_name() == "sqlite":
        url = url.set(database=f"/.{url.database}")
    else:
        url = url.set(host={"localhost": "127.0.0.1"}.get(url.host, "localhost"))
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        connection.execute(unlike(site, 1))
    assert counts(site, likes) == [501, 501]


def test_same_tables_in_another_database_are_not_followed(site, client, tmp_path):
    likes = attach(client, site)
    likes.like(1, 3, durability="behind")
    other = Site(f"sqlite:///{tmp_path}/archive.db")
    with Session(other.engine) as session, session.begin():
        session.delete(session.get(other.Post, 1))
    other.engine.dispose()
    assert likes.status(1, 3) == LikeStatus(True, 503)


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_same_tables_in_another_schema_are_not_followed(site, client):
    likes = attach(client, site)
    with site.engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA archive")
    other = Site(str(site.engine.url.update_query_dict({"options": "-csearch_path=archive"})))
    other.click(1, 3)
    assert other.counters() == [0, 0]
    other.engine.dispose()

    likes.like(2, 4, durability="behind")
    separate = sa.create_engine(site.engine.url, poolclass=sa.NullPool)
    for engine, schema, user in [
        (separate, "public", 1),
        (separate, "archive", 2),
        (site.engine, "archive", 4),
    ]:
        with Session(engine) as session, session.begin():
            session.execute(sa.text(f"SET LOCAL search_path = {schema}"))
            session.delete(session.get(site.User, user))
    assert likes.status(2, 4) == LikeStatus(True, 502)


@on_sqlite
def test_caches_of_one_name_with_other_rows_are_both_followed(site, client, server_url, namespace):
    likes = attach(client, site, where={"value": 1})
    with Client.from_url(server_url, namespace=f"{namespace}-other") as other:
        other.likes("posts", store=site.store(where={"value": 2}), **OPTIONS)
        site.click(1, 1, liked=False)
    assert counts(site, likes) == [501, 502]


@on_sqlite
def test_text_that_only_compares_a_count_does_not_write_it(site, client):
    likes = attach(client, site)
    with site.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE posts SET id = id WHERE count = 0")
        connection.execute(unlike(site, 1))
    assert counts(site, likes) == [501, 501]


@on_sqlite
def test_migration_may_precede_the_like_table(site, client):
    attach(client, site)
    with site.engine.begin() as connection:
        with Operations.context(MigrationContext.configure(connection)) as op:
            op.drop_table("likes")
            assert connection.execute(sa.delete(site.User).filter_by(id=4)).rowcount == 1
        with pytest.raises(sa.exc.OperationalError, match="no such table"):
            connection.execute(sa.delete(site.User).filter_by(id=3))


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("mode", ["create_savepoint", "rollback_only"])
def test_session_of_a_test_that_rolls_back_moves_counts_at_its_commits(site, client, mode):
    attach(client, site)
    with site.engine.connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode=mode) as session:
            session.get(site.Post, 1).count = 12
            session.commit()
            for user, expected in (1, 11), (2, 10):
                session.delete(session.get(site.User, user))
                session.commit()
                assert session.get(site.Post, 1).count == expected
    assert site.counters() == [502, 502]


@on_sqlite
@pytest.mark.parametrize(("given", "kept"), [({"id": 2}, True), ({}, False)])
def test_item_keeps_its_likes_only_if_it_is_inserted_again(site, client, given, kept):
    likes = attach(client, site)
    likes.like(2, 3, durability="behind")
    with site.engine.begin() as connection:  # SQLite ignores the foreign key.
        connection.execute(sa.delete(site.Post).filter_by(id=2))
        assert connection.execute(sa.insert(site.Post).values(given)).inserted_primary_key == (2,)
    assert [likes.status(2, user).liked for user in (1, 2, 3)] == [kept] * 3


async def test_sync_script_beside_an_async_cache(site, database_url, server_url, namespace):
    engine = create_async_engine(async_url(database_url), poolclass=sa.NullPool)
    store = AsyncSqlLikes(engine, **site.tables | {"count": site.Post.count})
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=30) as client:
        likes = client.likes("posts", store=store, **OPTIONS)
        await likes.preload(POSTS)
        site.click(1, 1, liked=False)
        assert await likes.status(1, 1) == LikeStatus(False, 501)


@pytest.mark.essential  # No quick case runs on a database that needs this locking read.
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_count_includes_a_like_that_is_newer_than_the_snapshot(site, client):
    with site.engine.begin() as connection:
        connection.execute(sa.update(site.Post).values(count=2))
    likes = attach(client, site)
    with Session(site.engine) as session, session.begin():
        assert session.scalar(sa.select(sa.func.count(site.Like.id))) == 4
        site.click(1, 3)
        like(site, 4)(session)  # The snapshot now has three rows of the post, and its count is 3.
    assert counts(site, likes) == [4, 2]
