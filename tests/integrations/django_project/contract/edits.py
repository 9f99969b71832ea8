"""What only Django does: it updates counts with queries of its own when the ORM changes rows."""

from dataclasses import replace

from django.apps import apps
from django.utils import timezone

from integrations.django_project.contract.django_site import SETTINGS
from likes.contract.checker import expect
from likes.contract.contract import Contract
from likes.contract.reaction_cases import checker_for
from likes.contract.tables import (
    BALLOT,
    CY,
    DEE,
    GENERIC_BALLOT,
    GENERIC_INT,
    PLAIN,
    POST,
    VOTE,
    Row,
)

RECOUNTED = [
    replace(table, only_cases=("like_saved_through_the_orm",))
    for table in (VOTE, GENERIC_INT, GENERIC_BALLOT)
]
EDITS = Contract(checker_for, [PLAIN, BALLOT, *RECOUNTED])


@EDITS.case()
def like_saved_through_the_orm(check):
    table = check.table
    values = {table.item_column: 2, "user_id": DEE, "liked_at": timezone.now()}
    if table.kind_column:
        values[table.kind_column] = table.like
    if table.is_generic:
        values["content_type_id"] = POST
    check.preload()
    check.database.set_count(4, 7)  # The site has set this count, and only a repair may change it.
    apps.get_model(SETTINGS[table.name]["MODEL"]).objects.create(**values)
    check.model.rows.append(Row(2, DEE, table.like))
    *others, last = check.database.item_rows(table)
    expect("items and counts", others, check.model.item_rows()[:-1])
    expect("the count of another item", last[:2], (4, 7))
    check.do("status", 2, DEE)
    check.cache.repair(erase=True)


@EDITS.case()
def deleted_user_with_more_likes_than_a_batch(check):
    table = check.table
    database = check.database
    posts = database["post"]
    likes = database[table.name]
    items = range(100, 601)
    database.run(database["user"].insert().values(id=7))
    with database.engine.begin() as connection:
        counts = {"like_count": 2, "ups": 2, "downs": 0, "score": 2}
        connection.execute(posts.insert(), [{"id": item, **counts} for item in items])
    database.insert(table, [Row(item, user, table.like) for item in items for user in (CY, 7)])
    check.site.delete(users=[7])
    expect("counts", {row.like_count for row in database.select("post") if row.id in items}, {1})
    database.run(
        likes.delete().where(likes.c.post_id >= items.start),
        posts.delete().where(posts.c.id >= items.start),
        database["report"].delete(),
    )
