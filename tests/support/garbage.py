"""Runs garbage collections between tests, where they cannot fail one.

A full collection stops every thread. On a busy machine it can outlast a call timeout or a lease, and
would then fail whichever test happened to be running.

Python 3.11 also starts collections inside allocations, such as that of an object's ``__dict__``. A
callback, which Hypothesis installs, or a finalizer can then switch to a thread that allocates the same
``__dict__``. The two share their values, and the process crashes. Threads meet this when they first
compile one SQLAlchemy statement. On that version, only a test that allocates much is interrupted.
"""

import gc
import sys

import pytest

NEVER = 2**30
YOUNG_COLLECTIONS = 100  # Between two full ones.
COLLECTS_IN_ALLOCATIONS = sys.version_info < (3, 12)
MANY_OBJECTS = 100_000


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()  # It would take a third of the time to collect the tests.
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish():
    gc.collect()
    gc.freeze()  # Later collections need not scan thousands of test items.
    young, middle, _ = gc.get_threshold()
    if COLLECTS_IN_ALLOCATIONS:
        gc.set_threshold(MANY_OBJECTS, 1, NEVER)  # The middle generation stays small.
    else:
        gc.set_threshold(young, middle, NEVER)


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown():
    if gc.get_count()[2] >= YOUNG_COLLECTIONS:
        gc.collect()
        gc.freeze()  # The survivors add up, until one collection would take seconds.
    elif COLLECTS_IN_ALLOCATIONS:
        gc.collect(1)
