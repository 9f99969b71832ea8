"""A site writes and counts its likes through the ORM, and its pages read the cache."""

import contextlib
import unittest
from concurrent.futures import ThreadPoolExecutor

import pytest
from django import test
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.db import IntegrityError, connections, transaction
from django.db.models import F
from django.db.models.signals import post_delete, post_save

from fencepost import Client
from fencepost.integrations.django.clients import get_client, get_guard
from fencepost.integrations.django.likes import get_async_likes, get_likes, store_of
from fencepost.likes import LikeStatus
from fencepost.testing.django import FencepostTestMixin
from integrations.django_project.like_site import on_every_database, on_sqlite, unseen
from integrations.own_view import OPTIONS, POSTS, USERS, shown
from support.servers.valkey import ServerProcess
from support.until import until_sync

COUNTED = {"MODEL": "legacy.Star", "ITEM": "recipe", "OPTIONS": OPTIONS}
OWN_VIEW = COUNTED | {"COUNT": None, "ON_FLUSH": None}


class Site:
    def __init__(self, configure, counts_in):
        self.configure = configure
        self.counts_in = counts_in

    def __getattr__(self, name):
        return apps.get_model("legacy", name)

    def use(self, entry, **others):
        self.configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"stars": entry}, **others})

    def add(self, recipe, step):
        self.Recipe.objects.filter(pk=recipe).update(like_count=F("like_count") + step)

    def receiver(self, instance, signal, **_):
        if self.counts_in == "receivers":
            self.add(instance.recipe_id, 1 if signal is post_save else -1)

    def click(self, recipe, user, *, liked=True):
        with transaction.atomic():
            if liked:
                step = int(self.Star.objects.get_or_create(recipe_id=recipe, user_id=user)[1])
            else:
                step = -self.Star.objects.filter(recipe=recipe, user=user).delete()[0]
            if self.counts_in == "view":
                self.add(recipe, step)

    def counters(self):
        return list(self.Recipe.objects.order_by("pk").values_list("like_count", flat=True))


@pytest.fixture
def counts_in():
    return "receivers"


@pytest.fixture
def site(request, configure, database_url, counts_in):
    added = ["django.contrib.contenttypes", "integrations.django_project.legacy"]
    configure(
        INSTALLED_APPS=[*settings.INSTALLED_APPS, *added], MIGRATION_MODULES={"contenttypes": None}
    )
    request.getfixturevalue("database")
    site = Site(configure, counts_in)
    site.use(OWN_VIEW)
    site.Recipe.objects.bulk_create(site.Recipe(pk=pk) for pk in POSTS)
    site.Person.objects.bulk_create(site.Person(pk=pk) for pk in USERS)
    with contextlib.ExitStack() as stack:
        for signal in (post_save, post_delete):
            signal.connect(site.receiver, site.Star)
            stack.callback(signal.disconnect, site.receiver, site.Star)
        yield site


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("counts_in", ["view", "receivers"])
def test_each_of_several_racing_users_sees_every_own_click(site):
    site.use(OWN_VIEW | {"OPTIONS": OPTIONS | {"keep_warm": True}})
    likes = get_likes("stars")
    assert shown(likes) == set()

    def browse(user):
        with contextlib.closing(connections["default"]):
            for liked in (True, False, True, False, True):
                site.click("1", user, liked=liked)
                assert likes.status(1, user).liked == liked

    with ThreadPoolExecutor(len(USERS)) as browsers:
        list(browsers.map(browse, USERS))
    assert shown(likes) == {(1, user) for user in USERS}
    assert site.counters() == [4, 0]


@on_every_database
def test_rollbacks_savepoints_and_a_deleted_user(site):
    likes = get_likes("stars")
    assert shown(likes) == set()
    with transaction.atomic():
        site.click(1, 1)
        transaction.set_rollback(True)
    assert shown(likes) == set()
    with transaction.atomic():
        with contextlib.suppress(IntegrityError), transaction.atomic():
            site.click(2, 1)
            site.Star.objects.create(recipe_id=2, user_id=1)
        for user in (1, 2, 3):
            site.click(1, user)
        assert likes.status(1, 1) == LikeStatus(False, 0)
    assert shown(likes) == {(1, 1), (1, 2), (1, 3)}
    site.Person.objects.get(pk=1).delete()
    assert shown(likes) == {(1, 2), (1, 3)}
    assert site.counters() == [2, 0]
    assert not checks.run_checks()


@on_sqlite
def test_control_without_an_explicit_count_subtracts_a_deleted_user_twice(site):
    site.use(COUNTED)
    for user in (1, 2, 3):
        site.click(1, user)
    site.Person.objects.get(pk=1).delete()
    assert site.counters() == [1, 0]
    field, receivers = checks.run_checks()
    assert '"COUNT": None' in field.hint
    assert '"ON_FLUSH": None' in receivers.hint


@on_sqlite
def test_clicks_work_in_an_outage_and_show_after_it(site):
    with ServerProcess() as server, Client.from_url(server.url) as client:
        options = {"namespace": client.namespace, "timeout": 0.3}
        site.use(OWN_VIEW, LOCATION=server.url, OPTIONS=options)
        other_process = client.likes("stars", store=store_of("stars"), **OPTIONS)
        assert shown(other_process) == set()
        server.pause()  # Unlike a restart, this keeps the outdated items in use.
        for recipe in POSTS:
            site.click(recipe, 1)
            assert get_likes("stars").status(recipe, 1) == LikeStatus(True, 1)
        server.resume()
        until_sync(lambda: not get_guard().health.failing)
        assert shown(other_process) == {(1, 1), (2, 1)}
        get_client().close()


@on_every_database
def test_view_runs_beside_a_process_whose_like_cache_counts(site, client):
    site.use(COUNTED)
    counting = client.likes("stars", store=store_of("stars"), **OPTIONS)
    site.use(OWN_VIEW)
    for first, second in ((site.click, counting.set), (counting.set, site.click)):
        for click, liked in ((first, True), (second, True), (second, False)):
            click(1, 1, liked=liked)
            assert shown(counting) == shown(get_likes("stars")) == ({(1, 1)} if liked else set())
            assert site.counters() == [int(liked), 0]


@on_sqlite
def test_test_case_sees_a_click_although_it_never_commits(site):
    class Case(FencepostTestMixin, test.TestCase):
        def runTest(self):
            for liked in (True, False, True):
                site.click(1, 1, liked=liked)
                for _ in range(3):
                    assert get_likes("stars").status(1, 1) == LikeStatus(liked, int(liked))

    result = unittest.TestSuite([Case()]).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


@on_sqlite
@pytest.mark.parametrize("preload", [[1], None, False], ids=["items", "table", "control"])
def test_test_case_sees_a_missing_invalidation_after_preload(site, preload):
    site.use(OWN_VIEW | {"OPTIONS": OPTIONS | {"keep_warm": True}})
    site.click(1, 1)

    class Case(FencepostTestMixin, test.TestCase):
        def runTest(self):
            likes = get_likes("stars")
            if preload is not False:
                assert likes.preload(preload) == len(preload or POSTS)
            for _ in range(5):  # No number of misses caches an item.
                with self.assertNumQueries(2 if preload is False else 0):
                    assert likes.status(1, 1).liked
            with self.captureOnCommitCallbacks(execute=True):
                unseen(site.Star).update(user=2)
                transaction.on_commit(lambda: likes.invalidate(1))
                assert likes.status(1, 1).liked == (preload is not False)
            assert not likes.status(1, 1).liked

            likes.preload([1])
            site.click(1, 3)
            assert likes.status(1, 3) == LikeStatus(True, 2)

        async def test_async(self):
            likes = get_async_likes("stars")
            assert await likes.preload([1]) == 1
            await unseen(site.Star).aupdate(user=2)
            assert (await likes.status(1, 1)).liked

    cases = [Case(), Case("test_async"), Case()]
    result = unittest.TestSuite(cases).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (3, [], [])
