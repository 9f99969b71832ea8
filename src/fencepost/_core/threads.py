"""Run one call in a thread that its caller can leave behind."""

import threading
from collections.abc import Callable
from concurrent.futures import Future

from fencepost._core import uwsgi


def try_start(name: str, function: Callable[[], object]) -> bool:
    """Call a function in a daemon thread. Return False if this process cannot have one."""
    if uwsgi.is_loading():
        return False
    try:
        threading.Thread(target=function, name=name, daemon=True).start()
    except RuntimeError:
        return False
    return True


def settle[T](future: Future[T], function: Callable[[], T]) -> None:
    """Call a function, and give its result or its exception to ``future``."""
    try:
        future.set_result(function())
    except BaseException as error:
        future.set_exception(error)
