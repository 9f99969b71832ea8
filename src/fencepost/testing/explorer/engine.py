"""Compute the transitions of a scenario and check its states.

States of the server, the cells and the actors are interned as integer ids. Each transition is
executed once, on the real server or coroutine, and then memoized.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator
from typing import Any, NamedTuple

from fencepost._core import commands
from fencepost._core.script import Call
from fencepost.testing.explorer.actors import ActorStates, Interned, call_function
from fencepost.testing.explorer.frozen import Freezer
from fencepost.testing.explorer.sandbox import Sandbox
from fencepost.testing.sim.port import SimPort, Step, proceed
from fencepost.testing.sim.scenario import Scenario
from fencepost.testing.sim.world import ServerState, View, restore
from fencepost.wire.resp import NotPrimary

_HEAL_STEPS = 10_000
World = tuple[int, ...]
"""The ids of the server and cell states, and the number of faults left."""


class Transition(NamedTuple):
    """A schedule entry, the ids of the resulting states, and the number of faults left."""

    action: str
    server: int
    cells: int
    faults: int
    actor: int


class Engine:
    """The transition function of a scenario, independent of the search strategy."""

    def __init__(self, scenario: Scenario, sandbox: Sandbox) -> None:
        self.scenario = scenario
        self.sandbox = sandbox
        self.actors = ActorStates(scenario)
        self._freeze = Freezer()
        self._servers = Interned[ServerState]()
        self._cells = Interned[tuple[Any, ...]]()
        self._applied: dict[tuple[int, Hashable], tuple[int, int]] = {}
        self._called: dict[tuple[int, Hashable], tuple[int, int]] = {}
        self.known: dict[World, dict[int, tuple[Transition, ...]]] = defaultdict(dict)
        """The memoized transitions from each world, by actor state."""
        self._violations: dict[tuple[int, int], str] = {}
        state = scenario.server
        for command in scenario.setup:
            reply, state = sandbox.run(state, commands.raw(*command))
            if isinstance(reply, Exception):
                raise reply
        self.initial_server = self._intern_server(state)
        self.initial_cells = self._current_cells()
        self.initial_actors = self.actors.start()

    def transitions(self, world: World, actor: int) -> tuple[Transition, ...]:
        """Return an actor's transitions from (server, cells, faults), including failures."""
        known = self.known[world]
        found = known.get(actor)
        if found is None:
            server, cells, faults = world
            found = known[actor] = tuple(self._compute_transitions(server, cells, faults, actor))
        return found

    def _compute_transitions(
        self, server: int, cells: int, faults: int, actor: int
    ) -> Iterator[Transition]:
        state = self.actors.states[actor]
        if state.move is not None:
            before = self._servers[server]
            choices = state.move.choices(before, state.memory) if state.remaining else ()
            for label, target, memory in choices:
                seen = self._observe(cells, label.partition("(")[0], state.name, None, None)
                after, moved = self.actors.after_event(actor, memory), self._intern_server(target)
                yield Transition(f"{state.name}.{label}", moved, seen, faults, after)
            return
        step = state.step
        if step is None:
            return
        if state.name in self.scenario.crashes:
            yield Transition(f"{state.name}.crash", server, cells, faults, self.actors.crash(actor))
        action = f"{state.name}.{step.label}"
        next_server, changed = server, cells
        if step.kind in ("run", "all"):
            call = step.calls[len(state.completed)]
            if call.only and call.only != self._servers[server].greeted:
                after = self.actors.advance(actor, self.actors.other_server)
                yield Transition(action, server, cells, faults, after)
                return
            outcome, next_server = self._apply(server, call)
            if isinstance(self.actors.value(outcome), NotPrimary):
                # The client reconnects, learns the new server identity and retries the call.
                yield Transition(action, self._reconnected(server), cells, faults, actor)
                return
            changed = self._observe(cells, step.label, state.name, call, outcome)
        elif step.kind == "call":
            outcome, changed = self._call(cells, step)
            changed = self._observe(changed, step.label, state.name, None, outcome)
        elif step.kind in ("until", "sleep"):
            if step.kind == "until" and not self._holds(server, cells, step):
                return
            outcome = self.actors.outcome_of(None)
        else:
            raise NotImplementedError(
                f"the graph search does not support {step.kind!r} steps; use re-execution"
            )
        yield Transition(action, next_server, changed, faults, self.actors.advance(actor, outcome))
        if not faults:
            return
        for fault in self.scenario.faults.of(step):
            lost = self.actors.cut if fault == "cut" else self.actors.lost
            after = actor if fault == "resent" else self.actors.advance(actor, lost)
            if fault in ("lost", "resent"):
                yield Transition(f"{action}!{fault}", next_server, changed, faults - 1, after)
            else:
                yield Transition(f"{action}!{fault}", server, cells, faults - 1, after)

    def violation(self, server: int, cells: int) -> str:
        """Run the invariant and recovery checks. Return the violation or an empty string."""
        key = (server, cells)
        found = self._violations.get(key)
        if found is None:
            found = self._violations[key] = self._check(server, cells)
        return found

    def _check(self, server: int, cells: int) -> str:
        scenario = self.scenario
        if scenario.invariant is not None and (
            violation := scenario.invariant(self.view(server, cells))
        ):
            return violation
        if scenario.heal is None or scenario.healed is None:
            return ""
        work = scenario.heal(SimPort("heal"))
        try:
            step = proceed(work)
            for _ in range(_HEAL_STEPS):
                answer, server, cells = self._recovery_step(server, cells, step)
                step = proceed(work, answer)
            work.close()
            return f"recovery from a crash here takes more than {_HEAL_STEPS} steps"
        except StopIteration as stop:
            view = self.view(server, cells)
            view.results = {"heal": stop.value}
            violation = scenario.healed(view)
            return f"after recovery from a crash here: {violation}" if violation else ""
        except Exception as error:
            return f"recovery from a crash here raised {type(error).__name__}: {error}"

    def _recovery_step(self, server: int, cells: int, step: Step) -> tuple[Any, int, int]:
        """Execute one step of the recovery protocol, without faults or other actors."""
        if step.kind == "call":
            outcome, cells = self._call(cells, step)
            return self.actors.value(outcome), server, cells
        if step.kind not in ("run", "all"):
            return None, server, cells
        answers: list[Any] = []
        for call in step.calls:
            outcome, server = self._apply_alone(server, call)
            answer = self.actors.value(outcome)
            if isinstance(answer, BaseException):
                return answer, server, cells
            answers.append(call.parse(answer))
        return answers if step.kind == "all" else answers[0], server, cells

    def _apply_alone(self, server: int, call: Call[Any]) -> tuple[int, int]:
        for _ in range(2):
            if call.only and call.only != self._servers[server].greeted:
                return self.actors.other_server, server
            outcome, next_server = self._apply(server, call)
            if not isinstance(self.actors.value(outcome), NotPrimary):
                return outcome, next_server
            server = self._reconnected(server)
        return outcome, server

    def view(self, server: int, cells: int, actors: tuple[int, ...] = ()) -> View:
        """Restore the cells to a state and return its ``View``."""
        restore(self.scenario.cells, self._cells[cells])
        states = [self.actors.states[state_id] for state_id in actors]
        results = {state.name: state.result for state in states if state.ended}
        ended = all(state.ended for state in states if state.move is None)
        return View(self._servers[server], results, ended)

    def _apply(self, server: int, call: Call[Any]) -> tuple[int, int]:
        key = (server, (call.script.plain if call.script else None, call.keys, call.args))
        found = self._applied.get(key)
        if found is None:
            reply, state = self.sandbox.run(self._servers[server], call)
            outcome = self.actors.outcome_of(reply, raw=not isinstance(reply, BaseException))
            found = self._applied[key] = (outcome, self._intern_server(state))
        return found

    def _reconnected(self, server: int) -> int:
        state = self._servers[server]
        return self._intern_server(state._replace(greeted=state.identity))

    def _call(self, cells: int, step: Step) -> tuple[int, int]:
        key = (cells, self._freeze((step.fn, step.args)))
        found = self._called.get(key)
        if found is None:
            self.view(0, cells)
            result = call_function(step)
            found = self._called[key] = (self.actors.outcome_of(result), self._current_cells())
        return found

    def _holds(self, server: int, cells: int, step: Step) -> bool:
        assert step.fn is not None
        return bool(step.fn(self.view(server, cells)))

    def _observe(
        self, cells: int, label: str, name: str, call: Call[Any] | None, outcome: int | None
    ) -> int:
        observer = self.scenario.observe.get(label)
        if observer is None:
            return cells
        value = None if outcome is None else self.actors.value(outcome)
        if isinstance(value, BaseException):
            return cells
        if call is not None:
            value = call.parse(value)
        self.view(0, cells)
        observer(name, call, value)
        return self._current_cells()

    def _current_cells(self) -> int:
        values = tuple(cell.state for cell in self.scenario.cells)
        return self._cells.id_of(values, values)

    def _intern_server(self, state: ServerState) -> int:
        return self._servers.id_of(state, state)
