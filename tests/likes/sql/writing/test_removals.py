"""What the hook is told when an item is removed."""

import sqlalchemy as sa

from fencepost.likes import SqlLikes
from fencepost.likes.store import ShardId
from support.worlds.likes import add_item, open_database


def test_hook_gets_only_the_likes_of_a_removed_item(tmp_path):
    engine = open_database(tmp_path / "site.db")
    add_item(engine, 1, "ann", "bob")
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE activities_likes ADD value INTEGER DEFAULT 1")
        connection.exec_driver_sql("UPDATE activities_likes SET value = -1 WHERE user_id = 'bob'")
    metadata = sa.MetaData()
    posts = sa.Table("activities", metadata, autoload_with=engine)
    reported = []
    store = SqlLikes(
        engine,
        item=posts.c.id,
        count=posts.c.like_count,
        likes=sa.Table("activities_likes", metadata, autoload_with=engine),
        where={"value": 1},
        on_flush=lambda _connection, _added, removed: reported.extend(removed),
    )
    assert store.remove_item(ShardId("likes:direct", 0, 1), 1) == 1
    assert reported == [(1, "ann")]
    engine.dispose()
