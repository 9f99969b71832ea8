"""Assign ids to the states of actors.

A coroutine cannot be copied, but it behaves identically when it receives the same replies. A state
is therefore stored as a history of replies and rebuilt by replaying them. Histories that lead to
equal frames (see ``frozen.py``) count as one state.
"""

from collections.abc import Coroutine, Hashable
from dataclasses import dataclass, field
from typing import Any, Final

from fencepost._core.port import run_sync
from fencepost._core.script import OtherServer
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.testing.explorer.frozen import Freezer
from fencepost.testing.sim.port import SimPort, Step, proceed
from fencepost.testing.sim.scenario import Actor, Scenario
from fencepost.testing.sim.world import Move, frozen

LOST: Final = OutcomeUnknown("injected fault: the reply was lost")
CUT: Final = Unavailable("injected fault: the request was not sent")
OTHER_SERVER: Final = OtherServer("the server's identity has changed; the request was not sent")
CRASHED: Final = sentinel("CRASHED", repr="died")
"""The result of an actor that crashed."""


@dataclass(slots=True)
class ActorState:
    """One state of an actor or an environment event.

    Args:
        name: The name in the scenario.
        step: The pending step, or None if the actor has finished.
        history: The ids of the outcomes that the actor has received.
        completed: The outcome ids of the finished calls of an ``all`` step.
        result: The actor's return value or exception.
        violation: A description of an unexpected failure, or an empty string.
        move: The environment event, if this is not an actor.
        remaining: The number of times that the event may still occur.
        memory: The event's state between occurrences.
        dead: The id of the state after a crash, once computed.
        after: The ids of known successor states, by outcome id.
    """

    name: str
    step: Step | None
    history: tuple[int, ...] = ()
    completed: tuple[int, ...] = ()
    result: Any = None
    violation: str = ""
    move: Move | None = None
    remaining: int = 0
    memory: Any = None
    dead: int = -1
    after: dict[int, int] = field(default_factory=dict)

    @property
    def ended(self) -> bool:
        return self.step is None and self.move is None


class Interned[T](list[T]):
    """A list of distinct values, in which the index of each value serves as its id."""

    def __init__(self) -> None:
        self._ids: dict[Hashable, int] = {}

    def id_of(self, key: Hashable, value: T) -> int:
        """Return the id for ``key``, and append ``value`` if the key is new."""
        found = self._ids.setdefault(key, len(self))
        if found == len(self):
            self.append(value)
        return found


class ActorStates:
    """The table of all actor states and step outcomes seen so far."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._freeze = Freezer()
        self._outcomes = Interned[tuple[bool, Any]]()
        self.states = Interned[ActorState]()
        self.waiting: set[int] = set()
        self.has_violation = False
        self.lost, self.cut = self.outcome_of(LOST), self.outcome_of(CUT)
        self.other_server = self.outcome_of(OTHER_SERVER)

    def start(self) -> tuple[int, ...]:
        """Return the initial state id of each actor and event, in the scenario's order."""
        first = [self._replay(name, actor, ()) for name, actor in self._scenario.actors.items()]
        moves = [
            self._event_state(name, move, move.times, None)
            for name, move in self._scenario.environment.items()
        ]
        return (*first, *moves)

    def outcome_of(self, value: Any, raw: bool = False) -> int:
        """Return the id of a raw reply, a function's result or an exception."""
        key = frozen(value) if raw else self._freeze(value)
        return self._outcomes.id_of((raw, key), (raw, value))

    def value(self, outcome: int) -> Any:
        """Return the value for an outcome id."""
        return self._outcomes[outcome][1]

    def advance(self, state_id: int, outcome: int) -> int:
        """Return the id of the state that an actor reaches when it receives ``outcome``."""
        state = self.states[state_id]
        after = state.after.get(outcome)
        if after is None:
            actor = self._scenario.actors[state.name]
            after = state.after[outcome] = self._replay(
                state.name, actor, (*state.history, outcome)
            )
        return after

    def crash(self, state_id: int) -> int:
        """Return the id of the actor's state after a crash."""
        state = self.states[state_id]
        if state.dead < 0:
            state.dead = self._intern(
                ("dead", state.name), ActorState(state.name, None, result=CRASHED)
            )
        return state.dead

    def after_event(self, state_id: int, memory: Any) -> int:
        """Return the id of an event's state after one more occurrence."""
        state = self.states[state_id]
        assert state.move is not None
        return self._event_state(state.name, state.move, state.remaining - 1, memory)

    def _event_state(self, name: str, move: Move, remaining: int, memory: Any) -> int:
        return self._intern(
            ("move", name, remaining, memory),
            ActorState(name, None, move=move, remaining=remaining, memory=memory),
        )

    def _intern(self, key: Hashable, state: ActorState) -> int:
        state_id = self.states.id_of(key, state)
        if self.states[state_id] is state:
            self.has_violation = self.has_violation or bool(state.violation)
            if state.step is not None:
                self.waiting.add(state_id)
        return state_id

    def _replay(self, name: str, actor: Actor, history: tuple[int, ...]) -> int:
        io = SimPort(name)
        work = actor(io)
        state = ActorState(name, None, history)
        try:
            state.step = proceed(work)
            for outcome in history:
                self._resume(work, state, outcome)
        except StopIteration as stop:
            state.step, state.completed, state.result = None, (), stop.value
        except Exception as error:
            state.step, state.completed, state.result = None, (), error.with_traceback(None)
            if not self._scenario.allows(error):
                state.violation = f"{name} raised {type(error).__name__}: {error}"
        if io.spawned:
            drop(name, work)
            for task in io.spawned:
                task.work.close()
            raise NotImplementedError(f"{name} spawned a protocol: explore it by re-execution")
        if state.step is None:
            return self._intern(("ended", name, self._freeze(state.result), state.violation), state)
        key = ("waits", name, self._freeze(work), state.completed)
        state.violation = drop(name, work)
        return self._intern(key, state)

    def _resume(self, work: Coroutine[Any, Any, Any], state: ActorState, outcome: int) -> None:
        step = state.step
        assert step is not None
        if step.kind == "all":
            state.completed = (*state.completed, outcome)
            if len(state.completed) < len(step.calls):
                return
            results = [self._result(step, i, item) for i, item in enumerate(state.completed)]
            errors = [item for item in results if isinstance(item, BaseException)]
            answer: Any = errors[0] if errors else results
        else:
            answer = self._result(step, 0, outcome)
        state.completed = ()
        state.step = proceed(work, answer)

    def _result(self, step: Step, index: int, outcome: int) -> Any:
        raw, value = self._outcomes[outcome]
        if isinstance(value, BaseException):
            value.__traceback__ = value.__context__ = None
            return value
        if not raw:
            return value
        try:
            return step.calls[index].parse(value)
        except Exception as error:
            return error


def call_function(step: Step) -> Any:
    """Run the function of a ``call`` step, and return its result or its exception."""
    assert step.fn is not None
    try:
        result = step.fn(*step.args)
        return run_sync(result) if hasattr(result, "__await__") else result
    except Exception as error:
        return error.with_traceback(None)


def drop(name: str, work: Coroutine[Any, Any, Any]) -> str:
    """Close a suspended protocol. Return a violation if its cleanup awaits or raises."""
    try:
        work.close()
    except RuntimeError as error:
        return f"{name} awaits during a simulated crash: {error}"
    except Exception as error:
        return f"{name} raised {type(error).__name__} during a simulated crash: {error}"
    return ""
