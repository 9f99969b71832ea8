"""Adds the stacks of a crashed worker to its test's failure.

Otherwise they are printed in the middle of the run, and a log that keeps only its end loses them.
"""

import faulthandler

import pytest

from support.shared_folders import run_folder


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
    stacks = _stacks_of(report.node).read_text()
    report.longrepr += "\n" + (stacks or "It left no stacks, so it exited or was killed.")
