"""Shared by the tests of callbacks and of the caller's transaction. Their rows are titled posts."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.conf import settings
from django.db import connections, transaction
from django.http import Http404
from django.test import TestCase

from integrations.django_project.conftest import database_settings
from integrations.django_project.forum.models import Post

on_postgres = pytest.mark.parametrize("database_url", ["postgres"], indirect=True)


def write(title):
    Post.objects.create(title=title)


def titles():
    return list(Post.objects.exclude(title="").order_by("pk").values_list("title", flat=True))


def elsewhere(work):
    """Return the result of ``work`` in another request."""

    def run():
        try:
            return work()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()


@contextlib.contextmanager
def failing_request(using=None):
    """Act as a view under ``ATOMIC_REQUESTS`` that raises ``Http404``."""
    with pytest.raises(Http404), transaction.atomic(using):  # noqa: PT012
        yield
        raise Http404


@contextlib.contextmanager
def as_a_test_case():
    """Run a block in the transaction of a ``TestCase``."""

    class Case(TestCase):
        pass

    Case.setUpClass()
    try:
        yield
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()


def set_hooks(configure, **hooks):
    """Add settings such as ``ON_FLUSH`` to the like cache of photos."""
    likes = settings.FENCEPOST["LIKES"]
    likes = {**likes, "photos": {**likes["photos"], **hooks}}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": likes})


@contextlib.contextmanager
def second_database(folder):
    """Add the alias "other", and yield a function that runs SQL there. It has a table of notes."""
    config = database_settings(f"sqlite:///{folder / 'other.sqlite3'}", {})
    connections.settings["other"] = connections.configure_settings({"default": config})["default"]

    def run(statement):
        with connections["other"].cursor() as cursor:
            return [row[0] for row in cursor.execute(statement).fetchall()]

    try:
        run("CREATE TABLE notes (text TEXT)")
        yield run
    finally:
        connections["other"].close()
        del connections["other"], connections.settings["other"]
