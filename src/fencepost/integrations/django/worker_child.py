"""The program that ``manage.py fencepost_worker --processes`` starts for each child."""

import json
import sys
from collections.abc import Callable

import django
from django.utils.module_loading import autodiscover_modules

from fencepost._core.iterables import batches
from fencepost.jobs.pool.child import serve


def _metrics() -> Callable[[], bytes]:
    from fencepost.integrations._metrics.workers import child_metrics  # Prometheus is optional.
    from fencepost.integrations.django.clients import get_client

    return child_metrics(get_client())


if __name__ == "__main__":
    *arguments, descriptor = sys.argv[1:]  # Each queue has an import path, an alias and a name.
    sys.path[:] = json.loads(arguments[0])  # manage.py may have extended it.
    django.setup()
    autodiscover_modules("tasks")
    from fencepost.integrations.django.tasks.framework import task_backends

    queues = [task_backends[alias].queue(name) for _, alias, name in batches(arguments, 3)]
    serve(queues, int(descriptor), _metrics)
