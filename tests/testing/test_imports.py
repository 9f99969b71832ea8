"""Lazy imports, checked in a new interpreter."""

import subprocess
import sys

import fencepost.testing


def run_python(code):
    return subprocess.check_output([sys.executable, "-c", code], text=True).split()


def test_plugin_imports_no_client_or_explorer():
    modules = set(run_python("import sys, fencepost.testing.plugin; print(*sys.modules)"))
    assert not modules & {"redis", "hiredis", "sqlalchemy", "starlette", "rich"}
    assert not modules & {"fencepost.client", "fencepost.testing.explorer"}


def test_every_export_resolves():
    for name in fencepost.testing.__all__:
        assert getattr(fencepost.testing, name).__name__ == name
    assert not hasattr(fencepost.testing, "unknown")
