"""The tables and the initial likes of the likes benchmarks. A baseline can import this module."""

import sqlalchemy as sa

lazy from fencepost.likes import SqlLikes

POSTS = 100_000
CURRENT_POSTS = 20_000  # In a site's traffic, the other posts are read rarely.
OLD_POSTS = 400_000  # These follow the others, and have 1 to 400 likes or none.
ARCHIVED_POSTS = 320_000  # Old posts with the lowest ids, which a sweep reaches last.
LIKES_PER_TOP_LIKE = 12  # With Zipf popularity, the top post has a twelfth of all likes.
USERS, STEP = 2_000_003, 611_953  # The first is prime, so a post's likers are distinct.
metadata = sa.MetaData()
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.BigInteger, primary_key=True),
    sa.Column("like_count", sa.Integer, nullable=False, server_default="0"),
)
post_likes = sa.Table(
    "post_likes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.BigInteger, primary_key=True),
    sa.Column("liked_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now()),
    sa.Index("likes_by_user", "user_id", "liked_at", "post_id"),
    sa.Index("likes_by_post", "post_id", "liked_at", "user_id"),
)
TABLES = {
    "item": posts.c.id,
    "count": posts.c.like_count,
    "likes": post_likes,
    "like_item": "post_id",
}


def like_count(post: int, likes: int) -> int:
    """Return a post's initial count on a site with about ``likes`` likes."""
    return (likes // LIKES_PER_TOP_LIKE + post // 2) // post


def liker(post: int, number: int) -> int:
    """Return a user, who likes the post initially if ``number`` is below its count."""
    return (post * 7919 + number * STEP) % USERS


def like_store(url: str) -> SqlLikes:
    """Return fencepost's store for the tables."""
    return SqlLikes(sa.create_engine(url, pool_size=10), **TABLES)
