"""Fixtures that give the project an admin with both of fencepost's apps, and a browser for it."""

import contextlib
import socketserver
import threading
from importlib import import_module
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

import pytest
from django.conf import settings
from django.contrib import admin
from django.core.checks.registry import registry
from django.core.handlers.wsgi import WSGIHandler
from django.db import connections
from django.test import Client, override_settings
from django.urls import path

from fencepost.integrations.django.tasks import framework
from support.browser import open_browser

CONTRIB = ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")
APPS = [
    *(f"django.contrib.{name}" for name in CONTRIB),
    "fencepost.integrations.django.dashboard",
    "fencepost.integrations.django.schedules",
]
PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
SETTINGS = {
    "ALLOWED_HOSTS": ["testserver", "127.0.0.1"],
    "STATIC_URL": "/static/",
    "TIME_ZONE": "Europe/Berlin",
    "PASSWORD_HASHERS": ["django.contrib.auth.hashers.MD5PasswordHasher"],
    "MIDDLEWARE": [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    "TEMPLATES": [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": PROCESSORS},
        }
    ],
}
IMMEDIATE = {
    "default": {"BACKEND": f"{framework.LOGGER}.backends.immediate.ImmediateBackend", "QUEUES": []}
}
PASSWORD = "correct horse"
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


@pytest.fixture
def admin_site(configure, monkeypatch, request, database_url):
    """A migrated database, and the admin under ``/admin/``."""
    # The apps' system checks must not outlast the apps.
    monkeypatch.setattr(registry, "registered_checks", set(registry.registered_checks))
    configure(INSTALLED_APPS=[*settings.INSTALLED_APPS, *APPS], **SETTINGS)
    with override_settings(TASKS=IMMEDIATE):  # Only a test's own calls start schedules.
        import_module("fencepost.integrations.django.schedules.tasks")
    configure(ROOT_URLCONF=type("Urls", (), {"urlpatterns": [path("admin/", admin.site.urls)]}))
    content_types = import_module("django.contrib.contenttypes.models").ContentType.objects
    content_types.clear_cache()
    request.getfixturevalue("database")
    yield
    content_types.clear_cache()


def staff(name, *permissions, **fields):
    """Return a test client that is signed in as a new member of staff, who is its ``user``."""
    from django.contrib.auth.models import Permission, User

    http = Client()
    http.user = User.objects.create_user(name, password=PASSWORD, is_staff=True, **fields)
    http.user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    http.force_login(http.user)
    return http


class Server(socketserver.ThreadingMixIn, WSGIServer):
    def close_request(self, request):
        connections.close_all()
        super().close_request(request)


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *args):
        pass


@pytest.fixture
def open_page(admin_site, monkeypatch):
    """A function that returns a page in Chromium with the session of a test client."""
    from django.contrib.staticfiles.handlers import StaticFilesHandler

    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")  # Playwright has an event loop here.
    errors = []
    with contextlib.ExitStack() as stack:
        site = StaticFilesHandler(WSGIHandler())
        server = stack.enter_context(make_server("127.0.0.1", 0, site, Server, QuietHandler))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        stack.callback(server.shutdown)
        browser = stack.enter_context(open_browser())

        def open_page(http):
            address = f"http://127.0.0.1:{server.server_port}"
            context = stack.enter_context(browser.new_context(base_url=address))
            session = {"name": "sessionid", "value": http.cookies["sessionid"].value}
            context.add_cookies([{**session, "url": address}])
            page = context.new_page()
            page.on("pageerror", lambda error: errors.append(error))
            return page

        yield open_page
    assert errors == []
