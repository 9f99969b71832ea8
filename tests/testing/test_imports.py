"""Lazy imports and old module paths, each checked in a new interpreter."""

import subprocess
import sys

import pytest

import fencepost.testing


def run_python(code):
    return subprocess.check_output([sys.executable, "-c", code], text=True).split()


def test_plugin_imports_no_client_or_explorer():
    modules = set(run_python("import sys, fencepost.testing.plugin; print(*sys.modules)"))
    assert not modules & {"redis", "hiredis", "sqlalchemy", "starlette", "rich"}
    assert not modules & {"fencepost.client", "fencepost.testing.explorer"}


@pytest.mark.parametrize("order", [1, -1], ids=["module first", "function first"])
def test_old_module_paths_do_not_shadow_functions(order):
    imports = [
        "from fencepost.testing.explore import replay; import fencepost.testing.reexecute",
        "from fencepost.testing import explore, reexecute",
    ]
    show = (
        "t = fencepost.testing; "
        "print(t.explore.__name__, t.reexecute.__name__, t.environment.tick.__name__)"
    )
    assert run_python("\n".join([*imports[::order], show])) == ["explore", "reexecute", "tick"]


def test_every_export_resolves():
    for name in fencepost.testing.__all__:
        assert getattr(fencepost.testing, name).__name__ == name
    assert not hasattr(fencepost.testing, "unknown")
