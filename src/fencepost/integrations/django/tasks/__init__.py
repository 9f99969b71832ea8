"""A backend for ``django.tasks``, or for its backport ``django-tasks`` on Django 5.2."""

from fencepost.integrations.django.tasks.backend import FencepostBackend
from fencepost.integrations.django.tasks.options import task_options
from fencepost.integrations.django.tasks.schedules import cron

__all__ = ["FencepostBackend", "cron", "task_options"]
