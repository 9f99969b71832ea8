"""Limits the teardown of a test that has failed.

pytest-timeout stops its timer at the first failure, for the sake of a debugger. The teardown of an async
test that has timed out then waits for the hung task forever.
"""

import pytest

_SETTINGS = pytest.StashKey()


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings):
    item.stash[_SETTINGS] = settings


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node):
    result = yield
    if _SETTINGS in node.stash and not node.config.option.usepdb:
        node.config.hook.pytest_timeout_set_timer(item=node, settings=node.stash[_SETTINGS])
    return result
