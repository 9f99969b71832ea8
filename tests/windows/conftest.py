import contextlib
import os
import sys

import pytest

from windows.console import Program

collect_ignore = [] if sys.platform == "win32" else ["test_commands.py", "test_drivers.py"]


@pytest.fixture
def start(tmp_path, server_url, namespace):
    """A function that starts Python with some arguments and variables, in the test's folder."""
    env = os.environ | {"FENCEPOST_URL": server_url, "FENCEPOST_NAMESPACE": namespace}
    with contextlib.ExitStack() as stack:

        def start(*arguments, **variables):
            program = Program(arguments, tmp_path, env | variables)
            return stack.enter_context(contextlib.closing(program))

        yield start
