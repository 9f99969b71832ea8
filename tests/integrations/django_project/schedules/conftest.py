"""The app's modules can be imported only once it is installed."""

from importlib import import_module
from types import SimpleNamespace

import pytest

from fencepost.integrations.django.tasks.framework import task_backends
from fencepost.testing import DueJobs
from integrations.django_project.admin_site import admin_site, open_page
from integrations.django_project.forum import tasks

__all__ = ["admin_site", "open_page"]


@pytest.fixture
def app(admin_site):
    """The model, the modules, and shortcuts for a row of ``echo`` and for its runs."""
    models, runs, scheduler = (
        import_module(f"fencepost.integrations.django.schedules.{name}")
        for name in ("models", "runs", "tasks")
    )
    queue = task_backends["default"].queue()

    def add(name="report", **fields):
        defaults = {"task": tasks.echo.module_path, "args": [name]}
        timing = {} if "every" in fields else {"cron": "*/5 * * * *"}
        return models.Schedule.objects.create(name=name, **defaults | timing | fields)

    def work():
        tasks.calls.clear()
        DueJobs(queue, inline=True).run_due()
        return sorted(tasks.calls)

    def tick(now):
        scheduler.run_due(now)
        return work()

    return SimpleNamespace(
        Schedule=models.Schedule,
        rows=models.Schedule.objects,
        runs=runs,
        scheduler=scheduler,
        run_due=scheduler.run_due,
        queue=queue,
        add=add,
        work=work,
        tick=tick,
    )
