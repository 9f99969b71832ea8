"""A backend for ``django.tasks``, or for its backport ``django-tasks`` on Django 5.2.

``framework`` chooses between the two. ``backend`` enqueues a task, ``runner`` runs an attempt, and
``records`` keeps the details of its result. ``options`` configures one task, and ``schedules``
repeats it.
"""

from fencepost.integrations.django.tasks.backend import FencepostBackend
from fencepost.integrations.django.tasks.options import task_options
from fencepost.integrations.django.tasks.schedules import cron

__all__ = ["FencepostBackend", "cron", "task_options"]
