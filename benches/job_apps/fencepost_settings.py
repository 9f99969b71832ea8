"""The project of ``celery_settings``, with fencepost as its task backend."""

from benches.job_apps import url
from benches.job_apps.celery_settings import CACHES, DATABASES, SECRET_KEY  # noqa: F401

INSTALLED_APPS = ["django_tasks", "fencepost.integrations.django"]
TASKS = {"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}}
FENCEPOST = {"LOCATION": url()}
