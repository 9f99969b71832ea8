"""On Windows, the package and its pytest plugin load, and every feature names WSL."""

import subprocess
import sys

# Other libraries load first, because they would look for the modules that only Windows has.
PROGRAM = """
import asyncio, concurrent.futures.thread, os, select, socket, ssl, sys, time, uuid, zoneinfo
import click, django.db.models, hiredis, msgspec, pytest, rich.console, sqlalchemy.orm
del os.fork, os.register_at_fork, select.poll, socket.AF_UNIX
for name in [name for name in dir(time) if name.lower().startswith("clock_")]:
    delattr(time, name)
sys.modules.update(fcntl=None, resource=None)
sys.platform = "win32"

import fencepost.testing.plugin
from fencepost import Unavailable
for statement in sys.argv[1:]:
    with pytest.raises(ImportError, match="WSL"):
        exec(statement)
"""
FIRST_STEPS = [
    "from fencepost import Client",
    "from fencepost import AsyncQuorum",
    "from fencepost.cache import Cache",
    "from fencepost.cli import main",
    "from fencepost.likes import SqlLikes",
    "from fencepost.local import LocalCache",
    "import fencepost.election",
    "import fencepost.integrations.django",
]


def test_plugin_loads_and_features_name_wsl():
    command = [sys.executable, "-c", PROGRAM, *FIRST_STEPS]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
