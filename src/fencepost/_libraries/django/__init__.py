"""What fencepost must do in a Django site, also if that uses a native client without the integration.

Nothing here imports Django. ``connections`` closes the database connections of code without a request,
and ``late_connections`` those of a loader that outlasts its request. ``request_state`` carries the
active language into another thread. ``own_thread`` keeps a flusher's task out of its caller's
transactions. ``tenants`` finds the tenant of a call. ``undocumented`` holds the private attributes that they use.
"""

import sys
from typing import Any


def loaded(name: str) -> Any:
    """Return a module if the application has imported it and has configured Django, or else None."""
    module = sys.modules.get(name)
    if module is None:
        return None
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return module if settings is not None and settings.configured else None
