"""The private attributes of Flask. Check this module when Flask is updated."""

import sys
from typing import Any


def live_app_context() -> Any:
    """Return Flask's current application context if its teardown is still to come, or else None."""
    variable = getattr(sys.modules.get("flask.globals"), "_cv_app", None)
    context = None if variable is None else variable.get(None)
    # A background load has a copy of the variable, which outlasts the request.
    return context if getattr(context, "_cv_tokens", True) else None
