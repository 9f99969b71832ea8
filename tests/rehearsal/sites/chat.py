"""A script that keeps the reactions to one message in an old MariaDB table."""

import sqlalchemy as sa

from fencepost import Client
from fencepost.likes import LikeOptions, SqlLikes
from rehearsal.sites.common import CONFIG, SHARDS, TIMEOUT, action, console

MESSAGE = 1

metadata = sa.MetaData()
messages = sa.Table("messages", metadata, sa.Column("id", sa.Integer, primary_key=True))
rows = sa.Table(
    "reactions",
    metadata,
    sa.Column("message_id", sa.ForeignKey("messages.id"), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
    sa.Column("name", sa.String(32), primary_key=True),
    mysql_charset="utf8",
)
engine = sa.create_engine(CONFIG["mariadb"])
with engine.begin() as connection:
    metadata.create_all(connection)
    connection.execute(messages.insert().values(id=MESSAGE))
    connection.execute(rows.insert().values(message_id=MESSAGE, user_id=99, name="star"))

store = SqlLikes(
    engine,
    item=messages.c.id,
    likes=rows,
    count=None,
    liked_at=None,
    kind="name",
    kinds=["heart", "star"],
    multiple=True,
)
store.create_tables()
client = Client.from_url(CONFIG["redis"], namespace="chat", timeout=TIMEOUT)
reactions = client.reactions("chat", store=store, options=LikeOptions(shards=SHARDS))


@action
def react(user, name):
    return name in reactions.react(MESSAGE, user, name).mine


@action
def save_reactions(timeout):
    """Return the number of hearts in SQL."""
    reactions.drain(timeout)
    with engine.connect() as connection:
        return connection.scalar(sa.select(sa.func.count()).where(rows.c.name == "heart"))


with client:
    console()
