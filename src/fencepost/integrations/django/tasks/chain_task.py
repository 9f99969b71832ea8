"""The task that stands for a chain in a ``TaskResult``. Stored results name it by its path.

Declaring a task needs the settings, so this module is imported on first use.
"""

from collections.abc import Sequence
from typing import Any

from django.utils.module_loading import import_string

from fencepost.integrations.django.tasks import framework
from fencepost.integrations.django.tasks.backend import home_queue
from fencepost.jobs import JobFailed
from fencepost.jobs.encoding.chain import with_value


@framework.base.task(**home_queue())  # type: ignore[untyped-decorator]
def run_chain(stages: Sequence[Any] = (), on_failure: dict[str, Any] | None = None) -> Any:
    """Run a chain under ``ImmediateBackend``. A worker of fencepost never calls this."""
    previous: Any = []
    for number, stage in enumerate(stages, 1):
        is_parallel = isinstance(stage, list)
        results = [_enqueue(step, previous) for step in (stage if is_parallel else [stage])]
        if failed := next((result for result in results if result.status == "FAILED"), None):
            if on_failure:
                _enqueue(on_failure, None)
            raise JobFailed(
                f"stage {number} of {len(stages)} failed: step {failed.id} of task "
                f"{failed.task.module_path!r} has raised\n{failed.errors[-1].traceback}",
                state="dead",
            )
        values = [result.return_value for result in results]
        previous = values if is_parallel else values[0]
    return previous


def _enqueue(step: dict[str, Any], previous: Any) -> Any:
    args, kwargs = with_value(step["args"], step["kwargs"], step["previous"], previous)
    return import_string(step["path"]).using(**step["using"]).enqueue(*args, **kwargs)
