"""Sites made from the files and commands of one guide, in a burst of requests and an outage."""

import base64
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import flask
import httpx
import itsdangerous
import pytest
import sqlalchemy as sa

from support.process import bytecode
from support.require import require
from support.servers.valkey import ServerProcess, register_child, unregister_child
from support.until import until_sync
from support.uwsgi import UWSGI, has_uwsgi

DOCS = Path(__file__).parents[2] / "docs"
USERS = range(1, 21)  # There are more users than connections in SQLAlchemy's default pool.
SECRET = "test"
DJANGO_SEED = f"""
from django.core.management import call_command
from django.test import Client
call_command("makemigrations", "blog")
call_command("migrate")
Post.objects.create()
for number in {USERS}:
    browser = Client()
    browser.force_login(User.objects.create(username=number))
    print(browser.cookies["sessionid"].value)
"""
FASTAPI_ROUTE = """
@app.post("/posts")
async def add(session: Database):
    await publish(session, Post(id=2))
"""
FLASK_TEST = """
from blog import Post, db

def test_like(app):
    with app.app_context():
        db.session.add(Post(id=1))
        db.session.commit()
    app.likes.like(1, 7)
    assert app.test_client().get("/posts").json == [{"id": 1, "count": 1, "liked": False}]
"""


class Site:
    """The files of a page, with one post and some users in its database."""

    like_table = "post_like"
    success = 200
    own_test = "test_own_view.py"
    test_command = "python -m pytest -q -p no:django"

    def __init__(self, folder, redis, database_url):
        self.folder = folder
        self.log = folder / "log"
        self.redis = redis
        self.text = "".join((DOCS / page).read_text() for page in self.pages)
        url = sa.make_url(database_url).set(drivername="postgresql+psycopg")
        self.engine = sa.create_engine(url, poolclass=sa.NullPool)
        self.env = {
            **{name: value for name, value in os.environ.items() if "FENCEPOST_" not in name},
            **bytecode(),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "FENCEPOST_URL": redis.url,
            "DATABASE_URL": url.render_as_string(hide_password=False),
            "SECRET_KEY": SECRET,
        }

    def paste(self):
        blocks = r"```(?:py|ini|html)\n\{?# (\S+)(?: #})?\n(.*?)```"
        for name, code in re.findall(blocks, self.text, re.DOTALL):
            self.append(name, code)

    def append(self, name, code):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        with open(self.folder / name, "a") as file:
            file.write(code)

    def replace(self, name, old, new):
        code = (self.folder / name).read_text()
        assert old in code
        (self.folder / name).write_text(code.replace(old, new))

    def install(self):
        self.paste()
        self.run("python create_tables.py")
        with self.engine.begin() as connection:
            connection.exec_driver_sql("INSERT INTO post (id) VALUES (1)")
            connection.exec_driver_sql(f'INSERT INTO "user" SELECT generate_series(1, {USERS[-1]})')

    def fragment(self, title):
        return re.search(rf"```py\n# {title}\n(.*?)```", self.text, re.DOTALL)[1]

    def substitute(self, name, pattern, new):
        self.replace(name, re.search(pattern, (self.folder / name).read_text(), re.DOTALL)[0], new)

    def replace_view(self, name, imports):
        view = self.fragment("Your own view")
        self.substitute(name, r"(async )?def like\(.*?    return .*?\n", view + imports + "\n")

    def forget_invalidation(self):
        unfollowed = "import fencepost.likes.base\nfencepost.likes.base.follow_writes = id\n"
        path = self.folder / self.setup_file
        path.write_text(unfollowed + path.read_text())

    def use_plain_check(self):
        self.replace(self.entry_point, 'check(on_down="log")', "check()")

    def run(self, command):
        result = subprocess.run(
            ["sh", "-c", command], cwd=self.folder, env=self.env, capture_output=True, text=True
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def printed_command(self, program):
        return re.search(rf"^{program} .*", self.text, re.MULTILINE)[0].split()

    def command(self, fd):
        return [*self.printed_command("gunicorn"), f"--bind=fd://{fd}"]

    @contextlib.contextmanager
    def serve(self):
        """Start the web server. Requests wait in its socket's backlog until it is ready."""
        with socket.create_server(("127.0.0.1", 0)) as listener, self.log.open("w") as log:
            address = f"http://127.0.0.1:{listener.getsockname()[1]}"
            process = subprocess.Popen(
                self.command(listener.fileno()),
                cwd=self.folder,
                env=self.env | {"HOME": str(self.folder)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
        register_child(process)
        options = {"timeout": 120, "trust_env": False, "headers": {"Connection": "close"}}
        try:
            with httpx.Client(base_url=address, **options) as self.http:
                yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            unregister_child(process)
            print(self.log.read_text())

    def status(self, user):
        (post,) = self.http.get("/posts", headers=self.headers(user)).raise_for_status().json()
        return post["liked"], post["count"]

    def like(self, user, post=1, liked=True):
        method = "PUT" if liked else "DELETE"
        response = self.http.request(method, f"/posts/{post}/like", headers=self.headers(user))
        return response.status_code

    def saved_likes(self):
        with self.engine.connect() as connection:
            return connection.scalar(
                sa.select(sa.func.count()).select_from(sa.table(self.like_table))
            )


class FlaskSite(Site):
    pages = ("flask.md",)
    entry_point = "wsgi.py"
    setup_file = "blog/__init__.py"

    def install(self):
        pytest.importorskip("flask_sqlalchemy")
        super().install()

    def use_own_view(self):
        setup = textwrap.indent(self.fragment("Your own setup"), "    ")
        self.substitute("blog/__init__.py", r"    with app.app_context.*keep_warm=True\)\n", setup)
        self.replace_view("blog/views.py", "from .models import PostLike")

    def headers(self, user):
        app = flask.Flask("signer")
        app.secret_key = SECRET
        cookie = app.session_interface.get_signing_serializer(app).dumps({"user_id": user})
        return {"Cookie": f"session={cookie}"}


class UwsgiSite(FlaskSite):
    def install(self):
        require("uwsgi", has_uwsgi())
        super().install()
        self.replace("uwsgi.ini", "http-socket = 127.0.0.1:8000", "")

    def command(self, fd):
        return [UWSGI, "--ini=uwsgi.ini", f"--http-socket=fd://{fd}"]


class FastApiSite(Site):
    pages = ("fastapi.md",)
    entry_point = "main.py"
    setup_file = "blog.py"

    def command(self, fd):
        return [*self.printed_command("uvicorn"), f"--fd={fd}"]

    def use_own_view(self):
        self.substitute("blog.py", r"store = .*", self.fragment("Your own setup"))
        self.replace_view("main.py", "from blog import PostLike, func")

    def headers(self, user):
        session = base64.b64encode(json.dumps({"user_id": user}).encode())
        return {"Cookie": f"session={itsdangerous.TimestampSigner(SECRET).sign(session).decode()}"}


class DjangoSite(Site):
    pages = ("django-likes.md", "django-own-view.md", "django-rest-framework.md")
    like_table = "blog_like"
    success = 302
    own_test = "blog/test_own_view.py"
    test_command = "python manage.py test --noinput"

    def install(self):
        self.env.pop("DJANGO_SETTINGS_MODULE", None)
        self.env["REDIS_URL"] = self.env.pop("FENCEPOST_URL")
        self.run("python -m django startproject mysite .")
        self.append("blog/__init__.py", "")
        self.append("mysite/settings.py", 'INSTALLED_APPS += ["blog"]\n')
        self.paste()
        _, options = self.engine.dialect.create_connect_args(self.engine.url)
        options.pop("context", None)
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": options.pop("dbname"),
            "OPTIONS": options,
        }
        self.append("mysite/settings.py", f"DATABASES['default'] = {database!r}\n")
        output = self.run(f"python manage.py shell -c '{DJANGO_SEED}'")
        self.sessions = dict(zip(USERS, output.split()[-len(USERS) :], strict=True))

    def use_plain_check(self):
        self.append("mysite/wsgi.py", "from blog.views import likes\nlikes.check()\n")

    def forget_invalidation(self):
        module = "fencepost.integrations.django.orm.like_models"
        unseen = "UnfollowedQuerySet(Like).bulk_create([Like(post=post, user=request.user)]), True"
        self.substitute("blog/views.py", r"Like.objects.get_or_create.*?\)", unseen)
        self.append("blog/views.py", f"from {module} import UnfollowedQuerySet\n")

    def use_own_view(self):
        self.append("mysite/settings.py", self.fragment("Your own setup"))
        self.append("mysite/settings.py", self.fragment("Your own timeout"))
        self.replace("blog/models.py", "LikeCountField()", "models.IntegerField(default=0)")
        self.replace(
            "blog/views.py", "import Post", "import Like, Post\nfrom django.db import transaction"
        )
        self.replace_view("blog/views.py", "from django.db.models import F")

    def headers(self, user):
        token = "a" * 32
        return {
            "Cookie": f"sessionid={self.sessions[user]}; csrftoken={token}",
            "X-CSRFToken": token,
        }

    def status(self, user):
        page = self.http.get("/", headers=self.headers(user)).raise_for_status().text
        ((heart, count),) = re.findall(r"([♥♡]) (\d+)", page)
        return heart == "♥", int(count)

    def like(self, user, post=1, liked=True):
        form = {"like" if liked else "unlike": ""}
        return self.http.post(f"/{post}/like", data=form, headers=self.headers(user)).status_code


@pytest.fixture(params=[FlaskSite, UwsgiSite, FastApiSite, DjangoSite])
def site(request, tmp_path, postgres_url):
    with ServerProcess(aof="everysec") as redis:
        site = request.param(tmp_path, redis, postgres_url)
        site.install()
        yield site


def burst(request):
    """Send one request for each user at once, and return the distinct results."""
    with ThreadPoolExecutor(len(USERS)) as browsers:
        return set(browsers.map(request, USERS))


@pytest.mark.parametrize(
    "site",
    [
        FlaskSite,
        FastApiSite,
        DjangoSite,
        pytest.param(UwsgiSite, marks=pytest.mark.robustness),
    ],
    indirect=True,
)
def test_site_serves_bursts_and_starts_during_an_outage(site):
    with site.serve():
        assert burst(site.status) == {(False, 0)}
        assert burst(site.like) == {site.success}
        until_sync(lambda: site.saved_likes() == len(USERS), interval=0.1)
        assert burst(site.status) == {(True, len(USERS))}
        assert site.like(1, post=2) == 404
        if not isinstance(site, DjangoSite):  # Django's own authentication reads the user.
            assert site.like(USERS[-1] + 1) == 401
        site.redis.kill()
        assert burst(site.status) == {(True, len(USERS))}

    with site.serve():
        assert burst(site.status) == {(True, len(USERS))}
        assert site.like(1, liked=False) == 503
        site.redis.restart()
        # Each worker reads SQL until it has reached the server again. These likes change nothing.
        until_sync(lambda: burst(site.like) == {site.success}, timeout=90, interval=0.1)
        assert site.like(1, liked=False) == site.success
        assert site.status(1) == (False, len(USERS) - 1)
        until_sync(lambda: site.saved_likes() == len(USERS) - 1, interval=0.1)


@pytest.mark.robustness
@pytest.mark.parametrize("site", [FlaskSite, FastApiSite, DjangoSite], indirect=True)
def test_own_view_takes_clicks_during_an_outage(site):
    site.use_own_view()
    with site.serve():
        assert burst(site.status) == {(False, 0)}
        assert burst(lambda user: (site.like(user), site.status(user)[0])) == {(site.success, True)}
        assert burst(site.status) == {(True, len(USERS))}
        site.redis.kill()
        assert site.like(1, liked=False) == site.success
        assert site.status(1) == (False, len(USERS) - 1)
        site.redis.restart()
        assert site.like(2, liked=False) == site.success
        assert {count for _, count in burst(site.status)} == {len(USERS) - 2}


@pytest.mark.robustness
@pytest.mark.parametrize("site", [FlaskSite, FastApiSite, DjangoSite], indirect=True)
def test_own_view_passes_its_test_only_if_it_invalidates(site):
    site.use_own_view()
    site.redis.kill()
    site.append(site.own_test, site.fragment("Your own test"))
    site.run(site.test_command)
    site.forget_invalidation()
    with pytest.raises(AssertionError, match=r"assert False is True|Couldn't find '♥ 1'"):
        site.run(site.test_command)


@pytest.mark.robustness
def test_control_with_a_plain_check_cannot_start_during_an_outage(site):
    site.use_plain_check()
    site.redis.kill()
    with site.serve() as process:
        assert process.wait(120) != 0
    assert "Unavailable" in site.log.read_text()


@pytest.mark.robustness
def test_commands_of_the_page_succeed(site):
    pattern = r"^(?:fencepost|python manage.py) .*  # (?:Checks|Shows|Compares) .*"
    commands = re.findall(pattern, site.text, re.MULTILINE)
    assert len(commands) == 3
    for command in commands:
        site.run(command)


@pytest.mark.robustness
@pytest.mark.parametrize("site", [FlaskSite], indirect=True)
def test_fixture_of_the_flask_page_uses_its_own_servers(site):
    site.redis.kill()
    site.append("test_blog.py", FLASK_TEST)
    assert "1 passed" in site.run("python -m pytest -q -p no:django")
    assert site.saved_likes() == 0


@pytest.mark.robustness
@pytest.mark.parametrize("site", [FastApiSite], indirect=True)
def test_job_of_the_fastapi_page_runs_after_a_start_in_an_outage(site):
    lifespan = re.search(r"`(lifespan\(.*?\))`", site.text)[1]
    site.replace("main.py", "lifespan(client, database, likes)", lifespan)
    site.replace("main.py", "import os", "import os\nfrom tasks import publish, queue, relay")
    site.append("main.py", FASTAPI_ROUTE)
    site.redis.kill()
    with site.serve():
        site.http.post("/posts").raise_for_status()
        site.redis.restart()
        until_sync(lambda: "New post: 2" in site.log.read_text(), timeout=90, interval=0.1)
