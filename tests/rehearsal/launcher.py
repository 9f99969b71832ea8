"""Starts processes by forking an interpreter that has imported the frameworks, but not fencepost.

A rehearsal starts hundreds of processes, whose imports would take most of its CPU time. The fork
server of ``multiprocessing`` does not fit, because its children skip the ``atexit`` hooks.
"""

import contextlib
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys

PRELOADED = """
    asyncpg django.core.management django.core.wsgi django.db.migrations django.db.models django.test
    fastapi flask gunicorn.app.wsgiapp msgspec psycopg redis redis.asyncio sentry_sdk
    sqlalchemy.dialects.postgresql sqlalchemy.ext.asyncio sqlalchemy.orm uvicorn
"""


class Launcher:
    """The client of a fork server. The server and its children end when this process does."""

    def __init__(self, env):
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-P", __file__]
            self._server = subprocess.Popen(command, stdin=theirs, env=env, start_new_session=True)

    def start(self, command, env, folder, files):
        """Start a process group whose descriptors 0, 1, 2 and so on are ``files``.

        Returns:
            A socket that receives the process id and then the exit status. Closing it kills the group.
        """
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            request = json.dumps([command, env, folder]).encode()
            socket.send_fds(self._socket, [request], [file.fileno() for file in (theirs, *files)])
        return ours


def supervise(pid, status):
    """Report a child's id and exit status, and leave nothing of its group running."""
    with contextlib.suppress(OSError):
        os.write(status, b"%d" % pid)
    select.select([status, os.pidfd_open(pid)], [], [])
    os.kill(pid, signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    with contextlib.suppress(OSError):
        os.write(status, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


def serve():
    """Fork a supervisor and a child per request. Only the child returns, with its request."""
    requests = socket.socket(fileno=0)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, 1 << 16, 8)
        if not request:
            sys.exit()
        if not os.fork():
            break
        for descriptor in descriptors:
            os.close(descriptor)
    requests.detach()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    status, *files = descriptors
    if pid := os.fork():
        supervise(pid, status)
    os.setsid()
    os.close(status)
    for number, descriptor in enumerate(files):
        os.dup2(descriptor, number)
        os.close(descriptor)
    return json.loads(request)


def main():
    for name in PRELOADED.split():
        importlib.import_module(name)
    gc.freeze()
    command, env, folder = serve()
    os.chdir(folder)
    os.environ.update(env)
    if command[0] != "-m":
        os.execvp(command[0], command)
    sys.path[:0] = env["PYTHONPATH"].split(os.pathsep)
    sys.argv = command[1:]
    runpy.run_module(command[1], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
