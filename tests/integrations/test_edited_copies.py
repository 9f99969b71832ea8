"""Only a commit that could have saved the original row raises for the edit of a cached copy."""

from __future__ import annotations

import contextvars

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm.attributes import set_committed_value

from fencepost import Refused
from fencepost._serialization.rows import detached_rows
from fencepost.cache import Codec

pytestmark = pytest.mark.anyio


class Base(orm.DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "user"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str]
    comments: orm.Mapped[list[Comment]] = orm.relationship(back_populates="author")
    pinned: orm.Mapped[Pin | None] = orm.relationship(back_populates="user")


class Comment(Base):
    __tablename__ = "comment"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    author_id = orm.mapped_column(sa.ForeignKey("user.id"))
    author: orm.Mapped[User] = orm.relationship(back_populates="comments")


class Pin(Base):
    __tablename__ = "pin"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    user_id = orm.mapped_column(sa.ForeignKey("user.id"))
    user: orm.Mapped[User] = orm.relationship(back_populates="pinned")


@pytest.fixture
def sessions():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(User).values(id=1, name="Ann"))
    yield orm.sessionmaker(engine)
    detached_rows._edits.set(())
    engine.dispose()


@pytest.fixture
def copy(sessions):
    """A function that returns a new copy of the user."""
    with sessions() as session:
        stored = Codec(User).encode(session.get(User, 1))
    return lambda: Codec(User).decode(*stored)


def raises():
    return pytest.raises(Refused, match=r"would not save the change to User\.name")


@pytest.mark.parametrize("call", ["function", "loader"])
def test_commit_in_another_context_raises_if_the_call_had_its_session(client, sessions, call):
    cache = client.cache("users", type=User)

    @cache.cached("user:{id}")
    def get_user(session: orm.Session, id: int) -> User:
        return session.get(User, id)

    def dependency(session):
        if call == "function":
            return get_user(session, 1)
        return cache.get(1, lambda: session.get(User, 1), session=session)

    for _ in ("miss", "hit"):
        with sessions() as session, sessions() as of_another_request:
            user = contextvars.copy_context().run(dependency, session)
            contextvars.copy_context().run(setattr, user, "name", "Anna")
            del user
            of_another_request.commit()
            with raises():
                session.commit()


def test_edit_for_display_does_not_fail_a_later_session(sessions, copy):
    with sessions() as reused:
        (user := copy()).name = "ANN"
    with sessions.begin():
        pass
    reused.commit()
    assert user.name == "ANN"


@pytest.mark.parametrize("step", ["rollback", "merge elsewhere", "write behind", "advice"])
def test_commit_succeeds_if_the_edit_is_not_its_concern(sessions, copy, step):
    with sessions() as session:
        session.get(User, 1)
        user = copy()
        (set_committed_value if step == "advice" else setattr)(user, "name", "Anna")
        if step == "rollback":
            session.rollback()
        elif step == "merge elsewhere":
            with sessions.begin() as other:
                other.merge(user)
        elif step == "write behind":
            Codec(User).durable.encode(user)
        session.commit()
        user.name = "Annie"
        with raises():
            session.commit()


def test_edit_can_be_merged_after_a_savepoint(sessions, copy):
    with sessions() as session:
        (user := copy()).name = "Anna"
        session.begin_nested().commit()
        session.merge(user)
        session.commit()
        assert session.get(User, 1).name == "Anna"


def test_rollback_to_a_savepoint_does_not_excuse_an_earlier_edit(sessions, copy):
    with sessions() as session:
        (user := copy()).name = "Anna"
        session.begin_nested().rollback()
        with raises():
            session.commit()
    assert user.name == "Anna"


def test_scoped_session_answers_only_for_the_edits_of_its_request(sessions, copy):
    scoped = orm.scoped_session(sessions)
    remove = scoped.remove  # A framework is given this before the first edit.
    (kept := copy()).name = "ANN"
    remove()
    scoped.commit()
    remove()
    copy().name = "Anna"
    with raises():
        scoped.commit()
    assert kept.name == "ANN"


@pytest.mark.parametrize("form", ["called", "block", "proxy"])
def test_scoped_session_raises_however_it_is_committed(sessions, copy, form):
    scoped = orm.scoped_session(sessions)
    copy().name = "Anna"
    with raises():
        if form == "block":
            with scoped.begin():
                pass
        else:
            (scoped() if form == "called" else scoped).commit()
    scoped.remove()


def test_backref_is_no_edit_of_a_loaded_relationship(sessions):
    with sessions() as session:
        row = session.get(User, 1)
        assert (row.comments, row.pinned) == ([], None)
        user = Codec(User).decode(*Codec(User).encode(row))
        Comment(author=user).author = None
        Pin(user=user)
        session.commit()
        user.comments.append(Comment())  # Control: this one is an edit.
        with pytest.raises(Refused, match=r"User\.comments"):
            session.commit()


@pytest.mark.parametrize("was_used", [False, True])
def test_scoped_session_that_was_closed_since_the_edit_commits(sessions, copy, was_used):
    scoped = orm.scoped_session(sessions)
    if was_used:
        scoped.get(User, 1)
    (user := copy()).name = "ANN"
    scoped.close()
    scoped.commit()
    assert user.name == "ANN"


@pytest.mark.parametrize("is_scoped", [False, True])
async def test_commit_of_an_async_session_raises(copy, is_scoped):
    factory = async_sessionmaker()
    session = async_scoped_session(factory, lambda: 1) if is_scoped else factory()
    (user := copy()).name = "Anna"
    with raises():
        await session.commit()
    assert user.name == "Anna"
