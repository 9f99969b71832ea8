"""The private attributes of Flask. Check this module when Flask is updated."""

import sys
from contextvars import ContextVar
from typing import Any, Final

_outlasted: Final[ContextVar[object]] = ContextVar("fencepost_flask_context", default=None)


def app_context() -> Any:
    """Return Flask's current application context, or None."""
    variable = getattr(sys.modules.get("flask.globals"), "_cv_app", None)
    return None if variable is None else variable.get(None)


def outlast_app_context() -> None:
    """Record that the caller runs in the background, with a copy of a request's context variables."""
    _outlasted.set(app_context())


def live_app_context() -> Any:
    """Return Flask's current application context if its teardown follows the caller, or else None."""
    context = app_context()
    return None if context is _outlasted.get() else context
