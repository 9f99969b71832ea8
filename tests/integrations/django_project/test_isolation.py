"""The helper for a project's own tests."""

import unittest

import pytest
import redis
from django import test
from django.core.cache import cache

from fencepost import Client
from fencepost.integrations.django import get_client, get_redis_connection
from fencepost.integrations.django.likes import get_async_likes, get_likes
from fencepost.likes import LikeStatus
from fencepost.testing.django import FencepostTestMixin, Isolation, keep_likes_pending
from fencepost.testing.django import _disconnect as disconnect
from integrations.django_project.like_site import (
    counts,
    liked_post,
    members,
    on_every_database,
    on_sqlite,
)
from support.flushers import automatic_flushers_of
from support.servers.valkey import ServerProcess

pytestmark = pytest.mark.usefixtures("database")


def run(case):
    result = unittest.defaultTestLoader.loadTestsFromTestCase(case).run(unittest.TestResult())
    assert result.wasSuccessful(), "".join(text for _, text in result.errors + result.failures)
    return result.testsRun


@on_every_database
def test_likes_work_in_a_test_case_and_leave_the_site_alone():
    likes = get_likes("posts")  # A module of the project could hold this.
    live = liked_post(pending=members(1))
    cache.set("session", "live")

    class Case(FencepostTestMixin, test.TestCase):
        @classmethod
        def setUpTestData(cls):
            cls.ann, cls.bob = members(2)
            cls.post = liked_post(pending=[cls.ann])

        def test_first(self):
            assert cache.add("session", "test")
            assert likes.like(live.pk, self.bob.pk).count == 1
            assert likes.like(self.post.pk, self.bob.pk, durability="committed").changed
            assert self.post.fans.count() == likes.status(self.post.pk).count == 2
            self.ann.delete()
            assert counts(self.post) == (1, 1, 1)
            assert likes.likers(self.post.pk).items == [self.bob.pk]
            assert not likes.repair().differences
            assert likes.forget_user(self.bob.pk) == 2
            likes.delete_item(self.post.pk)
            assert likes.status_many([self.post.pk]) == {}

        test_second = test_first

        async def test_async(self):
            await get_async_likes("posts").like(self.post.pk, self.bob.pk)
            assert await self.post.fans.acount() == 2
            await get_async_likes("posts").attach([self.post], self.bob)
            assert self.post.like_status == LikeStatus(True, 2)

    assert run(Case) == 3
    assert (cache.get("session"), counts(live)) == ("live", (1, 1, 1))


@on_sqlite
def test_plain_test_case_changes_the_site():
    class Case(test.TestCase):
        def test_set(self):
            cache.set("session", "test")

    run(Case)
    assert cache.get("session") == "test"


@on_sqlite
def test_raw_client_of_a_module_is_redirected(namespace):
    raw = get_redis_connection()
    raw.set(namespace, "live")

    class Case(FencepostTestMixin, test.SimpleTestCase):
        def test_set(self):
            assert raw.set(namespace, "test", nx=True)
            raw.connection_pool.disconnect()

    run(Case)
    assert raw.get(namespace) == b"live"
    raw.connection_pool.disconnect()


@on_sqlite
def test_likes_can_stay_pending_as_in_production():
    class Case(FencepostTestMixin, test.TestCase):
        def test_pending(self):
            likes = get_likes("posts")
            ann, bob, cy = members(3)
            with keep_likes_pending():
                post = liked_post(saved=[ann], pending=[bob])
                assert likes.liked_by(bob.pk, pending=True).items == [post.pk]
                assert likes.status(post.pk, cy.pk) == LikeStatus(False, 2)
                assert list(post.fans.all()) == [ann]
                assert counts(post) == (2, 2, 2)
            likes.like(post.pk, cy.pk)
            assert post.fans.count() == 3

    assert run(Case) == 1


@on_sqlite
@pytest.mark.usefixtures("auto_flush")
def test_no_automatic_flusher_runs_under_isolation():
    def flushes():
        liked_post(pending=members(1))
        return any(each.is_running() for each in automatic_flushers_of(get_client()))

    assert flushes()
    with Isolation():
        assert not flushes()


@on_sqlite
def test_reset_of_an_outer_isolation_leaves_the_clients_on_the_inner_server():
    with Isolation() as outer, Isolation():
        location = get_client().location
        cache.set("key", "test")
        outer.reset()
        assert get_client().location == location
        assert cache.get("key") is None


@on_sqlite
@pytest.mark.parametrize(
    "backend", ["django.core.cache.backends.redis.RedisCache", "django_redis.cache.RedisCache"]
)
def test_clear_of_an_overridden_cache_deletes_all_but_fenceposts_keys(
    configure, namespace, backend
):
    with ServerProcess("valkey") as server, redis.from_url(server.unix_url) as raw:
        options = {"namespace": namespace}
        configure(FENCEPOST={"LOCATION": server.unix_url, "OPTIONS": options})
        get_client().jobs("mail").task("receipt").send()
        with Client.from_url(server.unix_url, namespace="other") as other:
            other.jobs("mail").task("receipt").send()
        cache.set("session", "live", None)
        own = set(raw.keys())
        lasting = {key for key in own if raw.ttl(key) == -1}
        entry = {"BACKEND": backend, "LOCATION": server.unix_url, "KEY_PREFIX": namespace}
        override = test.override_settings(CACHES={"default": entry})
        with Isolation(), override:
            raw.set("tries", 1)
            cache.set("price", 49)
            assert len({*raw.keys()} - own) == 2
            cache.clear()
            assert lasting <= {*raw.keys()} <= own
            disconnect(["default"])
        with override:  # This is the negative control.
            cache.clear()
            assert raw.keys() == []
            disconnect(["default"])
