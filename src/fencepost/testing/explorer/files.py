"""Discover the scenarios in a Python file for ``fencepost explore``.

If the file defines a ``SCENARIOS`` dict, only its entries are used. Otherwise the scenarios are its
top-level ``Scenario`` objects, and its public functions that require no arguments and are annotated
to return ``Scenario``.
"""

from __future__ import annotations

import importlib.util
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from fencepost._core.serialization.hints import lazy_signature
from fencepost.errors import Refused
from fencepost.testing.sim.scenario import Scenario

ScenarioFactory = Callable[[], Scenario]


def load(path: Path) -> dict[str, ScenarioFactory]:
    """Execute a Python file and return its scenario factories in definition order.

    The file's directory is put first on ``sys.path``.

    Raises:
        Refused: The path is not a Python file, or the file defines no scenario.
    """
    spec = importlib.util.spec_from_file_location(path.stem, path)
    if spec is None or spec.loader is None or not path.is_file():
        raise Refused(f"{path} is not a Python file")
    sys.path.insert(0, str(path.resolve().parent))
    module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    found = dict(_scenarios(module))
    if not found:
        raise Refused(
            f"{path} defines no scenario; add a Scenario variable or a function annotated '-> Scenario'"
        )
    return found


def _scenarios(module: ModuleType) -> Iterator[tuple[str, ScenarioFactory]]:
    named: Mapping[str, Any] | None = getattr(module, "SCENARIOS", None)
    for name, value in (vars(module) if named is None else named).items():
        if isinstance(value, Scenario):
            yield name, partial(_constant, value)
        elif inspect.isfunction(value) and (named is not None or _is_factory(value, module)):
            yield name, value


def _constant(scenario: Scenario) -> Scenario:
    return scenario


def _is_factory(function: Callable[..., Any], module: ModuleType) -> bool:
    if function.__module__ != module.__name__ or function.__name__.startswith("_"):
        return False
    signature = lazy_signature(function)
    optional = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    needed = [
        parameter
        for parameter in signature.parameters.values()
        if parameter.default is parameter.empty and parameter.kind not in optional
    ]
    return not needed and signature.return_annotation in (Scenario, "Scenario")
