"""The private attributes of AnyIO. Check this module when AnyIO is updated."""

import sys
from typing import Any


def task_of_anyio_thread() -> Any:
    """Return the task that awaits this thread of AnyIO's pool, or None unless that is certain."""
    state = getattr(sys.modules.get("anyio._core._eventloop"), "threadlocals", None)
    scope = getattr(state, "current_cancel_scope", None)  # It is the call's own, or its parent.
    own, *others = [*getattr(scope, "_child_scopes", ())] or [scope]
    return None if others else getattr(own, "_host_task", None)
