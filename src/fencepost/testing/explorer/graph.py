"""Breadth-first search over the states of a scenario.

Each state is visited once, and the first violation found has a shortest schedule.
"""

import gc
import random
from collections import deque
from collections.abc import Sized
from typing import Any

from fencepost.testing.explorer import report
from fencepost.testing.explorer.engine import Engine
from fencepost.testing.sim.play import PlayError
from fencepost.testing.sim.world import View

# A node is a flat tuple of integers, because a search creates millions of them. It holds the ids of
# the server and cell states, the number of faults left, a preemption field, and then one state id per
# actor. The preemption field packs the number of preemptions with the last actor that ran.
Node = tuple[int, ...]
_SERVER, _CELLS, _FAULTS, _PREEMPTIONS, _ACTORS = range(5)


class Graph:
    """One search over an engine's transitions, which stops after ``limit`` states."""

    def __init__(self, engine: Engine, limit: int) -> None:
        self.engine = engine
        self.limit = limit
        self.states = engine.actors.states
        self.first: Node = (
            engine.initial_server,
            engine.initial_cells,
            engine.scenario.faults.times,
            0,
            *engine.initial_actors,
        )
        self._bound = engine.scenario.preemptions
        self._radix = len(self.first) - _ACTORS + 1
        self.transitions = 0
        self._any_run_ended = False

    def search(
        self, endings: bool = False, progress: report.ProgressCallback | None = None
    ) -> report.Report:
        """Visit all states. With ``endings``, also collect the final ones."""
        calls_before, visited = self.engine.sandbox.calls, 0
        reporter = report.ProgressReporter(progress, "graph", self.limit)
        parents: dict[Node, tuple[Node, str] | None] = {self.first: None}
        queue = deque([self.first])
        final_states: set[Any] = set()
        finding, bounded, is_cut_short = None, "", False
        if self._bound is not None:
            bounded = f"at most {self._bound} preemptions"
        gc.disable()  # The nodes form no cycles, and scanning them would double the run time.
        try:
            while queue and finding is None:
                node = queue.popleft()
                visited += 1
                if not visited & 255 and reporter.due():
                    reporter.report(**self._sizes(parents, queue))
                enabled = False
                for action, after in self.successors(node):
                    enabled = True
                    if after not in parents:
                        parents[after] = (node, action)
                        queue.append(after)
                if message := self.check(node, enabled):
                    finding = report.Finding(message, _path(parents, node), self.view(node))
                elif endings and self._ended(node):
                    final_states.add(report.ending_of(self.view(node)))
                if len(parents) > self.limit and finding is None:
                    bounded = ", ".join(filter(None, (bounded, f"at most {self.limit:,} states")))
                    is_cut_short = True
                    break
            if not (bounded or finding or self._any_run_ended):
                bounded = "no run terminates, so the final check never ran"
                is_cut_short = True
        finally:
            gc.enable()
        if reporter.due(last=True):
            reporter.report(**self._sizes(parents, queue))
        return report.Report(
            search="graph",
            states=len(parents),
            transitions=self.transitions,
            asked=self.engine.sandbox.calls - calls_before,
            bounded_by=bounded,
            is_cut_short=is_cut_short,
            seconds=reporter.seconds,
            finding=finding,
            endings=frozenset(final_states),
        )

    def _sizes(self, parents: Sized, queue: Sized) -> dict[str, int]:
        return {"states": len(parents), "transitions": self.transitions, "frontier": len(queue)}

    def successors(self, node: Node) -> list[tuple[str, Node]]:
        """Return each enabled schedule entry with the node that it leads to."""
        # This is the hot loop. Transitions depend only on `world` and the actor's own state.
        found: list[tuple[str, Node]] = []
        world = node[:_PREEMPTIONS]
        known = self.engine.known[world]
        switch = node[_PREEMPTIONS]
        for index in range(_ACTORS, len(node)):
            actor = node[index]
            transitions = known.get(actor)
            if transitions is None:
                transitions = self.engine.transitions(world, actor)
            if not transitions:
                continue
            if self._bound is not None:
                switch = self._switched(node, index)
                if switch < 0:
                    continue
            before, rest = node[_ACTORS:index], node[index + 1 :]
            for action, server, cells, faults, after in transitions:
                found.append((action, (server, cells, faults, switch, *before, after, *rest)))
        self.transitions += len(found)
        return found

    def _switched(self, node: Node, index: int) -> int:
        """Return the preemption field after an actor's step, or -1 if it exceeds the bound."""
        used, last = divmod(node[_PREEMPTIONS], self._radix)
        if self.states[node[index]].move is not None:
            return node[_PREEMPTIONS]  # Environment events do not count as preemptions.
        if last and last - 1 + _ACTORS != index:
            runnable = self.engine.transitions(node[:_PREEMPTIONS], node[last - 1 + _ACTORS])
            used += bool(runnable)
        assert self._bound is not None
        return -1 if used > self._bound else used * self._radix + index - _ACTORS + 1

    def check(self, node: Node, enabled: bool) -> str:
        """Return the violation in a node, or an empty string."""
        if violation := self.engine.violation(node[_SERVER], node[_CELLS]):
            return violation
        if self.engine.actors.has_violation:
            for state_id in node[_ACTORS:]:
                if violation := self.states[state_id].violation:
                    return violation
        if self._ended(node):
            self._any_run_ended = True
            final = self.engine.scenario.final
            if final is not None and (message := final(self.view(node))):
                return message
        elif not enabled and self._bound is None:
            states = [self.states[state_id] for state_id in node[_ACTORS:]]
            waiting = [
                f"{state.name} at {state.step}" for state in states if state.step is not None
            ]
            return f"deadlock: {', '.join(waiting)}"
        return ""

    def _ended(self, node: Node) -> bool:
        return self.engine.actors.waiting.isdisjoint(node[_ACTORS:])

    def view(self, node: Node) -> View:
        return self.engine.view(node[_SERVER], node[_CELLS], node[_ACTORS:])

    def walk(self, rng: random.Random, max_steps: int = 10_000) -> tuple[list[str], str]:
        """Run a random schedule. Return its entries and the violation, if any."""
        node = self.first
        actions: list[str] = []
        for _ in range(max_steps):
            choices = self.successors(node)
            if message := self.check(node, bool(choices)):
                return actions, message
            if not choices:
                break
            # Choose the actor first, so that one with many possible faults is not favoured.
            by_actor: dict[str, list[tuple[str, Node]]] = {}
            for action, after in choices:
                by_actor.setdefault(action.partition(".")[0], []).append((action, after))
            candidates = by_actor[rng.choice(sorted(by_actor))]
            action, node = candidates[0] if rng.random() < 0.7 else rng.choice(candidates)
            actions.append(action)
        return actions, ""

    def follow(self, actions: list[str], strict: bool) -> tuple[list[str], str, View]:
        """Run a schedule until it ends or a check fails.

        Args:
            actions: The schedule entries.
            strict: Raise ``PlayError`` for an entry that is not enabled, instead of skipping it.

        Returns:
            The executed entries, the violation or an empty string, and the last state.
        """
        node = self.first
        executed: list[str] = []
        for action in actions:
            choices = dict(self.successors(node))
            if message := self.check(node, bool(choices)):
                return executed, message, self.view(node)
            name, _, rest = action.partition(".")
            if rest == "*":
                while own_steps := [
                    (entry, target)
                    for entry, target in self.successors(node)
                    if _is_normal_step(entry, name)
                ]:
                    executed.append(own_steps[0][0])
                    node = own_steps[0][1]
            elif action in choices:
                executed.append(action)
                node = choices[action]
            elif strict:
                enabled = ", ".join(choices) or "none"
                raise PlayError(f"{action} cannot run next; enabled steps: {enabled}")
        return executed, self.check(node, bool(self.successors(node))), self.view(node)


def _is_normal_step(action: str, name: str) -> bool:
    return action.startswith(f"{name}.") and "!" not in action and not action.endswith(".crash")


def _path(parents: dict[Node, tuple[Node, str] | None], node: Node) -> str:
    actions: list[str] = []
    while (step := parents[node]) is not None:
        node = step[0]
        actions.append(step[1])
    return " ".join(reversed(actions))
