"""Tracking follows the classes of items, users and likes, and leaves their relatives alone."""

from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Session, registry

from fencepost.integrations.sqlalchemy import track_deletions
from fencepost.likes import SqlLikes
from integrations.own_view import OPTIONS

on_one_table = pytest.mark.parametrize("site", ["single"], indirect=True)


def family(base, inheritance, name, *columns):
    """Return a subclass that has the columns, its sibling, and their parent."""

    class_arguments = {"polymorphic_identity": "parent"}
    if inheritance != "concrete":
        class_arguments |= {"polymorphic_on": "type", "with_polymorphic": "*"}
    attributes = {
        "__tablename__": name,
        "__mapper_args__": class_arguments,
        "id": sa.Column(sa.Integer, primary_key=True),
        "type": sa.Column(sa.String(20)),
    }
    parent = type(name, (base,), attributes)

    def subclass(own_name, own_columns):
        own = {column: sa.Column(sa.Integer) for column in own_columns}
        is_concrete = inheritance == "concrete"
        own["__mapper_args__"] = {"polymorphic_identity": own_name, "concrete": is_concrete}
        if inheritance != "single":
            key = sa.Integer if is_concrete else sa.ForeignKey(parent.id, ondelete="CASCADE")
            own["id"] = sa.Column(key, primary_key=True, server_default=sa.FetchedValue())
            own["__tablename__"] = own_name
        return type(own_name, (parent,), own)

    return subclass(f"tracked_{name}", columns), subclass(f"other_{name}", ["note"]), parent


@pytest.fixture(params=["single", "joined", "concrete"])
def site(request, client, tmp_path, followed_sql):
    class Base(DeclarativeBase): ...

    post, *other_items = family(Base, request.param, "items", "number")
    user, *other_users = family(Base, request.param, "users", "number")
    like, *other_likes = family(Base, request.param, "likes", "post_id", "user_id")
    engine = sa.create_engine(f"sqlite:///{tmp_path}/site.db")
    Base.metadata.create_all(engine)
    store = SqlLikes(
        engine, item=post.number, likes=like, like_item="post_id", count=None, liked_at=None
    )
    store.create_tables()
    likes = client.likes("posts", store=store, **OPTIONS)
    track_deletions(likes, user=user.number)
    with Session(engine) as session:
        site = SimpleNamespace(
            session=session,
            likes=likes,
            post=post(number=1),
            user=user(number=1),
            Like=like,
            relatives=[*other_items, *other_users, *other_likes],
        )
        session.add_all([site.post, site.user, like(post_id=1, user_id=1)])
        session.commit()
        likes.preload([1])
        yield site
    engine.dispose()


def write_relatives(site):
    for relative in site.relatives:
        instance = relative()
        site.session.add(instance)
        site.session.commit()
        instance.note = 1
        site.session.commit()
        site.session.delete(instance)
        site.session.commit()


def test_only_the_tracked_classes_change_the_likes(site):
    session = site.session
    write_relatives(site)
    assert site.likes.status(1, 1).liked

    session.add(site.Like(post_id=1, user_id=2))
    session.commit()
    assert site.likes.status(1).count == 2
    session.delete(site.user)
    session.commit()
    assert site.likes.status(1).count == 1
    session.delete(site.post)
    session.commit()
    assert session.scalars(sa.select(site.Like)).all() == []


@on_one_table
def test_class_without_a_discriminator_may_omit_the_item(site):
    class AnyLike: ...

    registry().map_imperatively(AnyLike, site.Like.__table__, include_properties=["id"])
    site.session.delete(site.session.get(AnyLike, 1))
    site.session.commit()
    assert site.likes.status(1).count == 0
