"""The examples and documented snippets of each release run unchanged on the current code."""

import ast
import asyncio
import contextlib
import os
import re
import subprocess
import sys
from datetime import UTC, datetime

import pytest
import sqlalchemy as sa

from fencepost import AsyncClient, Client, jobs
from fencepost._core.port import run_sync
from fencepost.testing import DueJobs, Found, explore
from support.releases import RELEASES, release_tree
from support.require import required
from support.servers.valkey import ServerProcess


def run(version, *arguments):
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env["FENCEPOST_REQUIRE"] = ",".join(required() & {"valkey", "postgres"})  # Releases know fewer.
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=release_tree(RELEASES[version]),
        env=env,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


def test_programs_import_the_current_code():
    output = run("0.2.0", "-c", "import fencepost; print(fencepost.__file__)").stdout
    assert output.strip() == sys.modules["fencepost"].__file__


@pytest.mark.parametrize(
    ("version", "selection"),
    [
        ("0.2.0", "tests/integrations/test_fastapi.py::test_example"),
        ("0.2.0", "tests/integrations/django_project/test_example.py::test_publish_and_like"),
        ("0.2.0", "README.md docs"),
        ("0.4.0", "tests/integrations/test_fastapi.py::test_example"),
        ("0.4.0", "tests/integrations/django_project/test_example.py::test_publish_and_like"),
        ("0.4.0", "README.md docs"),
    ],
)
@pytest.mark.robustness
@pytest.mark.timeout(900)  # One case runs a whole manual.
def test_manual_and_applications_pass_their_release_checks(version, selection, tmp_path):
    result = run(version, "-m", "pytest", "-q", f"--basetemp={tmp_path}", *selection.split())
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize("version", RELEASES)
@pytest.mark.parametrize(
    ("name", "expected"),
    [("paused_holder", "fenced document .* by the second"), ("nightly_batch", "105 105 105")],
)
def test_example_program(version, name, expected):
    with ServerProcess("valkey") as server:
        result = run(version, f"examples/{name}.py", server.url)
    assert result.returncode == 0, result.stdout
    assert re.search(expected, result.stdout)


@pytest.mark.parametrize("version", RELEASES)
@pytest.mark.parametrize(("name", "marks"), [("explored", "✓✗✓✗✓✗"), ("seat_hold", "✓✗✗")])
def test_example_scenarios(version, name, marks):
    result = run(version, "-m", "fencepost", "explore", f"examples/{name}.py")
    assert re.findall("[✓✗]", result.stdout) == list(marks), result.stdout


async def run_snippet(page, index, names, until=None, url=""):
    """Run a fragment of the first manual with the ``names`` that it assumes.

    The fragment is cut at ``until``, where it would run for ever.
    """
    text = (release_tree(RELEASES["0.1.0"]) / page).read_text(encoding="utf-8")
    source = re.findall(r"```python\n(.+?)```", text, re.DOTALL)[index]
    source = re.sub(r"redis://localhost(:6379)?", url, source[: until and source.index(until)])
    if coroutine := eval(compile(source, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names):
        await coroutine
    return names


@pytest.fixture
def url():
    with ServerProcess("valkey") as server:
        yield server.url


@pytest.fixture
async def names(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    engine, metadata = sa.create_engine("sqlite:///app.db"), sa.MetaData()
    with engine.begin() as connection:
        connection.connection.executescript("""
            CREATE TABLE activities (id INTEGER PRIMARY KEY, like_count INTEGER DEFAULT 0);
            CREATE TABLE activities_likes (activity_id INTEGER, user_id VARCHAR(9),
                liked_at DATETIME, PRIMARY KEY (activity_id, user_id));
            CREATE TABLE invoices (id INTEGER PRIMARY KEY, state TEXT, fence BIGINT DEFAULT 0);
            INSERT INTO activities (id) VALUES (1), (2), (42);
            INSERT INTO invoices (id) VALUES (42);
        """)
    metadata.reflect(engine)
    async with AsyncClient.from_url(url, budget=30) as client:
        yield {"__name__": "app", "client": client, "engine": engine, **metadata.tables}
    engine.dispose()


async def test_first_readme(names, url):
    await run_snippet("README.md", 0, names, url=url)
    await names["client"].aclose()
    names["store"].engine.dispose()
    with names["engine"].connect() as connection:
        assert connection.scalar(sa.text("SELECT like_count FROM activities WHERE id = 42")) == 1


async def test_first_cache_guide(url):
    names = {"AsyncClient": AsyncClient, "Client": Client, "User": dict, "create": lambda: "text"}
    await run_snippet("docs/cache-moving.md", 1, names, url=url)
    await names["client"].aclose()
    await run_snippet("docs/cache-moving.md", 3, names, url=url)
    names["client"].close()
    assert (names["user"].key(42), names["report"]) == ("42", "text")


async def test_first_lock_and_election_guides(names):
    client, fences = names["client"], []

    async def save(invoice, fence):
        fences.append(fence)

    names |= {"save": save, "invoice": 42, "semaphore": client.semaphore("export", permits=10)}
    await run_snippet("docs/locks.md", 0, names)
    assert fences == [names["lease"].fence]
    await run_snippet("docs/locks.md", 1, names)
    async with client.lock("invoice:42") as lease:
        with names["engine"].connect() as connection:
            names |= {"lease": lease, "connection": connection, "update": sa.update}
            await run_snippet("docs/locks.md", 2, names)
            assert connection.scalar(sa.text("SELECT fence FROM invoices")) == lease.fence

    leading = asyncio.Event()

    async def work(term):
        leading.set()
        await term.sleep(600)

    names |= {"work": work, "asyncio": asyncio} | vars(contextlib)
    await run_snippet("docs/elections.md", 0, names, until="async with")
    await run_snippet("docs/elections.md", 1, names, until="threading.Thread")
    async with names["lifespan"](None):
        await leading.wait()


async def test_first_job_guides(names, client):
    names |= {"Backoff": jobs.Backoff, "midnight": datetime.now(UTC), "asyncio": asyncio}
    await run_snippet("docs/jobs.md", 0, names, until="welcome(7)  ")
    await run_snippet("docs/cron.md", 0, names, until="await mail.worker()")
    assert len(names["nightly"].preview(5)) == 5

    mail, seen = client.jobs("mail"), []

    @mail.job()
    def welcome(user: int):
        handler = run_sync(run_snippet("docs/jobs.md", 1, dict(vars(jobs)), until="raise Retry"))
        seen.append((user, handler["job"].tries))

    names = {"DueJobs": DueJobs, "mail": mail, "welcome": welcome}
    await asyncio.to_thread(run_sync, run_snippet("docs/jobs.md", 4, names))
    assert seen == [(7, 0)]


def test_first_explorer_guide(scratch):
    names = run_sync(run_snippet("docs/explorer.md", 0, {}))
    with pytest.raises(Found, match="sold twice"):
        explore(names["last_place"](), server=scratch).check()
