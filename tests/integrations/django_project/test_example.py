"""The example blog, with a real web server and a real worker process."""

import contextlib
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from fencepost import Client
from support.servers.valkey import free_port
from support.until import until_sync

MANAGE = Path(__file__).parents[3] / "examples" / "django_blog" / "manage.py"
pytestmark = pytest.mark.extended


@pytest.fixture
def manage(tmp_path):
    """A function that starts a management command of the migrated example."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("FENCEPOST_")}
    env |= {"BLOG_DATA": str(tmp_path), "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    with contextlib.ExitStack() as stack:
        # This reference keeps the embedded server alive while its other users are killed.
        stack.enter_context(Client.embedded(tmp_path / "server")).command("ECHO", "")

        def start(*args):
            process = stack.enter_context(
                subprocess.Popen([sys.executable, MANAGE, *args], env=env, cwd=tmp_path)
            )
            stack.callback(process.kill)
            return process

        assert start("migrate").wait(100) == 0
        yield start


def test_publish_and_like(manage, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    manage("runserver", "--noreload", address)
    with httpx.Client(
        base_url=f"http://{address}", follow_redirects=True, timeout=60, trust_env=False
    ) as http:

        def page():
            with contextlib.suppress(httpx.ConnectError):
                return http.get("/").text

        until_sync(page, timeout=100, interval=0.1)
        http.headers["X-CSRFToken"] = http.cookies["csrftoken"]
        assert "&lt;b&gt; two</p>" in http.post("/", data={"text": "<b> two"}).text
        worker = manage("fencepost_worker")
        until_sync(lambda: "(2 words)" in page(), timeout=100, interval=0.1)
        assert http.post("/2/like", data={"like": ""}).status_code == 404
        assert "Unlike (1)" in http.post("/1/like", data={"like": ""}).text
    with contextlib.closing(sqlite3.connect(tmp_path / "blog.sqlite3", timeout=60)) as db:
        until_sync(
            lambda: db.execute("SELECT like_count FROM blog_post").fetchall() == [(1,)],
            interval=0.05,
        )
    worker.terminate()
    assert worker.wait(60) == 0


# The sleep simulates a hung task. The test ends its worker and never waits for it.
STUCK_TASK = """
import pathlib, time
from blog.tasks import task

@task(takes_context=True)
def stuck(context):
    pathlib.Path(f"attempt-{context.attempt}").touch()
    time.sleep(600)
"""


def test_task_of_a_killed_worker_runs_again_and_cannot_block_shutdown(manage, tmp_path):
    (tmp_path / "stuck.py").write_text(STUCK_TASK)
    (tmp_path / "quick.py").write_text(
        "from blog.settings import *\nTASKS['default']['OPTIONS'] = {'lease': 2}"
    )
    assert (
        manage("shell", "--settings=quick", "-c", "import stuck; stuck.stuck.enqueue()").wait(100)
        == 0
    )
    first = manage("fencepost_worker")
    until_sync((tmp_path / "attempt-1").exists, timeout=100, interval=0.05)
    first.kill()
    first.wait()
    attempts = len(list(tmp_path.glob("attempt-*")))
    second = manage("fencepost_worker", "--grace=0.1")
    until_sync(lambda: len(list(tmp_path.glob("attempt-*"))) > attempts, timeout=100, interval=0.05)
    second.terminate()
    assert second.wait(60) == 0
