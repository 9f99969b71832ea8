"""A small parent of each child, which kills whatever the child leaves behind.

On Linux it is a subreaper, so it inherits every orphaned descendant, even one in its own session. It
also outlives both a crashed child and a killed supervisor. Elsewhere it kills the child's process
group. It exits with the child's status.

This file runs as a script. It uses only the standard library, so that the process stays small.
"""

import contextlib
import os
import resource
import signal
import sys
from pathlib import Path

KILL_SIGNAL = signal.SIGUSR1
"""Makes the reaper kill the child and all of its descendants."""
TIME_LIMIT_SIGNAL = signal.SIGVTALRM
"""Interrupts the child's handler. Applications rarely use this signal themselves."""
_LISTS_CHILDREN = Path("/proc/thread-self/children").exists()
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


def signal_on_parent_death(number: int) -> None:
    """On Linux, make the kernel send a signal to this process when its parent dies."""
    _prctl(_PR_SET_PDEATHSIG, number)


def _prctl(option: int, value: int) -> None:
    with contextlib.suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def read_proc(path: str) -> bytes:
    """Return a file below ``/proc``, or nothing if its process has ended."""
    try:
        with open(f"/proc/{path}", "rb", buffering=0) as file:  # Path is slower.
            return file.read()
    except OSError:
        return b""


def children_of(pid: int) -> set[int]:
    """Return the direct children of a process. Without ``/proc``, the set is empty."""
    if _LISTS_CHILDREN:
        threads = Path(f"/proc/{pid}/task").iterdir()
        lists = (read_proc(f"{pid}/task/{thread.name}/children") for thread in threads)
        return set(map(int, b" ".join(lists).split()))
    return {
        int(path.name)
        for path in Path("/proc").glob("[0-9]*")
        if read_proc(f"{path.name}/stat").rpartition(b")")[2].split()[1:2] == [b"%d" % pid]
    }


def children_and_siblings() -> set[int]:
    """In a child, return its own children and those of its reaper."""
    parent = os.getppid()
    if _LISTS_CHILDREN:
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # This reaps nothing.
        except ChildProcessError:  # There are no children, and the reaper has only one thread.
            return set(map(int, read_proc(f"{parent}/task/{parent}/children").split()))
    return children_of(os.getpid()) | children_of(parent)


def _wait_for_exit(child: int, signals: set[signal.Signals]) -> int:
    while True:
        number = signal.sigwait(signals)
        if number == KILL_SIGNAL:
            os.kill(child, signal.SIGKILL)
        elif number == TIME_LIMIT_SIGNAL:
            os.kill(child, number)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                return os.waitstatus_to_exitcode(ended[1])


def _kill_descendants(child: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(child, signal.SIGKILL)
    seen: set[int] = set()
    while orphans := children_of(os.getpid()) - seen:  # Each round inherits the next generation.
        seen |= orphans
        for pid in orphans:
            with contextlib.suppress(PermissionError):  # It runs as another user.
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


def _main(command: list[str]) -> None:
    # systemd sends SIGTERM to every process of a service, but the supervisor controls the shutdown.
    signals = {signal.SIGTERM, signal.SIGHUP, signal.SIGINT}
    signals |= {KILL_SIGNAL, TIME_LIMIT_SIGNAL, signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, lambda *_: None)  # Some systems discard it without a handler.
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    signal_on_parent_death(KILL_SIGNAL)
    child = os.posix_spawnp(command[0], command, os.environ, setpgroup=0, setsigmask=())
    os.close(int(command[-1]))  # This is the child's socket.
    code = _wait_for_exit(child, signals)
    _kill_descendants(child)
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with contextlib.suppress(OSError):  # SIGKILL has no handler to reset.
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    sys.exit(code)


if __name__ == "__main__":
    _main(sys.argv[1:])
