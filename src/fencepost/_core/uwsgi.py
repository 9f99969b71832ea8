"""What fencepost must know about uWSGI, which loads an application and then forks it from C.

Such a fork copies the interpreter's lock as it is. If another thread holds that lock or waits for it,
the new worker hangs for good. The master also forks whenever it replaces a worker, and offers no hook
before it does. fencepost therefore leaves no thread running in the process that loads the application.
"""

import os
import sys
import threading


def is_loader() -> bool:
    """Return whether uWSGI forks its workers from this process."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):  # A project may have a uwsgi.py.
        return False
    # Mules and spoolers have no worker id either. Without a master, the loader becomes worker 1.
    return uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


def is_loading() -> bool:
    """Return whether the loader is still importing. Its main thread runs no Python code afterwards."""
    return is_loader() and threading.main_thread().ident in sys._current_frames()  # noqa: SLF001


def python() -> str:
    """Return the path of the interpreter. Under uWSGI, ``sys.executable`` may name the server."""
    if "uwsgi" in sys.modules and "python" not in os.path.basename(sys.executable):
        return os.path.join(sys.prefix, "bin", f"python3.{sys.version_info.minor}")
    return sys.executable
