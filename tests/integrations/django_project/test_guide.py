"""A new project with only the code and the settings of the guides, used as a developer would."""

import contextlib
import os
import re
import sqlite3
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from django.core.management import call_command

from support import preloaded
from support.servers.ports import free_port
from support.servers.valkey import ServerProcess
from support.until import until_sync

ROOT = Path(__file__).parents[3]

PAGES = {
    "blog": ("django-likes.md", "django-rest-framework.md", "testing.md"),
    "qa": ("reactions.md",),
}
SEED = """
from django.core.management import call_command
from django.test import Client
call_command("migrate", verbosity=0)
Post.objects.bulk_create([Post(text="First"), Post(text="Second")])
browser = Client()
browser.force_login(User.objects.create(username="ann"))
print(browser.cookies["sessionid"].value)
"""
API_TEST = """
from unittest import mock
from django.contrib.auth.models import User
from django.test import TestCase
from .api import Post, likes

class ApiTests(TestCase):
    def test_page_takes_one_read(self):
        Post.objects.bulk_create(Post(pk=pk) for pk in (1, 2, 3))
        assert self.client.put("/api/posts/2/like/").status_code == 403
        assert self.client.get("/api/posts/2/").json()["liked"] is False
        self.client.force_login(User.objects.create())
        assert self.client.put("/api/posts/2/like/").json() == {"like_count": 1, "liked": True}
        with mock.patch.object(likes, "status_many", wraps=likes.status_many) as read:
            page = self.client.get("/api/posts/").json()
        assert read.call_count == 1
        assert [post["liked"] for post in page] == [False, True, False]
        assert self.client.get("/api/posts/2/").json()["like_count"] == 1
        assert self.client.delete("/api/posts/2/like/").json()["like_count"] == 0
"""
FIRST_LIKE = """
from django.core.management import call_command
from django.test import Client
from blog.views import likes
call_command("makemigrations", "blog")
call_command("migrate")
post = Post.objects.create()
Like.objects.create(post=post, user=User.objects.create(username="bob"))
browser = Client(SERVER_NAME="localhost")
browser.force_login(User.objects.create(username="ann"))
assert "♥ 2" in browser.post(f"/{post.pk}/like", {"like": ""}, follow=True).text
likes.drain()
post.save()  # Its count is outdated.
"""
VOTE_TEST = """
import re
from django.contrib.auth.models import User
from django.test import TestCase
from .models import Answer

class VoteTests(TestCase):
    def click(self, value):
        page = self.client.post("/1/vote", {"value": value}, follow=True).text
        return re.findall(r'value="(-?.)">[^<]*(. [0-9])', page), Answer.objects.get().score

    def test_vote_switch_and_withdraw(self):
        Answer.objects.create(pk=1)
        self.client.force_login(User.objects.create())
        assert self.click(1) == ([("0", "▲ 1"), ("-1", "▼ 0")], 1)
        assert self.click(-1) == ([("1", "▲ 0"), ("0", "▼ 1")], -1)
        assert self.click(0) == ([("1", "▲ 0"), ("-1", "▼ 0")], 0)
        assert self.client.post("/1/vote", {"value": 2}).status_code == 400
"""
MYPY = """
[mypy]
strict = True
plugins = mypy_django_plugin.main
[mypy-mysite.settings]
ignore_errors = True
[mypy.plugins.django-stubs]
django_settings_module = mysite.settings
"""
MISTAKES = """
from .models import Post
from .views import likes
likes.like(Post(), 1.5)
likes.attach(Post.objects.all())[0].like_status.cuont
Post().like_count.upper()
"""


def read_page(name):
    return (ROOT / "docs" / name).read_text("utf-8")


class Project:
    def __init__(self, folder, app, text):
        self.folder = folder
        self.database = folder / "db.sqlite3"
        self.env = {**os.environ, "FENCEPOST_URL": "", "REDIS_URL": ""}
        call_command("startproject", "mysite", str(folder))
        (folder / app / "templates").mkdir(parents=True)
        (folder / app / "__init__.py").touch()
        (folder / "mysite/urls.py").unlink()
        if app == "blog":  # Its guide assumes that the app is installed.
            self.append("mysite/settings.py", 'INSTALLED_APPS += ["blog"]\n')
        blocks = r"```(?:py|html)\n\{?# (\S+)(?: #})?\n(.*?)```"
        for name, code in re.findall(blocks, text, re.DOTALL):
            self.append(name, code)

    def append(self, name, code):
        with open(self.folder / name, "a") as file:
            file.write(code)

    def start(self, args, env, **options):
        command = [sys.executable, "manage.py", *args]
        return preloaded.DJANGO_LIKES.popen(
            command, cwd=self.folder, env=env, stdin=subprocess.PIPE, text=True, **options
        )

    def manage(self, *args, answer="", **env):
        process = self.start(args, self.env | env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(answer)
        assert process.returncode == 0, output
        return output

    def migrate_and_seed(self):
        """Return the session of a new user."""
        return self.manage("shell", "-c", SEED).split()[-1]

    def sql(self, path=None):
        return contextlib.closing(sqlite3.connect(path or self.database, timeout=60))

    def saved_likes(self):
        with self.sql() as db:
            return sorted(post for (post,) in db.execute("SELECT post_id FROM blog_like"))

    @contextlib.contextmanager
    def runserver(self):
        address = f"127.0.0.1:{free_port()}"
        process = self.start(["runserver", "--noreload", address], self.env)
        with httpx.Client(base_url=f"http://{address}", timeout=60, trust_env=False) as http:

            def is_up():
                with contextlib.suppress(httpx.ConnectError):
                    return http.get("/").raise_for_status()

            try:
                until_sync(is_up, timeout=100, interval=0.1)
                http.headers["X-CSRFToken"] = http.cookies["csrftoken"]
                yield http
            finally:
                process.kill()
                process.communicate()


@pytest.fixture
def project(request, tmp_path):
    app = getattr(request, "param", "blog")
    return Project(tmp_path, app, "".join(map(read_page, PAGES[app])))


@pytest.fixture
def redis(project):
    with ServerProcess() as server:
        project.env["REDIS_URL"] = server.url
        yield


def buttons(http, path="/"):
    return re.findall(r"[♥♡] \d+", http.get(path).raise_for_status().text)


def like(http, post):
    return http.post(f"/{post}/like", data={"like": ""})


def eventually(read, expected):
    until_sync(lambda: read() == expected, timeout=60, interval=0.2)


def test_opening_of_the_guide_saves_a_like_with_existing_models(tmp_path, server_url, namespace):
    opening, _ = read_page("django-likes.md").split("\n## Describe another schema\n")
    project = Project(tmp_path, "blog", opening.replace("Your existing models", "blog/models.py"))
    project.append("mysite/settings.py", f"FENCEPOST['OPTIONS'] = {{'namespace': {namespace!r}}}")
    project.manage("shell", "-c", FIRST_LIKE, REDIS_URL=server_url)
    with project.sql() as db:
        assert db.execute("SELECT like_count FROM blog_post").fetchall() == [(2,)]
    assert project.saved_likes() == [1, 1]


@pytest.mark.usefixtures("redis")
def test_migrate_like_list_test_reset_and_restore(project):
    project.manage("makemigrations", "blog")
    session = project.migrate_and_seed()
    (project.folder / "blog/test_api.py").write_text(API_TEST)
    assert "Ran 3 tests" in project.manage("test", REDIS_URL="")

    with project.runserver() as http:
        http.cookies["sessionid"] = session
        assert like(http, 1).is_redirect
        assert buttons(http, "/liked") == ["♥ 1"]
        eventually(project.saved_likes, [1])
        with project.sql() as db, project.sql(project.folder / "dump") as dump:
            dump.executescript("\n".join(db.iterdump()))
        assert like(http, 2).is_redirect
        eventually(project.saved_likes, [1, 2])

        # The dump is restored while the site runs.
        (project.folder / "dump").replace(project.database)
        project.manage("fencepost_likes", "discard-journal", "--noinput")
        assert buttons(http) == ["♡ 0", "♥ 1"]

        # The site stops with a like that is still pending, because it could not be inserted.
        with project.sql() as db:
            db.execute("ALTER TABLE blog_like DROP COLUMN created")
        assert like(http, 2).is_redirect

    project.database.unlink()
    session = project.migrate_and_seed()
    with project.runserver() as http:
        http.cookies["sessionid"] = session
        assert buttons(http) == ["♡ 0", "♡ 0"]
        assert buttons(http, "/liked") == []
        assert "manage.py fencepost_likes discard-journal" in like(http, 2).text
        assert "of 1 items" in project.manage("fencepost_likes", "discard-journal", answer="yes")
        assert like(http, 1).is_redirect
        assert buttons(http) == ["♡ 0", "♥ 1"]
        eventually(project.saved_likes, [1])


@pytest.mark.usefixtures("redis")
@pytest.mark.parametrize("project", ["qa"], indirect=True)
def test_votes_of_the_guide_to_reactions(project):
    project.manage("makemigrations", "qa")
    (project.folder / "qa/tests.py").write_text(VOTE_TEST)
    assert "Ran 1 test" in project.manage("test", REDIS_URL="")


@pytest.mark.robustness  # A first run of mypy takes too long for CI.
def test_mypy_with_django_stubs_reports_only_planted_mistakes(project):
    (project.folder / "mypy.ini").write_text(MYPY)
    (project.folder / "blog/mistakes.py").write_text(MISTAKES)
    command = [sys.executable, "-m", "mypy", "blog", "mysite/urls.py"]
    output = subprocess.run(
        command, cwd=project.folder, env=project.env, stdout=subprocess.PIPE, text=True
    ).stdout
    assert re.findall(r"(\S+): error", output) == [f"blog/mistakes.py:{n}" for n in (4, 5, 6)], (
        output
    )
