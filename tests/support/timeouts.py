"""Ends the hangs that pytest-timeout does not.

It stops its timer at the first failure, for the sake of a debugger. The teardown of an async test that
has timed out would then wait for the hung task forever, so the timer starts again.

A timeout is also only an exception, which a task can swallow and a C extension can delay for good. A
watchdog process therefore aborts a test that outlasts its timeout, and likewise a collection or an exit.
"""

import os
import sys
from pathlib import Path

import pytest
import pytest_timeout

GRACE = 60
"""The most seconds that a test gets after its timeout, to report it."""
WATCHDOG = Path(__file__).with_name("programs") / "watchdog.py"
_SETTINGS = pytest.StashKey()


def pytest_configure(config):
    timeout = pytest_timeout.get_env_settings(config).timeout
    if timeout and os.name == "posix" and not config.option.usepdb:
        # A short --timeout is meant for tests, and not for their collection.
        config.pluginmanager.register(Watchdog(float(config.getini("timeout") or timeout)))


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings):
    item.stash[_SETTINGS] = settings


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node):
    result = yield
    if _SETTINGS in node.stash and not node.config.option.usepdb:
        node.config.hook.pytest_timeout_set_timer(item=node, settings=node.stash[_SETTINGS])
    return result


class Watchdog:
    """Sends each deadline to the watchdog process. The pipe stays open until this process has ended."""

    def __init__(self, timeout):
        self._timeout = timeout
        read_end, self._pipe = os.pipe()
        command = [sys.executable, "-I", str(WATCHDOG), str(os.getpid())]
        streams = [(os.POSIX_SPAWN_DUP2, read_end, 0), (os.POSIX_SPAWN_CLOSE, 1)]
        os.posix_spawn(sys.executable, command, os.environ, file_actions=streams)
        os.close(read_end)

    def _limit(self, timeout, activity):
        seconds = 0 if pytest_timeout.is_debugging() else timeout + min(timeout, GRACE)
        os.write(self._pipe, f"{seconds} {activity!a}\n".encode())

    @pytest.hookimpl(wrapper=True)
    def pytest_collection(self):
        self._limit(self._timeout, "the collection")
        try:
            return (yield)
        finally:
            self._limit(0, "")

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_set_timer(self, item, settings):
        self._limit(settings.timeout, item.nodeid)

    def pytest_runtest_logfinish(self):
        self._limit(0, "")  # A worker may now wait for the others.

    def pytest_enter_pdb(self):
        self._limit(0, "")

    @pytest.hookimpl(wrapper=True)
    def pytest_sessionfinish(self, session):
        self._limit(self._timeout, "the exit")
        result = yield
        if hasattr(session.config, "workerinput"):  # It waits for the others, and xdist ends it.
            self._limit(0, "")
        return result
