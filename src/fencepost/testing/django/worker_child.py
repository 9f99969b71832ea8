"""The program that ``fencepost_worker --processes`` starts for each child during a test.

A child reads the settings again, so it first enters the same isolations as the test's process.
It never leaves them, because that would delete the test's keys.
"""

# ruff: noqa: SLF001

import json
import os
import runpy
import sys

from django.conf import settings

from fencepost.testing.django import _CHILD_VARIABLE, Isolation

if __name__ == "__main__":
    sys.path[:] = json.loads(sys.argv[1])  # The settings may need it.
    addresses, isolations = json.loads(os.environ[_CHILD_VARIABLE])
    for alias, config in settings.DATABASES.items():
        config.update(addresses.get(alias, {}))
    for address, databases in isolations:
        Isolation()._enter(address, databases)
    runpy.run_module("fencepost.integrations.django.worker_child", run_name="__main__")
