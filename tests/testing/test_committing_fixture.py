"""The manual's fixture lets a suite test likes and the outbox, and leaves nothing to the next test."""

import os
import re
import sys

import pytest

from support import preloaded
from support.releases import ROOT

BLOG = """
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import declarative_base
from fencepost import AsyncClient, Client
from fencepost.integrations.alembic import create_tables
from fencepost.jobs import outbox
from fencepost.likes import AsyncSqlLikes, SqlLikes
from fencepost.sql.guards import once

Base = declarative_base()

class Post(Base):
    __tablename__ = "posts"
    id = sa.Column(sa.Integer, primary_key=True)

class Like(Base):
    __tablename__ = "likes"
    post_id = sa.Column(sa.ForeignKey(Post.id), primary_key=True)
    user_id = sa.Column(sa.Integer, primary_key=True)

def notify(connection, added, removed):
    for post, user in added:
        if once(connection, f"liked:{post}:{user}"):
            outbox.add(connection, tell, post)

engine = sa.create_engine("sqlite:///blog.db")
with engine.begin() as connection:
    Base.metadata.create_all(connection)
    create_tables(connection)
if IS_ASYNC:
    engine = create_async_engine("sqlite+aiosqlite:///blog.db")
    Client, SqlLikes = AsyncClient, AsyncSqlLikes
client = Client.from_url("unix:///nonexistent", timeout=60)
store = SqlLikes(engine, item=Post.id, count=None, likes=Like, liked_at=None, on_flush=notify)
likes = client.likes("posts", store=store)
relay = (outbox.AsyncRelay if IS_ASYNC else outbox.Relay)(client, engine)
queue = client.jobs("mail")
tell = queue.task("tell")
"""
TESTS = """
import pytest
from blog import Post, likes, queue, relay

@pytest.mark.parametrize("repetition", [1, 2])
async def test_like(session, repetition):
    session.add(Post(id=1))
    await session.commit()
    assert (await likes.like(1, 7)).count == 1
    await likes.drain()
    await relay.once()
    assert (await queue.count()).ready == 1
    for user in (8, 9):
        await likes.like(1, user, durability="committed")  # Its job stays in the outbox.
    await likes.like(1, 10)  # This one stays pending.

@pytest.fixture
def anyio_backend():
    return "asyncio"
"""


def run_suite(folder, api, *, without=""):
    page = (ROOT / "docs/testing.md").read_text("utf-8")
    section = page.partition("\n## Commit in tests")[2].partition("\n## ")[0]
    sync_fixture, async_fixture = re.findall(r"```py\n(.*?)```", section, re.DOTALL)
    is_async = api == "async"
    fixture = sync_fixture + async_fixture if is_async else sync_fixture
    files = {
        "pytest.ini": "[pytest]\nanyio_mode = auto\n",
        "blog.py": f"IS_ASYNC = {is_async}\n{BLOG}",
        "conftest.py": fixture.replace(without, "pass") if without else fixture,
        "test_blog.py": TESTS if is_async else re.sub(r"\b(async|await) ", "", TESTS),
    }
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8")
    env = {name: value for name, value in os.environ.items() if "FENCEPOST_" not in name}
    env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    plugins = ["-pfencepost.testing.plugin", "-panyio.pytest_plugin"]
    imports = preloaded.Preloaded(*preloaded.CLIENT.names, "sqlalchemy", "sqlalchemy.orm")
    command = [sys.executable, "-m", "pytest", "-q", *plugins]
    return imports.run(command, cwd=folder, env=env, capture_output=True, text=True).stdout


@pytest.mark.parametrize("api", ["sync", "async"])
def test_each_test_likes_its_own_post_and_gets_only_its_own_job(tmp_path, api):
    output = run_suite(tmp_path, api)
    assert output.splitlines()[-1].startswith("2 passed"), output


def test_without_emptying_fenceposts_tables_the_second_test_fails(tmp_path):
    output = run_suite(
        tmp_path, "sync", without='connection.exec_driver_sql(f"DELETE FROM {name}")'
    )
    assert "1 failed, 1 passed" in output
    assert "FAILED test_blog.py::test_like[2]" in output
