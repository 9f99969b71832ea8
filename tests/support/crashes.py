"""Fails a run in which a worker has crashed, and adds the worker's stacks to its test's failure.

Otherwise they are printed in the middle of the run, and a log that keeps only its end loses them.
"""

import faulthandler

import pytest

from support.shared_folders import run_folder

_CRASHED = pytest.StashKey()


def _stacks_of(worker):
    return run_folder() / "crash-{testrunuid}-{workerid}.txt".format_map(worker.workerinput)


@pytest.hookimpl(trylast=True)  # pytest sends the stacks to stderr first.
def pytest_configure(config):
    if hasattr(config, "workerinput"):
        file = _stacks_of(config).open("w")
        faulthandler.enable(file)
        config.add_cleanup(file.close)


@pytest.hookimpl(optionalhook=True)
def pytest_handlecrashitem(report):
    report.longrepr += "\n" + _describe_end(report.node)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node, error):
    if error:
        node.config.stash[_CRASHED] = node


def pytest_sessionfinish(session):
    """xdist reports only a crash inside a test. After one in the collection, it may run nothing."""
    worker = session.config.stash.get(_CRASHED, None)
    has_no_failure = session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
    if worker is not None and has_no_failure:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
        print(f"\nA worker has crashed outside a test.\n{_describe_end(worker)}")


def _describe_end(worker):
    file = _stacks_of(worker)
    return (file.exists() and file.read_text()) or "It left no stacks, so it exited or was killed."
