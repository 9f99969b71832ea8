"""A Django project runs on the last release and on this source, with one server and database."""

import pytest

from compat.processes import started
from support.servers.smtp import SmtpServer

MODELS = """
from django.db import models
from fencepost.integrations.django.fields import LikeCountField

class Post(models.Model):
    like_count = LikeCountField()

class Like(models.Model):
    post = models.ForeignKey(Post, models.CASCADE)
    user = models.IntegerField()

    class Meta:
        unique_together = [("post", "user")]
"""
TASKS = """
import django
task = __import__("django.tasks" if django.VERSION >= (6, 0) else "django_tasks", fromlist=["task"]).task

@task
def double(number):
    return 2 * number
"""


@pytest.fixture
def directions(server_url, namespace, tmp_path):
    """The two processes, once in each order."""
    (tmp_path / "blog").mkdir()
    for name, source in {"__init__": "", "models": MODELS, "tasks": TASKS}.items():
        (tmp_path / "blog" / f"{name}.py").write_text(source)
    with started("compat.site_django") as processes:
        for process in (processes.old, processes.new):
            process.open(server_url, namespace, str(tmp_path))
        yield (processes.old, processes.new), (processes.new, processes.old)


def test_project_shares_its_cache_likes_and_tasks(directions):
    for first, second in directions:
        first.cache("set", "session:1", {"user": 7})
        assert second.cache("get", "session:1") == {"user": 7}
        second.cache("delete_pattern", "session:*")
        assert first.cache("get", "session:1") is None

        assert (first.like(1), second.like(2)) == (1, 2)
        assert second.saved_likes() == [2, [1, 2]]
        first.delete_like(1)
        second.delete_like(2)
        assert first.saved_likes() == [0, []]

        result_id = first.enqueue(21)
        second.work()
        assert first.result(result_id) == 42


def test_chain_that_a_burst_worker_of_the_last_release_meets_can_be_replayed(directions):
    old, new = directions[0]
    result_id = new.enqueue_chain(3)
    old.work()
    assert old.replay(result_id) == 1
    new.work()
    assert new.result(result_id) == 12


def test_commit_removes_what_the_other_release_has_cached_after_a_miss(directions):
    keys = ["loaded", "filled"]
    for first, second in directions:
        first.begin()
        for key in keys:
            first.cache("delete", key)
            assert second.cache("get", key) is None
        second.load("loaded", 49)
        second.cache("set", "filled", 49)
        assert second.cache("get_many", keys) == dict.fromkeys(keys, 49)
        first.commit()
        assert second.cache("get_many", keys) == {}


def test_queued_mail_is_delivered_once_by_the_other_release(directions):
    with SmtpServer() as smtp:
        for process in directions[0]:
            process.use_mail_server(smtp.port)
        for first, second in directions:
            smtp.mails.clear()
            first.send_mail("ann@example.test")
            assert smtp.recipients == []
            second.work()
            assert smtp.recipients == ["ann@example.test"]
            first.work()
            assert smtp.recipients == ["ann@example.test"]
