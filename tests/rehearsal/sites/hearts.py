"""The Flask site's own like views, for which fencepost only caches the pages."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Mapped, mapped_column

from fencepost.integrations.sqlalchemy import track_changes
from fencepost.likes import LikeOptions, SqlLikes
from rehearsal.sites.common import SHARDS, action
from rehearsal.sites.tables import Base, Post


class Heart(Base):
    __tablename__ = "hearts"
    __mapper_args__ = {"polymorphic_on": "type"}  # noqa: RUF012 (SQLAlchemy only reads it)
    id: Mapped[int] = mapped_column(primary_key=True)
    type: Mapped[str]
    user_id: Mapped[int]


class PostHeart(Heart):
    __mapper_args__ = {"polymorphic_identity": "post"}  # noqa: RUF012
    post_id: Mapped[int | None] = mapped_column(sa.ForeignKey("posts.id"))


class AnswerHeart(Heart):
    __mapper_args__ = {"polymorphic_identity": "answer"}  # noqa: RUF012
    answer_id: Mapped[int | None] = mapped_column(sa.ForeignKey("answers.id"))


sa.Index("one_heart", PostHeart.post_id, Heart.user_id, unique=True)


def install(client, engine, session):
    """Cache the hearts of posts, and register the actions."""
    store = SqlLikes(
        engine, item=Post.id, likes=PostHeart, count=None, liked_at=None, where={"type": "post"}
    )
    options = LikeOptions(shards=SHARDS, durability="committed")
    hearts = client.likes("hearts", store=store, options=options)
    track_changes(hearts)

    @action
    def heart_count(post):
        return hearts.status(post).count

    @action
    def add_heart(post, user):
        session.add(PostHeart(post_id=post, user_id=user))
        session.commit()

    @action
    def add_heart_to_answer(answer, user):
        session.add(AnswerHeart(answer_id=answer, user_id=user))
        session.commit()

    @action
    def upsert_heart(post, user):
        row = insert(Heart.__table__).values(type="post", post_id=post, user_id=user)
        session.execute(row.on_conflict_do_nothing())
        session.commit()
        hearts.invalidate(post)  # Upserts and bulk statements are not tracked.

    @action
    def delete_heart(post, user):
        session.query(PostHeart).filter_by(post_id=post, user_id=user).delete()
        session.commit()
        hearts.invalidate(post)
