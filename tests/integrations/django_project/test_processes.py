"""Real processes: gunicorn with gevent, the reloading worker, and the previous release."""

import contextlib
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from support import preloaded
from support.releases import PREVIOUS_RELEASE, release_env
from support.servers.ports import free_port
from support.until import until_sync

SETTINGS = """
import django
SECRET_KEY = "first"
ROOT_URLCONF = "web"
ALLOWED_HOSTS = ["*"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
INSTALLED_APPS = ["fencepost.integrations.django"] + ["django_tasks"] * (django.VERSION < (6, 0))
# The backport imports the lazy admin site, which gevent evaluates while it patches.
INSTALLED_APPS += ["django.contrib.admin.apps.SimpleAdminConfig", "django.contrib.auth", "django.contrib.contenttypes"]
SILENCED_SYSTEM_CHECKS = [f"admin.E{number}" for number in range(401, 412)]
CACHES = {"default": {"BACKEND": "fencepost.integrations.django.FencepostCache", "OPTIONS": {"COMPRESSOR": "zlib"}}}
TASKS = {"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}}
"""
WEB = """
import pathlib, time, django
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path
from fencepost.integrations.django import get_client

application = get_wsgi_application()
task = __import__("django.tasks" if django.VERSION >= (6, 0) else "django_tasks", fromlist=["task"]).task
native = get_client().cache("native", max_loads=1)
cache.add("hits", 0)

def load():
    time.sleep(0.01)  # Let the other greenlets run.
    return 1

def view(request):
    connection.cursor().execute("SELECT 1")
    step = native.get(request.GET["key"], load)
    with cache.lock("hits"):
        cache.set("hits", hits := cache.get("hits") + step * load())
    return HttpResponse(hits)

urlpatterns = [path("", view)]

@task
def mark():
    pathlib.Path("version-1").touch()
"""
ENQUEUE = "import web; web.mark.enqueue()"


@pytest.fixture
def start(tmp_path, server_url, namespace):
    """A function that runs a module in a small project."""
    config = {"LOCATION": server_url, "OPTIONS": {"namespace": namespace}}
    (tmp_path / "conf.py").write_text(f"{SETTINGS}FENCEPOST = {config!r}")
    (tmp_path / "web.py").write_text(WEB)

    def kill(process):
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)

    with contextlib.ExitStack() as stack:

        def start(*args, env=os.environ, popen=preloaded.DJANGO.popen):
            env = {**env, "DJANGO_SETTINGS_MODULE": "conf", "HOME": str(tmp_path)}
            process = popen([sys.executable, *args], env=env, cwd=tmp_path, start_new_session=True)
            stack.callback(kill, stack.enter_context(process))
            return process

        yield start


def test_gevent_worker_with_preload(start):
    address = f"127.0.0.1:{free_port()}"
    start(
        "-m", "gunicorn", "-k", "gevent", "--preload", "-b", address, "web", popen=subprocess.Popen
    )
    with httpx.Client(timeout=60, trust_env=False) as http, ThreadPoolExecutor(10) as threads:

        def get(key=0):
            with contextlib.suppress(httpx.ConnectError):
                return int(http.get(f"http://{address}/?key={key}").raise_for_status().text)

        until_sync(get, timeout=100, interval=0.1)
        assert sorted(threads.map(get, range(30))) == list(range(2, 32))


def test_worker_reloads_changed_code(start, tmp_path):
    start("-m", "django", "fencepost_worker", "--reload", popen=subprocess.Popen)
    assert start("-c", ENQUEUE).wait(100) == 0
    until_sync((tmp_path / "version-1").exists, timeout=100, interval=0.05)
    (tmp_path / "new").write_text(WEB.replace("version-1", "version-22") + "mark.enqueue()")
    (tmp_path / "new").replace(tmp_path / "web.py")
    for _ in range(10):  # The reloader misses a change that precedes its first look at a file.
        with contextlib.suppress(AssertionError, TimeoutError):
            until_sync((tmp_path / "version-22").exists, timeout=10, interval=0.05)
            break
        (tmp_path / "web.py").touch()
    assert (tmp_path / "version-22").exists()


@pytest.mark.parametrize(
    ("send", "name"), [("killpg", "SIGHUP"), ("killpg", "SIGINT"), ("kill", "SIGTERM")]
)
def test_reloading_worker_finishes_its_task_after_a_signal(start, tmp_path, send, name):
    stop = f"""
import os, signal
@task
def stop():
    os.{send}(os.getppid(), signal.{name})
    time.sleep(1)  # A parent that kills its child does so meanwhile.
    mark.call()
"""
    (tmp_path / "web.py").write_text(WEB + stop)
    assert start("-c", "import web; web.stop.enqueue()").wait(100) == 0
    worker = start("-m", "django", "fencepost_worker", "--reload", popen=subprocess.Popen)
    assert worker.wait(100) == 0
    assert (tmp_path / "version-1").exists()


def test_previous_release_shares_the_cache_and_the_queue(start, make_cache, tmp_path):
    cache = make_cache(OPTIONS={"COMPRESSOR": "zlib"})
    cache.set_many({"small": "new", "large": "x" * 9000, "deleted": 1})
    cache.delete("deleted")
    code = f"""{ENQUEUE}
assert web.cache.get_many(["small", "large", "deleted"]) == dict(small="new", large="x" * 9000)
assert not web.cache.lock("k").acquire(blocking=False)
assert web.cache.add("deleted", "old")"""
    with cache.lock("k", timeout=100):
        assert start("-c", code, env=release_env(PREVIOUS_RELEASE)).wait(100) == 0
    assert cache.get("deleted") == "old"
    assert start("-m", "django", "fencepost_worker", "--burst").wait(100) == 0
    assert (tmp_path / "version-1").exists()


def test_child_process_interrupts_a_task_at_its_own_time_limit(start, tmp_path, client):
    hang = """
from fencepost.integrations.django.tasks import task_options
@task_options(time_limit=1)
@task
def hang():
    time.sleep(600)  # The task hangs until its worker ends it.
"""
    (tmp_path / "web.py").write_text(WEB + hang)
    assert start("-c", "import web; web.hang.enqueue()").wait(100) == 0
    worker = start("-m", "django", "fencepost_worker", "--processes=1")
    until_sync(client.jobs("default").dead.list, timeout=100, interval=0.05)
    assert "time_limit of 1 s" in client.jobs("default").dead.list()[0].reason
    worker.terminate()
    assert worker.wait(100) == 0


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_worker_stops_when_another_thread_receives_the_signal(start, tmp_path, name):
    """The kernel may give a process's signal to any thread, such as one that starts a child."""
    receive = f"""
import signal
@task
def receive():
    signal.raise_signal(signal.{name})
"""
    (tmp_path / "web.py").write_text(WEB + receive)
    assert start("-c", "import web; web.receive.enqueue()").wait(100) == 0
    assert start("-m", "django", "fencepost_worker").wait(100) == 0


def test_worker_serves_its_metrics_and_those_of_its_children(start, tmp_path):
    counting = """
import prometheus_client
prometheus_client.Counter("imports", "A metric of the application.").inc()
"""
    (tmp_path / "web.py").write_text(WEB + counting)
    port = free_port()
    start("-m", "django", "fencepost_worker", "--processes=1", f"--metrics-port={port}")
    assert start("-c", ENQUEUE).wait(100) == 0

    def has_both():
        with contextlib.suppress(httpx.ConnectError):
            text = http.get(f"http://127.0.0.1:{port}").text
            return 'task="web.mark"' in text and 'pid="' in text and "imports_total" in text

    with httpx.Client(timeout=60, trust_env=False) as http:
        until_sync(has_both, timeout=60, interval=0.2)


def test_start_up_imports_sql_support_before_the_first_request(start, tmp_path):
    code = "import django, sys; django.setup(); sys.exit(7 if 'sqlalchemy' in sys.modules else 0)"
    assert start("-c", code, popen=subprocess.Popen).wait(100) == 0
    with open(tmp_path / "conf.py", "a") as settings:
        settings.write("\nFENCEPOST['OUTBOX'] = 'default'")
    assert start("-c", code, popen=subprocess.Popen).wait(100) == 7
