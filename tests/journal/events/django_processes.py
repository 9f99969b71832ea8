"""Processes of a Django project. Its settings are global, so they follow the newest process."""

from unittest import mock

from django.conf import settings
from django.core.management import call_command
from django.test import override_settings

from fencepost.integrations.django import clients
from fencepost.integrations.django.db import database
from fencepost.integrations.django.likes import cache_of
from integrations.django_project import conftest as project
from journal.events.drivers import EVERY_DATABASE
from journal.events.processes import CLIENT_OPTIONS, LIKE_OPTIONS, Likes, Reactions

APPS = ["fencepost.integrations.django", "journal.events.blog"]
SQLITE = {"transaction_mode": "IMMEDIATE", "timeout": 60}


class DjangoLikes(Likes):
    @classmethod
    def supports(cls, driver):
        return driver in EVERY_DATABASE

    def open(self, url, connect_args, options):
        if not settings.configured:
            settings._wrapped = project.PROJECT
            self.callback(project.unconfigure)
        # A new process has no clients and no engines.
        self.enter_context(mock.patch.dict(clients._clients, clear=True))
        self.enter_context(mock.patch.dict(database._engines, clear=True))
        posts = {"ITEM": "post", "COUNT": "total", "OPTIONS": LIKE_OPTIONS | options}
        config = {
            "LOCATION": self.site.server.url,
            "OPTIONS": {"namespace": self.site.namespace, **CLIENT_OPTIONS},
            "LIKES": {"posts": posts | self.model()},
        }
        if self.site.driver.database == "sqlite":
            connect_args = SQLITE | connect_args
        project.use_database(project.database_settings(url, connect_args))
        self.callback(project.use_database, {})
        self.enter_context(override_settings(INSTALLED_APPS=APPS, FENCEPOST=config))
        self.engine = database.get_engine()
        self.callback(self.engine.dispose)
        self.callback(_close_clients)
        self.journal = cache_of("posts")

    def model(self):
        return {"MODEL": "blog.Like"}

    def create_tables(self):
        call_command("migrate", verbosity=0)


class DjangoReactions(DjangoLikes, Reactions):
    def model(self):
        return {"MODEL": "blog.Vote", "KIND": "value", "KINDS": None}


def _close_clients():
    for pair in clients._clients.values():
        pair.sync.close()
