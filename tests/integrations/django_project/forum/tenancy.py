"""Where a middleware can keep its tenant."""

import threading
from contextvars import ContextVar

state = threading.local()
variable = ContextVar("tenant", default="public")
