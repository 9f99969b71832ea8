"""The commands run on Windows, and Ctrl-C stops those that keep running."""

import pytest
from click.testing import CliRunner

from fencepost.cli import main

JOBS = """
import asyncio, os, time
from fencepost import Client

asyncio.set_event_loop_policy(getattr(asyncio, f"Windows{os.environ['LOOP']}EventLoopPolicy")())
queue = Client.from_env(use_env_namespace=True).jobs("mail")

@queue.job()
def wait():
    print("the job has begun")
    while not os.path.exists("proceed"):
        time.sleep(0.05)
    print("the job has ended")

wait.send()
"""
LIKES = """
import os, sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from fencepost import AsyncClient
from fencepost.likes import AsyncSqlLikes

tables = sa.MetaData()
posts = sa.Table("posts", tables, sa.Column("id", sa.Integer, primary_key=True))
rows = sa.Table(
    "likes", tables,
    sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
)

async def likes():
    engine = create_async_engine(os.environ["DATABASE"])
    async with engine.begin() as connection:
        await connection.run_sync(tables.create_all)
        await connection.execute(posts.insert())
    store = AsyncSqlLikes(engine, item=posts.c.id, likes=rows, count=None, liked_at=None)
    await store.create_tables()
    likes = AsyncClient.from_env(use_env_namespace=True).likes("posts", store=store)
    await likes.like(1, 7)
    return likes
"""


@pytest.fixture(params=["Proactor", "Selector"])
def stopping_worker(request, start, tmp_path):
    """A worker that has received one Ctrl-C during a job."""
    (tmp_path / "app.py").write_text(JOBS)
    worker = start(
        "-m", "fencepost", "jobs", "work", "app:queue", "--grace=600", LOOP=request.param
    )
    worker.wait_for("the job has begun")
    worker.press_ctrl_c()
    worker.wait_for("stopping")
    return worker


def test_ctrl_c_lets_the_running_job_finish(stopping_worker, tmp_path, client):
    (tmp_path / "proceed").touch()
    assert "the job has ended" in stopping_worker.finish()
    stats = client.jobs("mail").count()
    assert (stats.ready, stats.running) == (0, 0)


def test_second_ctrl_c_returns_the_running_job(stopping_worker, client):
    stopping_worker.press_ctrl_c()
    assert "the job has ended" not in stopping_worker.finish()
    stats = client.jobs("mail").count()
    assert (stats.ready, stats.running) == (1, 0)


def test_flusher_with_async_psycopg_runs_until_ctrl_c(start, tmp_path, postgres_url):
    (tmp_path / "app.py").write_text(LIKES)
    flusher = start("-m", "fencepost", "likes", "flush", "--app=app:likes", DATABASE=postgres_url)
    flusher.wait_for("stop with Ctrl-C")
    flusher.press_ctrl_c()
    assert "flushed 1 changes; 0 items are left" in flusher.finish()


@pytest.mark.usefixtures("empty_folder")
@pytest.mark.parametrize("command", ["--help", "doctor", "locks", "jobs stats mail"])
def test_command_reaches_a_server_by_url(command, server_url, namespace):
    env = {"FENCEPOST_URL": server_url, "FENCEPOST_NAMESPACE": namespace}
    result = CliRunner().invoke(main, command, env=env, catch_exceptions=False)
    assert result.exit_code == 0, result.output


@pytest.mark.usefixtures("empty_folder")
@pytest.mark.parametrize("command", ["serve", "backup copy.zip", "lab expired-unlike"])
def test_command_that_needs_unix_names_wsl(command):
    result = CliRunner().invoke(main, command, catch_exceptions=False)
    assert result.exit_code != 0
    assert "WSL" in result.output
