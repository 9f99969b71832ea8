"""Replace time.sleep under libfaketime, which breaks the clock_nanosleep call that it uses."""

from __future__ import annotations

import threading
import time


def _sleep(seconds: float) -> None:
    threading.Event().wait(seconds)


time.sleep = _sleep
