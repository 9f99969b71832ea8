"""Depth-first search that executes each schedule from the start.

Sleep sets skip schedules that only reorder independent steps (Godefroid, "Partial-Order Methods for
the Verification of Concurrent Systems", 1996, chapter 5). An explored step sleeps in its sibling
branches until a conflicting step runs, so every state is still reached. Two steps conflict if one
writes a key that the other accesses. Scripts declare their keys, and the sandbox verifies the
declarations.
"""

import gc
import time
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

from fencepost._core.script import Call
from fencepost.errors import Refused
from fencepost.testing.explorer import report
from fencepost.testing.explorer.live import Option, Run
from fencepost.testing.explorer.sandbox import Sandbox
from fencepost.testing.scratch import ScratchServer, identity_of, use_server
from fencepost.testing.sim.play import PlayError
from fencepost.testing.sim.scenario import Scenario
from fencepost.testing.sim.world import ServerState, View, restore

_CHECK_BATCH = 64  # Calls per batch of key checks.
_GC_THRESHOLD = 100_000
_MAX_STEPS = 2_000  # Per schedule.


@dataclass(slots=True)
class _Choice:
    """A branching point on the current path."""

    options: dict[str, Option]
    asleep: dict[str, Option]
    taken: str
    switches: int
    tried: dict[str, Option] = field(default_factory=dict)

    def next(self) -> str | None:
        """Return an option that is neither asleep nor explored, if there is one."""
        for action in self.options:
            if action not in self.asleep and action not in self.tried:
                return action
        return None

    def sleepers(self) -> dict[str, Option]:
        """Return the sleep set after the chosen option."""
        taken = self.options[self.taken]
        both = {**self.asleep, **self.tried}
        return {
            action: option
            for action, option in both.items()
            if option.actor != taken.actor and not option.footprint.conflicts_with(taken.footprint)
        }


class KeyChecker:
    """Verifies that scripts access only their declared keys.

    Runs do not use the sandbox. Each enabled call is recorded with the server's state instead, and
    each distinct pair is executed in the sandbox after the run.
    """

    def __init__(self, sandbox: Sandbox, identity: str) -> None:
        self._sandbox, self._identity = sandbox, identity
        self._seen: set[Hashable] = set()
        self._pending: list[tuple[ServerState, Call[Any]]] = []

    def record(self, state: ServerState, call: Call[Any]) -> None:
        """Record that ``call`` can run in ``state``."""
        if call.script is None:  # A plain command names its keys in its arguments.
            return
        key = (state.words, call.script.plain, call.keys, call.args)
        if key not in self._seen:
            self._seen.add(key)
            self._pending.append((state, call))

    def check(self, minimum: int = 1) -> None:
        """Check the recorded calls if there are enough. This overwrites the server's data.

        Raises:
            UndeclaredKey: A script accessed a key that it did not declare.
        """
        if len(self._pending) < minimum:
            return
        pending, self._pending = self._pending, []
        real = ServerState((), int(time.time() * 1000), self._identity, self._identity)
        self._sandbox.run_all(
            [
                (real._replace(words=state.words, policy=state.policy), call)
                for state, call in pending
            ]
        )


class Reexecution:
    """One depth-first search over the schedules of a scenario.

    Args:
        scenario: The actors, faults and checks.
        server: The server, which is flushed before every schedule.
        limit: The maximum number of schedules.
        reduce: Whether to skip schedules that only reorder independent steps.
    """

    def __init__(
        self, scenario: Scenario, server: ScratchServer, limit: int, reduce: bool = True
    ) -> None:
        self.scenario, self.limit = scenario, limit
        self.sandbox = Sandbox(server.port)
        self.key_checker = KeyChecker(self.sandbox, identity_of(server))
        self.reduce = reduce and scenario.preemptions is None
        self._cells = tuple(cell.state for cell in scenario.cells)
        self._path: list[_Choice] = []
        self._final_states: set[Any] = set()

    def search(
        self, endings: bool = False, progress: report.ProgressCallback | None = None
    ) -> report.Report:
        """Run all schedules."""
        schedules, finding = 0, None
        reporter = report.ProgressReporter(progress, "re-execution", self.limit)
        thresholds = gc.get_threshold()
        # Runs create many small objects and few cycles.
        gc.set_threshold(_GC_THRESHOLD, *thresholds[1:])
        preemptions = self.scenario.preemptions
        bounds = [] if preemptions is None else [f"at most {preemptions} preemptions"]
        try:
            while True:
                finding = self._run(endings)
                schedules += 1
                ended = finding is not None or not self._backtrack()
                if reporter.due(ended):
                    untried = sum(choice.next() is not None for choice in self._path)
                    reporter.report(schedules=schedules, frontier=untried)
                if ended:
                    break
                if schedules >= self.limit:
                    bounds.append(f"at most {self.limit:,} schedules")
                    break
            self.key_checker.check()
            if finding is not None:
                finding = report.shortest_finding(finding.schedule.split(), self.follow)
        finally:
            gc.set_threshold(*thresholds)
            restore(self.scenario.cells, self._cells)
        return report.Report(
            search="re-execution",
            schedules=schedules,
            asked=self.sandbox.calls,
            bounded_by=", ".join(bounds),
            is_cut_short=not ended,
            seconds=reporter.seconds,
            finding=finding,
            endings=frozenset(self._final_states),
        )

    def _begin(self) -> Run:
        restore(self.scenario.cells, self._cells)
        return Run(self.scenario, self.sandbox)

    def _run(self, endings: bool) -> report.Finding | None:
        run = self._begin()
        try:
            for choice in self._path:
                run.take(choice.options[choice.taken])
            return self._extend(run, endings)
        finally:
            run.close()
            self.key_checker.check(_CHECK_BATCH)

    def _extend(self, run: Run, endings: bool) -> report.Finding | None:
        """Extend the current path until the run ends, and check each new state."""
        while True:
            options = run.options()
            if message := self._check(run, bool(options)):
                return self._finding(run, message)
            if run.ended and endings:
                self._final_states.add(report.ending_of(run.view()))
            for option in options:
                if option.target is None:
                    for call in option.requests:
                        self.key_checker.record(run.read(), call)
            choice = self._choose({option.action: option for option in options})
            if choice is None:
                message = run.heal() if run.ended else ""
                return self._finding(run, message) if message else None
            self._path.append(choice)
            if len(self._path) > _MAX_STEPS:
                raise Refused(
                    f"a run has not ended after {_MAX_STEPS:,} steps; bound the protocol's loops "
                    "or use the graph search"
                )
            run.take(choice.options[choice.taken])

    def _finding(self, run: Run, message: str) -> report.Finding:
        return report.Finding(message, " ".join(point.taken for point in self._path), run.view())

    def _choose(self, options: dict[str, Option]) -> _Choice | None:
        last = self._path[-1] if self._path else None
        asleep = last.sleepers() if last is not None and self.reduce else {}
        switches, bound = last.switches if last else 0, self.scenario.preemptions
        if last is not None and bound is not None and switches >= bound:
            actor, events = last.options[last.taken].actor, self.scenario.environment
            if own := {key: option for key, option in options.items() if option.actor == actor}:
                options = own | {
                    key: event for key, event in options.items() if event.actor in events
                }
        choice = _Choice(options, asleep, "", switches)
        action = choice.next()
        if action is None:
            return None
        self._select(choice, action)
        return choice

    def _select(self, choice: _Choice, action: str) -> None:
        choice.taken = action
        if self.scenario.preemptions is None:
            return
        # The choice is either the last one on the path or about to be appended.
        depth = len(self._path) - (bool(self._path) and self._path[-1] is choice)
        if depth:
            last = self._path[depth - 1]
            actor = last.options[last.taken].actor
            runnable = any(option.actor == actor for option in choice.options.values())
            preempts = choice.options[action].actor != actor and runnable
            choice.switches = last.switches + (
                preempts and choice.options[action].actor not in self.scenario.environment
            )

    def _backtrack(self) -> bool:
        """Move to the deepest choice with an unexplored option. Return False if none is left."""
        while self._path:
            choice = self._path[-1]
            choice.tried[choice.taken] = choice.options[choice.taken]
            action = choice.next()
            if action is not None:
                self._select(choice, action)
                return True
            self._path.pop()
        return False

    def _check(self, run: Run, enabled: bool) -> str:
        if run.violation:
            return run.violation
        scenario = self.scenario
        if scenario.invariant is not None and (violation := scenario.invariant(run.view())):
            return violation
        if run.ended:
            if scenario.final is not None and (violation := scenario.final(run.view())):
                return violation
        elif not enabled:
            return f"deadlock: {run.waiting()}"
        return ""

    def follow(self, actions: list[str], strict: bool) -> tuple[list[str], str, View]:
        """Run a schedule until it ends or a check fails.

        Args:
            actions: The schedule entries.
            strict: Raise ``PlayError`` for an entry that is not enabled, instead of skipping it.

        Returns:
            The executed entries, the violation or an empty string, and the last state.
        """
        run, executed = self._begin(), list[str]()
        try:
            for action in actions:
                options = {option.action: option for option in run.options()}
                if message := self._check(run, bool(options)):
                    return executed, message, run.view()
                option = options.get(action)
                if option is not None:
                    run.take(option)
                    executed.append(action)
                elif strict:
                    enabled = ", ".join(options) or "none"
                    raise PlayError(f"{action} cannot run next; enabled steps: {enabled}")
            message, view = self._check(run, bool(run.options())), run.view()
            if not message and run.ended:
                message = run.heal()
            return executed, message, view
        finally:
            run.close()


def reexecute(
    scenario: Scenario,
    *,
    server: ScratchServer | str | None = None,
    limit: int = 100_000,
    reduce: bool = True,
    endings: bool = False,
    progress: report.ProgressCallback | None = None,
) -> report.Report:
    """Run every interleaving of a scenario, executing each schedule from the start.

    Use this instead of ``explore`` for protocols that spawn tasks, use a real database or need
    unmodified scripts. Recovery (``heal``) is checked only after all actors have finished.

    Args:
        scenario: The actors, faults and checks. Its ``reset`` must restore any external state.
        server: A ``ScratchServer``, the URL of an empty server, or None for a temporary one.
        limit: The maximum number of schedules.
        reduce: Whether to skip schedules that only reorder independent steps.
        endings: Whether to collect the final states in ``report.endings``.
        progress: Called with a ``Progress`` a few times per second and at the end.

    Returns:
        A report. Call its ``check()`` to raise an error for a violation.

    Raises:
        Refused: An event needs a simulated server, a run does not end, or the server is not empty.
        PlayError: The actors are not deterministic.
    """
    with use_server(server) as scratch:
        return Reexecution(scenario, scratch, limit, reduce).search(endings, progress)
