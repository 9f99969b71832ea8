"""An application with healthy and misbehaving tasks, for ``fencepost jobs work``.

Hooks and tasks record their progress as empty files in the working directory.
"""

import asyncio
import atexit
import contextlib
import ctypes
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

from fencepost import Client
from fencepost.jobs import Backoff, this_job

client = Client.from_url(os.environ["FENCEPOST_URL"], namespace=os.environ["NAMESPACE"])
queue = client.jobs("q")
leaked = []


def mark(name, pid=None):
    Path(f"{name}-{pid or os.getpid()}").touch()


@queue.on_startup
def start():
    if Path("broken").exists():
        mark("failed")
        raise RuntimeError("cannot start")
    if Path("with_helper").exists():
        mark("helper", subprocess.Popen(["sleep", "600"]).pid)
    mark("started")


queue.on_shutdown(lambda: mark("stopped"))


@queue.job(retries=0)
def healthy(seconds: float = 0):
    time.sleep(seconds)
    return os.getpid()


@queue.job(retries=0)
def leaks():
    leaked.append(b"x" * 150_000_000)
    return os.getpid()


@queue.job(backoff=Backoff(0))
def crashes(code: int):
    os.kill(os.getpid(), signal.SIGKILL) if code < 0 else os._exit(code)


@queue.job(time_limit=0.2, retries=0)
def hangs():
    time.sleep(3600)


@queue.job(time_limit=0.2, retries=0)
async def holds_the_gil():
    re.match("(a+)+$", "a" * 100 + "b")


@queue.job()
def waits(with_child: bool = False):
    mark("waiting", subprocess.Popen(["sleep", "600"]).pid if with_child else None)
    while not Path("go").exists():
        time.sleep(0.01)


@queue.job()
async def blocks_the_loop():
    waits()


@queue.job()
def sees_a_renewal():
    job = this_job()
    first = job.ends
    while job.ends == first:
        time.sleep(0.01)
    return job.fence > 0, dict(job.headers)


@queue.job(retries=0)
async def forks():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    child.start()
    child.terminate()
    child.join()
    if (pid := os.fork()) == 0:
        sys.exit(5)
    return child.exitcode, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@queue.middleware
def track_errors(job):
    try:
        yield
    except TimeoutError:
        mark("tracked")
        atexit.register(mark, "exported")
        raise


if Path("with_dead_hook").exists():
    queue.on_dead(lambda job: mark(f"dead_{job.task}"))


def call_supplier():
    try:
        while True:
            with contextlib.suppress(Exception):
                os.read(os.pipe()[0], 1)
    finally:
        mark("unwound")


@queue.job(time_limit=1, retries=0)
def sync_hang():
    call_supplier()


@queue.job(time_limit=1, retries=0)
async def blocking_hang():
    call_supplier()


@queue.job(time_limit=1, retries=0)
def native_hang():
    deadlock(depth=70)  # The whole stack is too long to be stored.


def deadlock(depth):
    if depth:
        deadlock(depth - 1)
    libc, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(128)
    for _ in range(2):  # This deadlocks with the GIL, and ignores signals.
        libc.pthread_mutex_lock(mutex)


@queue.job(time_limit=1, retries=0)
async def stubborn_hang():
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)


@queue.job(retries=0)
def starts_a_daemon(ending: str):
    command = ["sh", "-c", "sleep 600 >/dev/null & echo $!"]
    mark(ending, int(subprocess.check_output(command, start_new_session=True)))
    {"returns": int, "raises": sys.exit, "crashes": lambda: crashes(-1), "waits": waits}[ending]()


@queue.job()
def sends_a_job():
    healthy.send()


if Path("outbox.db").exists():
    from sqlalchemy import create_engine

    from fencepost.jobs.outbox import Relay

    relay = Relay(client, create_engine("sqlite:///outbox.db"), every=0.05)
