"""Runs each test that uses the ``network`` fixture in new network, mount and process namespaces."""

import os
import re
import subprocess
import sys
from functools import cache, partial

import pytest

from support.network.hosts import Network
from support.process import bytecode
from support.require import require

TIMEOUT = 600
_PARENT = "FENCEPOST_TEST_PARENT_NAMESPACE"
_ISOLATED_SHELL = (
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-ec"),
)


def _namespace():
    return os.readlink("/proc/self/ns/net")


def _run_isolated(script, *arguments, cwd=None):
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    return subprocess.run(
        [*_ISOLATED_SHELL, script, "sh", *arguments],
        env={**env, **bytecode(), "PATH": path, _PARENT: _namespace()},
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT + 60,
        start_new_session=True,  # As for servers, Ctrl-C reaches only pytest.
    )


@cache
def has_namespaces():
    probe = "ip link add type veth; ip link add type bridge; nft add table ip probe"
    try:
        return _run_isolated(probe).returncode == 0
    except OSError:
        return False


def _run_in_child(item):
    require("namespaces", has_namespaces())
    options = ["-q", "-s", "--tb=short", f"--timeout={TIMEOUT}", "-p", "no:cacheprovider"]
    command = [sys.executable, "-m", "pytest", *options, "--basetemp=/run/pytest", item.nodeid]
    # The shell stays as process 1, which reaps orphans and ignores most signals.
    script = 'mount -t tmpfs tmpfs /run; ip link set lo up; "$@"; exit'
    child = _run_isolated(script, *command, cwd=item.config.rootpath)
    if child.returncode:
        pytest.fail(child.stdout, pytrace=False)
    if skipped := re.search(r"^SKIPPED \[1\] \S+ (.*)", child.stdout, re.MULTILINE):
        pytest.skip(skipped[1])
    print(child.stdout)


def pytest_itemcollected(item):
    if "network" in getattr(item, "fixturenames", ()) and _PARENT not in os.environ:
        item.setup = lambda: None  # Only the child needs the fixtures.
        item.runtest = partial(_run_in_child, item)


@pytest.fixture
def network():
    """A private network. Name it as an argument of the test or of one of its fixtures."""
    assert os.environ.get(_PARENT) not in (None, _namespace()), "the test is not isolated"
    network = Network()
    yield network
    network.close()
