"""Abort the parent process if it misses a deadline. ``support.timeouts`` starts this program.

Each input line is a number of seconds and an activity, and replaces the deadline. 0 means no limit.
"""

import os
import queue
import signal
import sys
import threading
from contextlib import suppress

lazy import psutil

CLEANUP = 3
"""The seconds in which the reaper of the test servers can remove their folders."""


def read_lines(lines):
    for line in sys.stdin:
        lines.put(line)
    lines.put(None)


def abort(pid):
    """End a process with SIGABRT, which makes pytest print the stacks of all its threads."""
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        children = [each for each in process.children(recursive=True) if each.pid != os.getpid()]
        process.send_signal(signal.SIGABRT)
        with suppress(psutil.NoSuchProcess):
            process.resume()  # A stopped process handles no signal.
        # A fork would keep a worker's pipe open, so xdist would not notice the worker's end.
        for child in psutil.wait_procs(children, timeout=CLEANUP)[1]:
            with suppress(psutil.Error):
                child.kill()


def main(parent):
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The end of the input ends this program.
    lines = queue.SimpleQueue()
    threading.Thread(target=read_lines, args=[lines], daemon=True).start()
    seconds, activity = 0.0, ""
    try:
        while line := lines.get(timeout=seconds or None):
            limit, activity = line.rstrip().split(" ", 1)
            seconds = float(limit)
    except queue.Empty:
        print(f"\nAborting {activity}, which has hung for {seconds:g} s", file=sys.stderr)
        if os.getppid() == parent:  # Otherwise it has crashed, and a fork has kept the input open.
            abort(parent)
        os._exit(0)  # The reader may still hold the lock of the input.


if __name__ == "__main__":
    main(int(sys.argv[1]))
