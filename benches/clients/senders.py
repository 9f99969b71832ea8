"""One thread that sends jobs to an application in ``benches.job_apps``."""

import importlib
import itertools
import os
from collections.abc import AsyncIterator

from benches.clients import Round, RunRound, in_threads


async def _sender(app: str, env: dict[str, str], kind: str) -> AsyncIterator[RunRound]:
    os.environ.update(env)
    if "DJANGO_SETTINGS_MODULE" in env:
        import django

        django.setup()
    module = importlib.import_module(app)
    send = module.send_later if kind == "delayed" else module.send
    ids = itertools.count()
    repeat = in_threads(lambda: send(kind, next(ids)), 1)

    async def run(seconds: float) -> Round:
        result = await repeat(seconds)
        if kind == "delayed":
            result.calls *= getattr(module, "LATER_BATCH", 1)
        return result

    yield run


fencepost = celery = dramatiq = rq = huey = _sender
