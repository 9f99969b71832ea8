"""The test runner that projects name in TEST_RUNNER."""

import os
import subprocess
import sys

import pytest

SETTINGS = """
SECRET_KEY = "x"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = ["fencepost.integrations.django", "integrations.django_project.forum"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}}}
CACHES = {{"default": {{"BACKEND": "fencepost.integrations.django.FencepostCache"}}}}
LIKES = {{"posts": {{"MODEL": "forum.Post_fans", "ITEM": "post", "USER": "member"}}}}
FENCEPOST = {{"LOCATION": {url!r}, "OPTIONS": {{"namespace": {namespace!r}}}, "LIKES": LIKES}}
TEST_RUNNER = "fencepost.testing.django.runner.FencepostRunner"
"""
TESTS = """
from django.core.cache import cache
from django.test import TestCase
from integrations.django_project.like_site import counts, liked_post, members

class First(TestCase):
    def test_one(self):
        assert cache.add("key", "test")
        assert counts(liked_post(pending=members(2))) == (2, 2, 2)

    test_two = test_one

class Second(First):
    pass
"""


@pytest.mark.parametrize("processes", [pytest.param("1", marks=pytest.mark.extended), "2"])
def test_every_test_gets_an_empty_server(tmp_path, cache, server_url, namespace, processes):
    cache.set("key", "live")
    (tmp_path / "settings.py").write_text(SETTINGS.format(url=server_url, namespace=namespace))
    (tmp_path / "tests.py").write_text(TESTS)
    done = subprocess.run(
        [sys.executable, "-m", "django", "test", "--settings=settings", "--parallel", processes],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr + done.stdout
    assert "Ran 4 tests" in done.stderr
    assert cache.get("key") == "live"
