"""The state of a middleware that keeps its tenant in the thread."""

import threading

state = threading.local()
