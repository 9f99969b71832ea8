"""A backend for ``django.tasks``, or for its backport ``django-tasks`` on Django 5.2."""

from fencepost.integrations.django.tasks.backend import FencepostBackend

__all__ = ["FencepostBackend"]
