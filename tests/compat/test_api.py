"""Programs written against a release keep working."""

import importlib
import inspect
import json
import logging
import pickle
import pkgutil
import re
import subprocess
import sys
import tomllib
import typing
from pathlib import Path

import pytest

from compat.surface import check_calls, describe_commands, parameters, set_up_django
from fencepost.likes import CacheUsage
from support.releases import ALL_RELEASES

HERE = Path(__file__).parent


def recorded_api(version):
    return json.loads((HERE / f"v{version}" / "api.json").read_text())


def has_attribute(cls, name):
    if hasattr(cls, name) or name in dir(cls):
        return True
    bases = (base for base in cls.__mro__ if base.__module__.startswith("fencepost"))
    return any(re.search(rf"self\.{name}\b", inspect.getsource(base)) for base in bases)


def test_exported_names_accept_the_same_calls():
    """Django's models need settings, and therefore a process of their own."""
    subprocess.run([sys.executable, "-m", "compat.test_api"], cwd=HERE.parent, check=True)


def check_exports(version):
    broken = []
    for paths, members in recorded_api(version)["exports"].items():
        value, *aliases = map(pkgutil.resolve_name, paths.split())
        assert all(alias is value for alias in aliases), paths
        for name, recorded in members.items():
            if recorded is None and has_attribute(value, name):
                continue
            try:
                member = getattr(value, name) if name else value
                if recorded is not None:
                    check_calls(member, recorded)
            except (AttributeError, TypeError) as error:
                broken.append(f"{version}: {paths.split()[0]}.{name}: {error}")
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    "changed",
    [lambda a: 0, lambda a, b: 0, lambda b=0, a=0: 0, lambda a, c=0: 0, lambda a, *, b=0: 0],
    ids=["removed", "now_required", "reordered", "renamed", "now_keyword_only"],
)
def test_control_incompatible_signatures_are_detected(changed):
    recorded = parameters(lambda a, b=0: 0)
    check_calls(lambda a, b=0, added=0: 0, recorded)
    with pytest.raises(TypeError):
        check_calls(changed, recorded)


@pytest.mark.parametrize("version", ALL_RELEASES)
def test_commands_keep_their_options(version):
    current = describe_commands()
    for command, offered in recorded_api(version)["commands"].items():
        assert set(offered.split()) <= set(current[command].split()), command


def test_old_module_paths_give_the_moved_modules_in_a_fresh_process():
    program = """
from importlib import import_module
import fencepost._moved
for old, new in fencepost._moved.MOVED_MODULES.items():
    parent, _, child = old.rpartition(".")
    assert hasattr(__import__(parent, fromlist=[child]), child), old
    assert import_module(old) is import_module(new), old
assert callable(fencepost.testing.explore)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_moved_class_has_a_released_path_in_pickles_and_keeps_its_annotations():
    assert pickle.dumps(CacheUsage, 0).startswith(b"cfencepost.likes\nCacheUsage\n")
    assert typing.get_type_hints(CacheUsage)["items"] is int


@pytest.mark.parametrize(
    "module",
    [
        "_core.observe",
        "journal.protocol",
        "testing.environment",
        "testing.linearizability",
        "wire.address",
        "wire.sentinel",
        "wire.slots",
    ],
)
def test_documented_modules_can_be_imported(module):
    assert importlib.import_module(f"fencepost.{module}").__file__


def test_entry_points_and_loggers_keep_their_names():
    project = tomllib.loads((HERE.parents[1] / "pyproject.toml").read_text())["project"]
    assert project["scripts"]["fencepost"] == "fencepost.cli:main"
    assert project["entry-points"]["pytest11"]["fencepost"] == "fencepost.testing.plugin"
    importlib.import_module("fencepost.campus.app")
    loggers = {f"fencepost.{name}" for name in ("cache", "campus", "jobs", "likes", "wire")}
    assert loggers <= set(logging.root.manager.loggerDict)


if __name__ == "__main__":
    set_up_django()
    for released in ALL_RELEASES:
        check_exports(released)
