"""The private attributes of Flask. Check this module when Flask is updated."""

import functools
import sys
from contextvars import ContextVar
from typing import Any


def live_app_context() -> Any:
    """Return Flask's current application context if its teardown is still to come, or else None.

    A background load has a copy of the variable, which outlasts the request. A context that has
    ended before the first call counts as live.
    """
    variable = getattr(sys.modules.get("flask.globals"), "_cv_app", None)
    context = None if variable is None else variable.get(None)
    if context is None:
        return None
    _watch_teardowns(variable)
    return None if getattr(context, "fencepost_has_ended", False) else context


@functools.cache
def _watch_teardowns(variable: ContextVar[Any]) -> None:
    from flask import appcontext_pushed, appcontext_tearing_down

    def record(has_ended: bool, app: object, **_: object) -> None:
        if (context := variable.get(None)) is not None:
            context.fencepost_has_ended = has_ended

    appcontext_tearing_down.connect(functools.partial(record, True), weak=False)
    # A streamed response pushes its context again after the teardown.
    appcontext_pushed.connect(functools.partial(record, False), weak=False)
