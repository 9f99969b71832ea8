"""A backend for ``django.tasks``, or for its backport ``django-tasks`` on Django 5.2.

``framework`` chooses between the two. ``backend`` enqueues a task, and ``runner`` runs an attempt.
``records`` holds a task until the commit, and keeps the details of its result. ``options``
configures one task, and ``schedules`` repeats it. ``chains`` enqueues tasks in stages,
``chain_adapter`` passes their results on, and ``chain_task`` stands for them in a result.

Celery, huey and Dramatiq import the ``tasks`` of every installed app. Without a task framework, this
package is therefore empty, and only importing one of its names raises ``ImproperlyConfigured``.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured

__all__ = ["Chain", "FencepostBackend", "Step", "chain", "cron", "every", "step", "task_options"]

try:
    import_module("fencepost.integrations.django.tasks.framework")
except ImproperlyConfigured as error:
    if error.__cause__ is None:  # Django has raised it, so a later import may succeed.
        raise
    _problem = error
    __path__ = []  # Dramatiq also imports each submodule that it finds.

    if not TYPE_CHECKING:  # A type checker would take this function to mean that every name exists.

        def __getattr__(name: str) -> object:
            if name in __all__:
                raise ImproperlyConfigured(*_problem.args) from _problem.__cause__
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

else:
    from fencepost.integrations.django.tasks.backend import FencepostBackend
    from fencepost.integrations.django.tasks.chains import Chain, Step, chain, step
    from fencepost.integrations.django.tasks.options import task_options
    from fencepost.integrations.django.tasks.schedules import cron, every
