"""The API reference shows the defaults that a client of the manual's version has."""

import ast
import inspect
import re
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import get_args

import griffe
import pytest
from fencepost._core.defaults import Defaults, Feature, first_name
from support.defaults import NEWEST

from fencepost import Client
from fencepost.cache import BehindOptions, CacheOptions
from fencepost.election import ElectionOptions
from fencepost.jobs import TaskOptions
from fencepost.likes import LikeOptions
from fencepost.lock import LeaseOptions, LockOptions, SemaphoreOptions

ROOT = Path(__file__).parents[2]
tool = SimpleNamespace(**runpy.run_path(str(ROOT / "tools" / "griffe_options.py")))

CLASSES = [
    BehindOptions,
    CacheOptions,
    ElectionOptions,
    LeaseOptions,
    LikeOptions,
    LockOptions,
    SemaphoreOptions,
    TaskOptions,
]
WITHOUT_AN_OPTIONS_CLASS = {"django_cache", "django_likes", "like_store", "relay", "schedule"}


def shown_defaults(cls):
    file = Path(inspect.getfile(cls))
    extensions = griffe.Extensions(tool.OptionGroups())
    module = griffe.visit(cls.__module__, file, file.read_text("utf-8"), extensions=extensions)
    parameters = module[cls.__name__]["__init__"].parameters
    return {each.name: str(each.default) for each in parameters if each.name != "self"}


def versioned_values(cls):
    return Defaults(tool.VERSION).of(tool.FEATURES[cls.__name__])


def test_every_versioned_feature_is_covered():
    assert first_name(tool.VERSION) == first_name(NEWEST)
    assert set(tool.FEATURES) == {cls.__name__ for cls in CLASSES}
    assert set(get_args(Feature)) - set(tool.FEATURES.values()) == WITHOUT_AN_OPTIONS_CLASS


@pytest.mark.parametrize("cls", CLASSES)
def test_signature_has_the_versioned_values(cls):
    shown = shown_defaults(cls)
    expected = versioned_values(cls)
    assert {name: ast.literal_eval(shown[name]) for name in expected} == expected != {}


@pytest.mark.parametrize(("version", "agrees"), [("1.0", True), (None, False)])
def test_signature_agrees_only_with_a_client_of_that_version(server_url, version, agrees):
    with Client.from_url(server_url, defaults=version) as client:
        options = client.cache("reference").options
    shown = shown_defaults(CacheOptions)
    assert ({name: repr(getattr(options, name)) for name in shown} == shown) is agrees


@pytest.mark.parametrize("cls", [cls for cls in CLASSES if cls.__base__ is object])
def test_docstring_names_the_version_for_each_of_those_options(cls):
    """``help()`` shows the constructor's own defaults."""
    entries = re.split(r"\n\n|\n(?=    \w+: )", inspect.getdoc(cls))
    versioned = "\n".join(entry for entry in entries if '"1.0"' in entry)
    for name in versioned_values(cls):
        assert re.search(rf"^    {name}: |``{name}=", versioned, re.MULTILINE), name
