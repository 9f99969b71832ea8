"""The test runner that projects name in TEST_RUNNER, and the plugin for pytest-django."""

import os
import subprocess
import sys
import unittest

import pytest

from fencepost import Client
from fencepost.integrations.django import get_client
from fencepost.testing.django import runner
from support.servers.occupied import OccupiedServer
from support.servers.valkey import ServerProcess

SETTINGS = """
import multiprocessing, os
multiprocessing.set_start_method(os.environ["START_METHOD"], force=True)
URL = os.environ["SITE_URL"] or None
SECRET_KEY = "x"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = ["fencepost.integrations.django", "integrations.django_project.forum", "startup"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
CACHES = {
    "default": {"BACKEND": "fencepost.integrations.django.FencepostCache"},
    "other": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL},
}
LIKES = {"posts": {"MODEL": "forum.Post_fans", "ITEM": "post", "USER": "member"}}
FENCEPOST = {"LOCATION": URL, "LIKES": LIKES}
TEST_RUNNER = "fencepost.testing.django.runner.FencepostRunner"
"""
STARTUP = """
from django.core import checks
from django.core.cache import cache
from django.db.models.signals import post_migrate

def use_cache(**_):
    cache.set("key", "start-up")
    return []

checks.register(use_cache)
post_migrate.connect(use_cache)
"""
TESTS = """
from django.core.cache import cache, caches
from django.test import TestCase
from fencepost.integrations.django.likes import get_likes
from integrations.django_project.like_site import counts, liked_post, members

likes = get_likes("posts")

class First(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.post = liked_post(pending=members(1))
        cache.set("key", "class")

    def test_one(self):
        assert cache.add("key", "test")
        assert caches["other"].add("key", "test")
        assert likes.like(self.post.pk, members(1)[0].pk).count == 2
        assert self.post.fans.count() == 1  # The tests run with --pending-likes.
        assert counts(self.post) == (2, 2, 2)

    test_two = test_one

class Second(First):
    pass
"""
CLASS_DATA = """
def frozen(cls):  # Like freezegun, it keeps the method that it finds on import.
    set_up = cls.setUpClass
    cls.setUpClass = classmethod(lambda _: set_up())
    return cls

@frozen
class Frozen(First):
    pass

class Data:
    @classmethod
    def setUpTestData(cls):
        cache.set("key", "class")

class Base(Data, TestCase):
    pass

@frozen
class FrozenBase(Base):
    pass

class Inheriting(FrozenBase):
    def test_one(self):
        assert cache.get("key") is None

class Extending(Base):
    @classmethod
    def setUpTestData(cls):
        super().setUpTestData()
        assert cache.get("key") == "class"

    def test_own_call_empties_nothing(self):
        assert cache.get("key") is None
        self.setUpTestData()
        assert cache.get("key") == "class"

class Borrowing(TestCase):
    @classmethod
    def setUpTestData(cls):
        Base.setUpTestData.__func__(cls)
        TestCase.setUpTestData()
        assert cache.get("key") == "class"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.setUpTestData()
        assert cache.get("key") == "class"

    def test_one(self):
        assert cache.add("other", "test")

class Assigning(TestCase):
    setUpTestData = Base.setUpTestData
    test_one = Inheriting.test_one

class Wrapping(Base):
    @classmethod
    def setUpClass(cls):
        set_up = cls.setUpTestData
        cls.setUpTestData = classmethod(lambda _: set_up())
        super().setUpClass()

    test_one = Inheriting.test_one
"""
FAILING_SUBTEST = """
    def test_numbers(self):
        with self.subTest(number=7):
            self.assertEqual(7, 8)
"""
ON_SHARED_SERVER = """
import os, sys
from django.test import override_settings
from fencepost import Refused
from fencepost.integrations.django import get_client, get_redis_connection
from fencepost.testing.django import FencepostTestMixin
from startup import backend, queue

class Careless(TestCase):
    @classmethod
    def tearDownClass(cls):
        super().tearDownClass()
        cache.set("left", "behind")

    def test_deletions(self):
        assert backend.add("key", "test")
        assert cache.delete_pattern("*") == 1
        for each in (backend, *caches.all()):
            each.clear()
        queue.task("t").send()
        assert get_client().jobs("q").count().ready == 1
        assert "fencepost.server" not in sys.modules

    def test_raw_client(self):
        raw = get_redis_connection()
        assert raw.pipeline().incr(f"{get_client().namespace}:n").execute() == [1]
        self.assertRaises(Refused, raw.flushall)
        self.assertRaises(Refused, raw.select, 0)
        self.assertRaises(Refused, raw.pipeline().delete("visits").execute)

class Nested(FencepostTestMixin, Careless):
    pass

REDIS = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": os.environ["OTHER_URL"]}

@override_settings(CACHES={"default": REDIS})  # The other aliases are missing between its tests.
class Overriding(TestCase):
    def test_one(self):
        assert cache.get("left") is None
        cache.clear()
        assert cache.add("left", "behind")

    test_two = test_one
"""
EARLY_OBJECTS = """
from django.core.cache import caches
from fencepost.integrations.django import get_client

backend = caches["default"]
queue = get_client().jobs("q")
"""
MORE_CACHES = """
CACHES["renamed"] = {
    "BACKEND": "django_redis.cache.RedisCache",
    "LOCATION": os.environ["OTHER_URL"],
}
CACHES["moving"] = {
    "BACKEND": "fencepost.integrations.django.TransitionCache",
    "OPTIONS": {"OLD_CACHE": "other", "namespace": "moving"},
}
"""
WORKER_SETTINGS = """
TASKS = {"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend", "QUEUES": []}}
DATABASES["default"]["TEST"] = {"NAME": "test.db"}
DATABASES["undeclared"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "undeclared.db"}
CACHES["second"] = {**CACHES["default"], "LOCATION": f"{URL.partition('?')[0]}?db=5"}
"""
TASKS = """
import os
from django.core.cache import caches
from django.db import connections
from fencepost.integrations.django.tasks.framework import base
from integrations.django_project.like_site import members

@base.task
def replace_entries():
    members(1)
    connections["undeclared"].cursor().execute("CREATE TABLE real (id int)")
    for alias in ("second", "other", "default"):
        if alias != "other" or "FENCEPOST_TEST_URL" not in os.environ:  # There it is local memory.
            caches[alias].clear()
            caches[alias].set(f"by-{alias}", os.getpid())
"""
WORKER_TESTS = """
import os
from django.core.cache import cache, caches
from django.core.management import call_command
from django.test import TransactionTestCase
from fencepost.testing.django import FencepostTestMixin
from integrations.django_project.forum.models import Member
from startup.tasks import replace_entries

class Worker(FencepostTestMixin, TransactionTestCase):  # Its isolation is inside the runner's.
    def test_child(self):
        cache.set("page", "old")
        result = replace_entries.enqueue()
        call_command("fencepost_worker", "--burst", "--processes=1")
        result.refresh()
        assert result.status == "SUCCESSFUL", result.errors
        assert cache.get("page") is None
        assert cache.get("by-default") == caches["second"].get("by-second") != os.getpid()
        assert cache.get("by-default") and not cache.get("by-second")
        assert Member.objects.count() == 1
        assert not os.path.exists("undeclared.db") or not os.path.getsize("undeclared.db")
"""
PARALLEL = ["django", "test", "--parallel", "2"]
PYTEST = [
    "pytest",
    "-p",
    "pytest_django.plugin",
    "-p",
    "fencepost.testing.django.plugin",
    "tests.py",
]
XDIST = [*PYTEST, "-p", "xdist.plugin", "-n", "2"]


@pytest.fixture
def run(tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "startup").mkdir()
    (tmp_path / "startup/__init__.py").write_text(STARTUP)

    def run(command, tests=TESTS, url="", start_method="fork"):
        (tmp_path / "tests.py").write_text(tests)
        env = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(sys.path),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "DJANGO_SETTINGS_MODULE": "settings",
            "FENCEPOST_URL": "",
            "SITE_URL": url,
            "START_METHOD": start_method,
        }
        done = subprocess.run(
            [sys.executable, "-m", *command, "--pending-likes"],
            cwd=tmp_path,
            env=env,
            capture_output=True,
            text=True,
        )
        return done.returncode, done.stderr + done.stdout

    return run


@pytest.mark.parametrize(
    "command",
    [PARALLEL, PYTEST],
    ids=["django", "pytest"],
)
def test_every_test_gets_an_empty_server_and_the_configured_one_gets_nothing(run, command):
    with ServerProcess("valkey") as server, Client.from_url(server.unix_url, timeout=30) as client:
        client.command("CONFIG", "RESETSTAT")
        code, output = run(command, TESTS + CLASS_DATA, url=server.unix_url)
        assert code == 0, output
        assert "Ran 11 tests" in output or "11 passed" in output
        assert b"total_connections_received:0" in client.command("INFO", "stats")


def test_failing_subtest_is_reported_by_a_spawned_worker_without_a_url(run):
    _, output = run(PARALLEL, TESTS + FAILING_SUBTEST + CLASS_DATA, start_method="spawn")
    for expected in ("(number=7)", "AssertionError: 7 != 8", "Ran 12 tests", "FAILED (failures=1)"):
        assert expected in output, output


@pytest.mark.parametrize(
    ("command", "start_method"),
    [
        pytest.param(PARALLEL, "fork", id="fork"),
        pytest.param(PARALLEL, "spawn", id="spawn", marks=pytest.mark.variant),
        pytest.param(XDIST, "fork", id="xdist", marks=pytest.mark.variant),
    ],
)
def test_other_data_of_a_shared_server_survives(run, tmp_path, monkeypatch, command, start_method):
    (tmp_path / "settings.py").write_text(SETTINGS + MORE_CACHES)
    (tmp_path / "startup/__init__.py").write_text(STARTUP + EARLY_OBJECTS)
    with OccupiedServer() as server:
        monkeypatch.setenv("FENCEPOST_TEST_URL", server.url)
        monkeypatch.setenv("OTHER_URL", server.unix_url)  # It looks like another server.
        code, output = run(command, TESTS + ON_SHARED_SERVER, server.url, start_method)
        assert code == 0, output
        assert "Ran 10 tests" in output or "10 passed" in output
        assert server.damage() == []


@pytest.mark.parametrize("is_shared", [False, True], ids=["private", "shared"])
def test_child_of_a_worker_uses_the_tests_server_and_database(
    run, tmp_path, monkeypatch, is_shared
):
    (tmp_path / "settings.py").write_text(SETTINGS + WORKER_SETTINGS)
    (tmp_path / "startup/tasks.py").write_text(TASKS)
    with OccupiedServer() as server:
        if is_shared:
            monkeypatch.setenv("FENCEPOST_TEST_URL", server.url)
        code, output = run(["django", "test"], WORKER_TESTS, server.url)
        assert code == 0, output
        assert "Ran 1 test" in output
        assert server.damage() == []


def test_each_test_of_a_suite_starts_with_an_empty_server(client, monkeypatch):
    monkeypatch.setattr(runner, "_wrap_set_up_class", lambda: None)  # Its patch would stay.
    loaded = []

    def read_and_fill_the_cache():
        loaded.append(get_client().cache("pages").get("k", lambda: len(loaded)))

    suite = unittest.TestSuite(unittest.FunctionTestCase(read_and_fill_the_cache) for _ in range(2))
    assert runner.FencepostRunner(verbosity=0).run_suite(suite).wasSuccessful()
    assert loaded == [0, 1]
    assert client.cache("pages").peek("k") is None
