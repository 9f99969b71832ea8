"""The task framework in use: the backport if it is an installed app, and otherwise Django's own."""

from importlib import import_module
from typing import Any

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

_BACKPORT = django.VERSION < (6, 0) or (
    settings.configured
    and any(app.partition(".")[0] == "django_tasks" for app in settings.INSTALLED_APPS)
)
_PACKAGE = "django_tasks" if _BACKPORT else "django.tasks"
_MISSING = "tasks need Django 6 or fencepost's django-tasks extra"

try:
    task_backends = import_module(_PACKAGE).task_backends
except ImportError as error:
    raise ImproperlyConfigured(_MISSING) from error
except AttributeError as error:  # Wagtail 7.0 pins such a release.
    raise ImproperlyConfigured(f"{_MISSING}; the installed django-tasks is too old") from error

LOGGER = _PACKAGE
"""The name of the logger to which the framework writes."""
base = import_module(f"{_PACKAGE}.base")
exceptions = import_module(f"{_PACKAGE}.exceptions")
signals = import_module(f"{_PACKAGE}.signals")
_json = import_module("django_tasks.utils" if _BACKPORT else "django.utils.json")
normalize_json = _json.normalize_json
BaseTaskBackend: Any = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
ImmediateBackend: type = import_module(f"{_PACKAGE}.backends.immediate").ImmediateBackend
DummyBackend: type = import_module(f"{_PACKAGE}.backends.dummy").DummyBackend
