"""The program that ``manage.py fencepost_worker --processes`` starts for each child."""

import json
import sys
from collections.abc import Callable

import django
from django.utils.module_loading import autodiscover_modules

from fencepost.jobs.pool.child import serve


def _metrics() -> Callable[[], bytes]:
    from fencepost.integrations._metrics.workers import child_metrics  # Prometheus is optional.
    from fencepost.integrations.django.clients import get_client

    return child_metrics(get_client())


if __name__ == "__main__":
    import_path, alias, queue, descriptor = sys.argv[1:]
    sys.path[:] = json.loads(import_path)  # manage.py may have extended it.
    django.setup()
    autodiscover_modules("tasks")
    from fencepost.integrations.django.tasks.framework import task_backends

    serve(task_backends[alias].queue(queue), int(descriptor), _metrics)
