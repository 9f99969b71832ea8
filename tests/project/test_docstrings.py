"""The examples in docstrings print what they show. Each one gets fresh objects for ``NAMES``."""

import doctest
import re

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from fencepost import Client
from fencepost.likes import SqlLikes
from support import docstrings

NAMES = {"client", "engine", "likes", "mail", "reactions", "redis_url", "session", "welcome"}


@pytest.fixture
def redis_url(server_url):
    return server_url


@pytest.fixture
def engine(fencepost_database):
    return fencepost_database


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        yield session


@pytest.fixture
def client(server_url, namespace, engine):
    """It depends on the engine, so that it closes first."""
    with Client.from_url(server_url, namespace=namespace, timeout=30) as client:
        yield client


@pytest.fixture
def mail(client):
    return client.jobs("mail")


@pytest.fixture
def welcome(mail):
    @mail.job()
    def welcome(user_id: int) -> str:
        return f"welcomed {user_id}"

    return welcome


def new_store(engine, *columns, **options):
    """Return a store with the items 1, 2 and 3, and no likes."""
    tables = sa.MetaData()
    posts = sa.Table("posts", tables, sa.Column("id", sa.Integer, primary_key=True))
    rows = sa.Table(
        "likes",
        tables,
        sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=True),
        sa.Column("user_id", sa.Integer, primary_key=True),
        *columns,
    )
    with engine.begin() as connection:
        tables.create_all(connection)
        connection.execute(posts.insert(), [{"id": item} for item in (1, 2, 3)])
    store = SqlLikes(engine, item=posts.c.id, likes=rows, count=None, liked_at=None, **options)
    store.create_tables()
    return store


@pytest.fixture
def likes(client, engine):
    return client.likes("posts", store=new_store(engine))


@pytest.fixture
def reactions(client, engine):
    store = new_store(
        engine, sa.Column("kind", sa.String(8), nullable=False), kind="kind", kinds=["up", "down"]
    )
    return client.reactions("votes", store=store)


@docstrings.each_example(django=False)
def test_example(example, request):
    code = "".join(step.source for step in example.examples)
    used = NAMES.intersection(re.findall(r"\w+", code)) - set(re.findall(r"def (\w+)", code))
    docstrings.run(example, {name: request.getfixturevalue(name) for name in sorted(used)})


def test_control_wrong_output_fails():
    example = doctest.DocTestParser().get_doctest(">>> 1 + 1\n3", {}, "fencepost:", None, 0)
    with pytest.raises(AssertionError, match="Expected"):
        docstrings.run(example, {})
