"""Explore a scenario as a state graph, or replay one of its schedules."""

import dataclasses
import importlib.util
import inspect
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from fencepost._serialization.hints import lazy_signature, resolve_hints
from fencepost.errors import Refused
from fencepost.testing.explorer import report
from fencepost.testing.explorer.engine import Engine
from fencepost.testing.explorer.graph import Graph
from fencepost.testing.explorer.reexecute import Reexecution
from fencepost.testing.explorer.sandbox import Sandbox
from fencepost.testing.scratch import ScratchServer, use_server
from fencepost.testing.sim.scenario import Scenario
from fencepost.testing.sim.world import View, restoring


@dataclass(frozen=True, slots=True)
class Replayed:
    """The result of ``replay``.

    Args:
        schedule: The executed steps, with ``actor.*`` expanded.
        violation: The message of the failed check, or an empty string.
        view: The server's state and the actors' results after the last step.
    """

    schedule: str
    violation: str
    view: View

    def check(self) -> Replayed:
        """Raise ``Found`` if the schedule led to a violation. Otherwise return this object."""
        __tracebackhide__ = True
        if self.violation:
            raise report.Found(str(report.Finding(self.violation, self.schedule, self.view)))
        return self


def explore(
    scenario: Scenario,
    *,
    server: ScratchServer | str | None = None,
    limit: int = 400_000,
    walks: int = 0,
    seed: int = 0,
    endings: bool = False,
    progress: report.ProgressCallback | None = None,
) -> report.Report:
    """Run a scenario in every interleaving and report the shortest one that fails a check.

    The search visits each combined state of the server, the cells and the actors once.

    Args:
        scenario: The actors, faults and checks.
        server: A ``ScratchServer`` or the URL of an empty server. By default a temporary server is
            started for this call.
        limit: The maximum number of states.
        walks: The number of random schedules to run if the search was incomplete.
        seed: The random seed for ``walks``.
        endings: Whether to collect the final states in ``report.endings``.
        progress: Called with a ``Progress`` a few times per second and at the end. An exception
            from it stops the search.

    Returns:
        A report. Call its ``check()`` to raise an error for a violation.

    Raises:
        UndeclaredKey: A script accessed a key that is not in its ``KEYS``.
        Refused: The server is not empty.
    """
    with use_server(server) as scratch, restoring(scenario.cells):
        graph = Graph(Engine(scenario, Sandbox(scratch.port)), limit)
        result = graph.search(endings, progress)
        if result.finding is not None or not walks or result.complete:
            return result
        return _random_walks(graph, result, walks, seed, progress)


def _random_walks(
    graph: Graph,
    base: report.Report,
    walks: int,
    seed: int,
    progress: report.ProgressCallback | None,
) -> report.Report:
    rng, finding, done = random.Random(seed), None, 0
    reporter = report.ProgressReporter(progress, "walks", walks)
    while done < walks and finding is None:
        done += 1
        if reporter.due(done == walks):
            reporter.report(schedules=done)
        actions, message = graph.walk(rng)
        if message:
            finding = report.shortest_finding(actions, graph.follow)
    return dataclasses.replace(
        base,
        search="graph, then walks",
        schedules=done,
        transitions=graph.transitions,
        bounded_by=f"{base.bounded_by}; then {done:,} random walks, seed {seed}",
        is_cut_short=base.is_cut_short and base.states <= graph.limit,  # No run terminates.
        seconds=base.seconds + reporter.seconds,
        asked=graph.engine.sandbox.calls,
        finding=finding,
    )


def replay(
    scenario: Scenario,
    schedule: str,
    *,
    server: ScratchServer | str | None = None,
    live: bool = False,
) -> Replayed:
    """Run a single schedule, such as the one that a report printed.

    Args:
        scenario: The actors, faults and checks.
        schedule: Space-separated ``actor.step`` entries, in the syntax of ``Play``.
        server: A ``ScratchServer``, the URL of an empty server, or None for a temporary one.
        live: Run without the sandbox, as ``reexecute`` does. This mode does not accept ``actor.*``.

    Returns:
        The resulting state. Call its ``check()`` to raise an error for a violation.

    Raises:
        PlayError: The schedule names a step that cannot run next.
    """
    with use_server(server) as scratch, restoring(scenario.cells):
        if live:
            follow = Reexecution(scenario, scratch, limit=1).follow
        else:
            follow = Graph(Engine(scenario, Sandbox(scratch.port)), limit=0).follow
        executed, violation, view = follow(schedule.split(), strict=True)
    return Replayed(" ".join(executed), violation, view)


# -- Discover the scenarios in a Python file for `fencepost explore`.
#
# If the file defines a `SCENARIOS` dict, only its entries are used. Otherwise the scenarios are its
# top-level `Scenario` objects, and its public functions that require no arguments and are annotated
# to return `Scenario`.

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
    try:
        signature.bind()
    except TypeError:  # It requires an argument.
        return False
    written = getattr(signature.return_annotation, "__forward_arg__", signature.return_annotation)
    return written == "Scenario" or resolve_hints(function).get("return") is Scenario
