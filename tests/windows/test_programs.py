"""The README's programs and the example blog run on Windows.

These tests also run on other systems, so a change that breaks them is noticed without Wine.
"""

import contextlib
import re
import sqlite3

import httpx
import pytest

from support.process import python_path
from support.servers.ports import free_port
from support.until import until_sync
from windows.console import ON_WINDOWS, TIMEOUT
from windows.wine import ROOT

MANAGE = ROOT / "examples" / "django_blog" / "manage.py"
SETTINGS = """
import os
from blog.settings import *

FENCEPOST["OPTIONS"] = {"namespace": os.environ["FENCEPOST_NAMESPACE"]}
"""


def test_readme_programs_run_with_from_url(start, server_url, namespace):
    readme = (ROOT / "README.md").read_text("utf-8")
    examples = re.findall(r"```python\n(.*?)```\s*```text\n(.*?)```", readme, re.S)
    assert examples
    from_url = f"from_url({server_url!r}, namespace={namespace!r}"
    for program, expected in examples:
        assert start("-c", program.replace('embedded("data"', from_url)).finish() == expected
        if ON_WINDOWS:
            assert "use a server by URL" in start("-c", program).finish(1)


@pytest.fixture
def manage(start, tmp_path):
    """A function that starts a command of the blog, in the test's namespace of the shared server."""
    (tmp_path / "namespaced_settings.py").write_text(SETTINGS)
    blog = {
        "BLOG_DATA": str(tmp_path),
        "DJANGO_SETTINGS_MODULE": "namespaced_settings",
        "PYTHONPATH": python_path(tmp_path),
    }
    return lambda *arguments, **env: start(MANAGE, *arguments, **blog, **env)


def test_blog_serves_a_like_and_runs_a_task_until_ctrl_c(manage, tmp_path):
    def page():
        with contextlib.suppress(httpx.ConnectError):
            return http.get("/").text

    def saved_likes():
        with contextlib.closing(sqlite3.connect(tmp_path / "blog.sqlite3", timeout=TIMEOUT)) as db:
            return db.execute("SELECT like_count FROM blog_post").fetchall()

    manage("migrate").finish()
    address = f"127.0.0.1:{free_port()}"
    manage("runserver", "--noreload", address)
    with httpx.Client(
        base_url=f"http://{address}", follow_redirects=True, timeout=TIMEOUT, trust_env=False
    ) as http:
        until_sync(page, timeout=TIMEOUT, interval=0.2)
        http.headers["X-CSRFToken"] = http.cookies["csrftoken"]
        assert "(2 words)" not in http.post("/", data={"text": "Hello Windows"}).text
        assert "Unlike (1)" in http.post("/1/like", data={"like": ""}).text
        worker = manage("fencepost_worker")
        until_sync(lambda: "(2 words)" in page(), timeout=TIMEOUT, interval=0.2)
    until_sync(lambda: saved_likes() == [(1,)], timeout=TIMEOUT, interval=0.2)
    worker.press_ctrl_c()
    assert "Traceback" not in worker.finish()


def test_blog_passes_its_own_tests(manage, server_url):
    output = manage("test", "blog", FENCEPOST_TEST_URL=server_url).finish()
    assert re.search(r"Ran [1-9]\d* tests", output)
    assert "skipped" not in output


def test_pytest_plugin_uses_the_test_url(start, tmp_path, server_url):
    (tmp_path / "test_app.py").write_text(
        "def test_cache(fencepost_sync_client, fencepost_database):\n"
        "    assert fencepost_sync_client.cache('posts', ttl=60).get('key', lambda: 1) == 1\n"
    )
    env = {"FENCEPOST_TEST_URL": server_url, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    assert "1 passed" in start("-m", "pytest", "-p", "fencepost", **env).finish()
