"""Finds the task on whose behalf a thread of AnyIO's pool runs. Check this module when AnyIO is updated.

AnyIO has no hook for that, so ``wrap_run_sync`` surrounds each call. It cannot reach a call that is
already running, such as the request that creates the first client. ``task_of_anyio_thread`` covers
that call, but cannot bring context variables back to the task.
"""

import functools
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from fencepost._libraries.asyncio import running_loop


@functools.cache
def wrap_run_sync(wrapper: Callable[[Any, Callable[[], Any]], Awaitable[Any]]) -> None:
    """Replace each ``to_thread.run_sync(work)`` of an asyncio task with ``wrapper(run_sync, work)``."""
    from anyio import to_thread

    run_sync = to_thread.run_sync

    @functools.wraps(run_sync)
    async def wrapped(func: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if not running_loop():  # Trio's tasks all share one thread.
            return await run_sync(func, *args, **options)
        return await wrapper(functools.partial(run_sync, **options), functools.partial(func, *args))

    to_thread.run_sync = wrapped  # type: ignore[assignment]


def task_of_anyio_thread() -> Any:
    """Return the task that awaits this thread of AnyIO's pool, or None unless that is certain."""
    state = getattr(sys.modules.get("anyio._core._eventloop"), "threadlocals", None)
    scope = getattr(state, "current_cancel_scope", None)  # It is the call's own, or its parent.
    own, *others = [*getattr(scope, "_child_scopes", ())] or [scope]
    return None if others else getattr(own, "_host_task", None)
