"""Edits of like rows through SQLAlchemy: imports, their cost, their locks, and random sequences."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import set_committed_value

from fencepost import Refused
from fencepost.likes.following import moves, writes
from integrations.own_view import OPTIONS, POSTS, USERS, Site
from support.until import until_sync

pytestmark = pytest.mark.usefixtures("followed_sql")
on_postgres = pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


@pytest.fixture
def site(database_url):
    site = Site(database_url)
    yield site
    site.engine.dispose()


def attach(client, site, **options):
    return client.likes("posts", store=site.store(count=site.Post.count, **options), **OPTIONS)


def run(site, statement, rows=None):
    with Session(site.engine) as session, session.begin():
        session.execute(statement, rows)


def add(site, users, post=1):
    run(site, sa.insert(site.Like), [{"post_id": post, "user_id": user} for user in users])


def set_count(site, count):
    run(site, sa.update(site.Post).filter_by(id=1).values(count=count))


@pytest.mark.rotate("database_url", keep=["mariadb-3-before0-added0-removed0-3"])
@pytest.mark.parametrize(
    ("count", "before", "added", "removed", "expected"),
    [
        (3, (), (1, 2, 3), (), 3),
        (500, (), (1,), (), 501),
        (0, (1, 2), (3,), (), 3),
        (2, (1, 2, 3), (), (1,), 2),
        (500, (1,), (), (1,), 499),
    ],
)
def test_edit_moves_a_count_unless_it_equals_the_rows(
    site, client, count, before, added, removed, expected
):
    for user in before:
        site.click(1, user)
    set_count(site, count)
    likes = attach(client, site)
    if added:
        add(site, added)
    for user in removed:
        site.click(1, user, liked=False)
    assert site.counters() == [expected, 0]
    assert likes.status(1).count == expected


@on_sqlite
def test_control_import_doubles_without_the_comparison(site, client, monkeypatch):
    monkeypatch.setattr(moves, "_has_count", lambda _: False)
    attach(client, site)
    set_count(site, 3)
    add(site, (1, 2, 3))
    assert site.counters() == [6, 0]


@pytest.mark.rotate("database_url")
@pytest.mark.parametrize("hook", [None, lambda *_: None])
def test_statements_and_loaded_rows_follow_the_change(site, client, hook):
    numbers = range(10, 910)
    run(site, sa.insert(site.Post), [{"id": n, "count": 4} for n in numbers])
    run(site, sa.insert(site.User), [{"id": n} for n in numbers])
    run(site, sa.insert(site.Like), [{"post_id": n, "user_id": u} for n in numbers for u in USERS])
    attach(client, site, on_flush=hook)
    statements = []

    @sa.event.listens_for(site.engine, "after_cursor_execute")
    def record(connection, cursor, sql, *_):
        statements.append((sql, max(cursor.rowcount, 0) if cursor.description else 0))

    def cost(posts):
        statements.clear()
        with site.engine.begin() as connection:
            rows = [{"post_id": n, "user_id": n} for n in posts]
            connection.execute(sa.insert(site.Like), rows)
        own = [rows for sql, rows in statements if not sql.startswith("INSERT")]
        assert max(own) <= len(posts)
        return len(own)

    cost(numbers[:1])
    assert cost(numbers[1:5]) == cost(numbers[5:])
    assert set(site.counters()[2:]) == {5}
    pairs = sa.tuple_(site.Like.post_id, site.Like.user_id)
    run(site, sa.delete(site.Like).where(pairs.in_([(10, 1), (11, 2)])))
    assert site.counters()[2:5] == [4, 4, 5]


@on_postgres
def test_open_batch_locks_no_item(site, client):
    likes = attach(client, site)
    site.click(2, 4)
    set_count(site, 500)
    with Session(site.engine) as first, Session(site.engine) as second:
        for session, user, posts in (first, 1, POSTS), (second, 2, POSTS[::-1]):
            session.execute(sa.text("SET LOCAL lock_timeout = '5s'"))
            for post in posts:
                session.add(site.Like(post_id=post, user_id=user))
                session.flush()
        first.execute(sa.delete(site.Like).filter_by(user_id=4))
        with ThreadPoolExecutor(1) as visitor:
            for post in POSTS:
                visitor.submit(likes.like, post, 3).result()
        second.commit()
        first.commit()
    assert site.counters() == [503, 3]


@on_postgres
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_item_is_locked_at_once_where_a_late_lock_could_fail(site, client, level):
    attach(client, site)
    free = sa.select(site.Post.id).filter_by(id=1).with_for_update(key_share=True, skip_locked=True)
    with Session(site.engine) as session, session.begin(), site.engine.connect() as other:
        session.execute(sa.text(f"SET TRANSACTION ISOLATION LEVEL {level}"))
        session.execute(sa.insert(site.Like).values(post_id=1, user_id=1))
        assert bool(other.scalar(free)) == (level == "READ COMMITTED")
    assert site.counters() == [1, 0]


def delete_beside_edit(site, model, edit, other=None):
    """Delete post 1 or user 1 while an edit of their like is open."""
    site.click(1, 1)
    site.click(1, 3)
    unlike = sa.delete(site.Like).filter_by(post_id=1, user_id=1)
    waiting = sa.text(
        "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
    )

    def delete():
        with Session(site.engine) as session, session.begin():
            row = session.get(getattr(site, model), 1)
            set_committed_value(row, "likes", [])  # As if the model had no such relationship.
            session.delete(row)

    with ThreadPoolExecutor(1) as moderator, Session(site.engine) as session:
        if edit == "adds":
            rows = [{"post_id": 1, "user_id": 2}, {"post_id": 2, "user_id": 1}]
            session.execute(sa.insert(site.Like), rows)
        elif edit == "deletes":
            session.execute(unlike)
        else:
            session.get(site.Post, 1, with_for_update={"key_share": True})
        deletion = moderator.submit(other or delete)
        until_sync(lambda: session.scalar(waiting))
        if edit == "locks the post first":
            session.execute(unlike)
        # The store would repeat its transaction after a deadlock, and so hide it.
        session.execute(sa.text("SET LOCAL deadlock_timeout = '1ms'"))
        session.commit()
        deletion.result()


@on_postgres
@pytest.mark.parametrize("model", ["Post", "User"])
@pytest.mark.parametrize("edit", ["adds", "deletes", "locks the post first"])
def test_deletion_waits_for_an_open_edit_without_a_deadlock(site, client, model, edit):
    attach(client, site)
    delete_beside_edit(site, model, edit)
    rows = site.rows()
    assert all(row[model == "User"] != 1 for row in rows)
    posts = POSTS[model == "Post" :]
    assert site.counters() == [sum(item == post for item, _ in rows) for post in posts]


@on_postgres
def test_delete_item_waits_for_an_open_edit_without_holding_the_item(site, client):
    likes = attach(client, site)
    delete_beside_edit(site, "Post", "deletes", lambda: likes.delete_item(1))
    assert not site.rows()


@on_postgres
def test_control_deletion_that_keeps_its_item_deadlocks(site, client, monkeypatch):
    monkeypatch.setattr(writes, "lock_beside_edits", lambda *_: None)
    attach(client, site)
    with pytest.raises(sa.exc.DBAPIError, match="deadlock"):
        delete_beside_edit(site, "Post", "deletes")


@on_postgres
@pytest.mark.parametrize("model", ["Post", "Like"])
def test_deletion_respects_the_lock_timeout(site, client, model):
    attach(client, site)
    site.click(1, 1)
    with site.engine.connect() as holder, site.engine.connect() as connection:
        holder.execute(sa.select(getattr(site, model)).with_for_update())
        connection.execute(sa.text("SET LOCAL lock_timeout = '10ms'"))
        with pytest.raises(sa.exc.DBAPIError, match="lock timeout"):
            connection.execute(sa.delete(site.Post).filter_by(id=1))


@on_postgres
@pytest.mark.parametrize("total", [1, 500])
@pytest.mark.parametrize("liked", [True, False])
def test_one_like_counts_the_rows_of_its_post_once(site, client, total, liked):
    attach(client, site)
    site.click(1, 1)
    set_count(site, total)
    statements = []
    sa.event.listen(site.engine, "after_cursor_execute", lambda *args: statements.append(args[2]))
    site.click(1, 1 + liked, liked=liked)
    assert sum("GROUP BY" in sql and "user_id IN" not in sql for sql in statements) == 1
    assert site.counters() == [total + (1 if liked else -1), 0]


@on_postgres
def test_like_that_another_commit_replaces_is_not_subtracted_again(site, client):
    attach(client, site)
    site.click(1, 1)
    move = sa.update(site.Like).values(user_id=2)
    with site.engine.begin() as connection, ThreadPoolExecutor(1) as other:

        @sa.event.listens_for(connection, "after_cursor_execute")
        def overtake(connection, cursor, sql, *_):
            if "user_id IN" in sql:
                other.submit(run, site, move).result()

        connection.execute(sa.delete(site.Like).filter_by(post_id=1, user_id=1))
    assert site.counters() == [1, 0]


@on_postgres
def test_total_that_is_set_during_an_open_batch_stays(site, client):
    attach(client, site)
    with Session(site.engine) as session, session.begin():
        session.add(site.Like(post_id=1, user_id=1))
        session.flush()
        set_count(site, 500)
    assert site.counters() == [501, 0]


@on_postgres
def test_like_that_another_commit_adds_during_the_statement_counts_once(site, client):
    set_count(site, 500)
    attach(client, site)
    rows = [{"post_id": 1, "user_id": user} for user in (1, 2)]
    with site.engine.begin() as connection, ThreadPoolExecutor(1) as other:

        @sa.event.listens_for(connection, "after_cursor_execute")
        def overtake(connection, cursor, sql, *_):
            if "GROUP BY" in sql and "LATERAL" not in sql:
                other.submit(site.click, 1, 1).result()

        connection.execute(postgresql.insert(site.Like).values(rows).on_conflict_do_nothing())
        sa.event.remove(connection, "after_cursor_execute", overtake)
    assert site.counters() == [502, 0]


def test_check_refuses_counts_that_were_never_filled(site, client):
    site.click(1, 1)
    likes = attach(client, site)
    with pytest.raises(Refused, match=r"Call repair\(\)"):
        likes.check(on_down="log")
    likes.repair()
    likes.check()
    assert site.counters() == [1, 0]


@on_sqlite
@pytest.mark.parametrize("reason", ["keep_totals", "a saved like", "no rows"])
def test_check_accepts_other_counts_of_zero(site, client, reason):
    if reason != "no rows":
        site.click(2, 1)
    likes = attach(client, site, keep_totals=reason == "keep_totals")
    if reason == "a saved like":
        likes.like(1, 1)
    set_count(site, 0)
    likes.check()


# -- Random sequences of ordinary steps.


def random_step(site, session, choose):
    Like, Post, User = site.Like, site.Post, site.User
    post, other, user = choose(POSTS), choose(POSTS), choose(USERS)
    pair = {"post_id": post, "user_id": user}
    batch = [{"post_id": choose(POSTS), "user_id": choose(USERS)} for _ in range(2)]

    def with_like(change):
        if like := session.scalar(sa.select(Like).filter_by(**pair)):
            change(like)

    def replace(model, key):
        if row := session.get(model, key):
            session.expire(row)
            session.delete(row)
            session.flush()
        session.add(model(id=key))

    def add_in_savepoint(end):
        with session.begin_nested() as savepoint:
            session.add(Like(**pair))
            session.flush()
            end(savepoint)

    return choose(
        [
            lambda: session.add(Like(**pair)),
            lambda: session.get(Post, post).likes.append(Like(user_id=user)),
            lambda: session.execute(sa.insert(Like), batch),
            lambda: session.execute(sa.insert(Like).values(batch)),
            lambda: with_like(session.delete),
            lambda: with_like(lambda like: setattr(like, "post_id", other)),
            lambda: session.execute(sa.update(Like).filter_by(**pair).values(post_id=other)),
            lambda: session.execute(sa.delete(Like).filter_by(user_id=user)),
            lambda: session.query(Like).filter(Like.user_id > user, Like.post_id == post).delete(),
            lambda: session.get(Post, post).likes.clear(),
            lambda: replace(Post, post),
            lambda: replace(User, user),
            lambda: add_in_savepoint(lambda _: None),
            lambda: add_in_savepoint(lambda savepoint: savepoint.rollback()),
        ]
    )


def play(site, seed, *, has_cache):
    """Return the errors and the like rows of each transaction."""
    choose = random.Random(seed).choice
    history = []
    for _ in range(40):
        with Session(site.engine) as session:
            steps = [random_step(site, session, choose) for _ in range(choose([1, 2, 4]))]
            end = choose([session.commit] * 4 + [session.rollback])
            try:
                # Python's sqlite3 would otherwise commit a savepoint that opens the transaction.
                session.execute(sa.update(site.User).filter_by(id=0).values(id=0))
                for step in steps:
                    step()
                    session.flush()
                    session.expire_all()
                end()
            except sa.exc.SQLAlchemyError as error:
                history.append(type(error))
        history.append(rows := site.rows())
        if has_cache:
            assert site.counters() == [sum(item == post for item, _ in rows) for post in POSTS]
    return history


@pytest.mark.rotate("database_url", "seed")
@pytest.mark.parametrize("seed", range(3))
def test_random_steps_end_alike_with_a_like_cache(site, client, seed):
    expected = play(site, seed, has_cache=False)
    run(site, sa.delete(site.Like))
    likes = attach(client, site, on_flush=(lambda *_: None) if seed % 2 else None)
    likes.preload(POSTS)
    assert play(site, seed, has_cache=True) == expected
    assert [each.count for each in likes.status_many(POSTS).values()] == site.counters()
