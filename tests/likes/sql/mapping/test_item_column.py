"""A store finds the like table's item column without ``like_item``."""

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.likes import SqlLikes
from fencepost.likes.sql.mapping.tables import LikeTables
from support.worlds.likes import TABLES


def item_column(*columns, user_target="users.id"):
    metadata = sa.MetaData()
    posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer), sa.Column("n", sa.Integer))
    likes = sa.Table(
        "likes",
        metadata,
        sa.Column("user_id", sa.Integer, sa.ForeignKey(user_target)),
        *(sa.Column(name, sa.ForeignKey("posts.id")) for name in columns),
    )
    dialect = sa.create_engine("sqlite://").dialect
    tables = LikeTables(dialect, item=posts.c.id, count=posts.c.n, likes=likes, liked_at=None)
    return tables.like_item.name


@pytest.mark.parametrize("user_target", ["users.id", "posts.id"])
def test_foreign_key_to_the_item_is_used(user_target):
    assert item_column("post_id", user_target=user_target) == "post_id"


def test_activity_id_has_precedence():
    assert item_column("parent_id", "activity_id") == "activity_id"


@pytest.mark.parametrize("columns", [(), ("post_id", "thread_id")])
def test_missing_or_ambiguous_foreign_key_is_refused(columns):
    with pytest.raises(Refused, match=f"has {len(columns)} foreign keys.*set like_item="):
        item_column(*columns)


def test_item_and_user_cannot_share_a_column(engine):
    with pytest.raises(Refused, match="must differ"):
        SqlLikes(engine, **TABLES, like_user="activity_id")
