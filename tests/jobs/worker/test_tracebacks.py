"""A stored traceback has the application's lines, however many a library adds."""

import asyncio
import logging
import sqlite3

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from fencepost.jobs import Backoff, this_job
from fencepost.jobs.worker import tracebacks


class Base(orm.DeclarativeBase): ...


class User(Base):
    __tablename__ = "missing"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def save_user():
    engine = sa.create_engine("sqlite://", poolclass=sa.NullPool)
    with orm.Session(engine) as session:
        session.add(User())
        session.commit()


def commits():
    save_user()


async def commits_async():
    save_user()


def wraps_many_times():
    try:
        save_user()
    except Exception as first:
        error = first
    for _ in range(30):
        try:
            raise RuntimeError("x" * 5000) from error
        except RuntimeError as wrapper:
            error = wrapper
    raise error


async def one_task_fails():
    async with asyncio.TaskGroup() as group:
        group.create_task(commits_async())


async def many_tasks_fail():
    async with asyncio.TaskGroup() as group:
        for _ in range(20):
            group.create_task(commits_async())


def stored_traceback(client, handler):
    queue = client.jobs("q")
    job = queue.job(retries=0)(handler).send()
    queue.worker().run(burst=True)
    return job.status().counts.traceback


@pytest.fixture
def quiet(caplog):
    """Keep pytest from formatting each long traceback again."""
    caplog.set_level(logging.CRITICAL, "fencepost")


@pytest.mark.parametrize(
    "handler", [commits, commits_async, wraps_many_times, one_task_fails, many_tasks_fail]
)
def test_long_traceback_keeps_the_handler_the_failing_line_and_the_error(client, quiet, handler):
    text = stored_traceback(client, handler)
    assert f"in {handler.__name__}\n" in text
    assert "session.commit()" in text
    assert "no such table: missing" in text
    assert tracebacks.OMITTED in text
    assert len(text) <= tracebacks.MAX_LENGTH


def test_failing_line_is_lost_if_every_frame_ranks_alike(client, quiet, monkeypatch):
    monkeypatch.setattr(tracebacks, "_most_useful_first", lambda texts: range(len(texts))[::-1])
    assert "session.commit()" not in stored_traceback(client, commits)


def test_application_that_is_installed_like_a_library_keeps_its_lines(client, quiet, monkeypatch):
    monkeypatch.setattr(tracebacks, "_is_library", lambda file: True)
    assert "session.commit()" in stored_traceback(client, commits)


def connects():
    sqlite3.connect("/missing/folder")


async def connects_async():
    connects()


@pytest.mark.parametrize("handler", [connects, connects_async])
def test_short_traceback_is_whole_and_starts_at_the_handler(client, handler):
    text = stored_traceback(client, handler)
    assert text.splitlines()[1].endswith(f"in {handler.__name__}")
    assert tracebacks.OMITTED not in text


async def connects_in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(connects_async())


def test_traceback_of_a_groups_only_failure_ends_with_that_error(client):
    lines = stored_traceback(client, connects_in_a_group).splitlines()
    assert lines[1].endswith("in connects_in_a_group")
    assert lines[-1].startswith("sqlite3.OperationalError")


def test_long_traceback_keeps_the_values_at_the_end_of_its_message(client, quiet):
    def saves_a_wide_row():
        try:
            save_user()
        except Exception as error:
            raise RuntimeError("column, " * 100 + "order-77".upper()) from error

    text = stored_traceback(client, saves_a_wide_row)
    assert tracebacks.OMITTED in text
    assert text.endswith("ORDER-77")


def test_longer_message_does_not_make_a_repeated_error_new(client, caplog):
    queue = client.jobs("q")

    @queue.job(retries=2, backoff=Backoff(0))
    def fails():
        try:
            save_user()
        except Exception as error:
            raise RuntimeError("x" * 390 * this_job().tries) from error

    fails.send()
    queue.worker().run(burst=True)
    failures = [record for record in caplog.records if "RuntimeError" in record.getMessage()]
    assert [record.levelname for record in failures] == ["ERROR", "WARNING", "ERROR"]
