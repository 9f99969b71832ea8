"""Find the tasks that a schedule may run. fencepost's own are never among them."""

import contextlib
import json
import sys
from typing import Any

from django.apps import apps
from django.core.exceptions import ValidationError
from django.utils.module_loading import autodiscover_modules, import_string

from fencepost._core.text import brief
from fencepost.integrations.django.tasks.backend import defined_paths
from fencepost.integrations.django.tasks.framework import base
from fencepost.integrations.django.tasks.runner import check_arguments
from fencepost.jobs.search import INTERNAL_PREFIX


def paths() -> list[str]:
    """Return the tasks in each app's ``tasks``, and the others that this process has imported."""
    autodiscover_modules("tasks")
    candidates = set(defined_paths())
    for app in apps.get_app_configs():  # Other backends keep no list.
        members = getattr(sys.modules.get(f"{app.name}.tasks"), "__dict__", {}).values()
        # isinstance() would evaluate a lazy object.
        candidates.update(each.module_path for each in members if issubclass(type(each), base.Task))
    found = []
    for path in sorted(candidates):
        with contextlib.suppress(ValidationError):
            _load(path)
            found.append(path)
    return found


def find(path: str, args: object, kwargs: object) -> Any:
    """Return a task that accepts these arguments, or raise ``ValidationError`` for the wrong field."""
    task = _load(path)
    if not isinstance(args, list | tuple):
        raise ValidationError({"args": f'Write a list, such as [7, "sales"]; got {brief(args)}.'})
    if not (isinstance(kwargs, dict) and all(isinstance(name, str) for name in kwargs)):
        problem = f'Write names and values, such as {{"days": 30}}; got {brief(kwargs)}.'
        raise ValidationError({"kwargs": problem})
    try:
        json.dumps([args, kwargs], allow_nan=False, default=str)  # No database stores NaN as JSON.
        check_arguments(task, args, kwargs)
    except (TypeError, ValueError) as error:
        raise ValidationError({"kwargs" if kwargs and not args else "args": str(error)}) from None
    return task


def _load(path: str) -> Any:
    try:
        task = import_string(path)
    except Exception as error:  # Importing a module can raise anything.
        raise ValidationError({"task": f"The task {path!r} cannot be imported: {error}"}) from error
    if not isinstance(task, base.Task) or task.module_path.startswith(INTERNAL_PREFIX):
        raise ValidationError({"task": f"{path!r} is not one of the site's functions with @task."})
    return task
