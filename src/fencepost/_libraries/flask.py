"""The private attributes of Flask. Check this module when Flask is updated."""

import sys
from contextvars import Token
from typing import Any


def live_app_context() -> Any:
    """Return Flask's current application context if its teardown is still to come, or else None."""
    variable = getattr(sys.modules.get("flask.globals"), "_cv_app", None)
    context = None if variable is None else variable.get(None)
    # A background load has a copy of the variable, which outlasts the request.
    return context if context is not None and _is_pushed(context) else None


def _is_pushed(context: object) -> bool:
    """Return whether a context holds a token, which its teardown needs to reset the variable.

    Flask's releases keep it under different names, alone or in a list. Its signals would show the
    teardown too, but a receiver slows every request.
    """
    values = list(vars(context).values())
    items = [item for value in values if type(value) is list for item in value]
    return Token in map(type, values + items)
