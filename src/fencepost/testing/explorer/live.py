"""Execute one schedule with live coroutines, unmodified scripts and optionally a real database.

Because actors are not rebuilt and their scripts are not sandboxed, these runs also serve as an
independent check of the graph search.
"""

from collections.abc import Coroutine, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from fencepost._core import commands
from fencepost._core.script import SERVER, Call
from fencepost.errors import OutcomeUnknown, Refused, Unavailable
from fencepost.testing.explorer.actors import CRASHED, CUT, LOST, call_function, drop
from fencepost.testing.explorer.sandbox import Sandbox
from fencepost.testing.sim.play import PlayError
from fencepost.testing.sim.port import SimPort, Step, proceed
from fencepost.testing.sim.scenario import Scenario
from fencepost.testing.sim.world import Move, ServerState, View

ALL: Final = "*"
_READS: Final = frozenset(
    ("get", "hget", "hmget", "hgetall", "mget", "exists", "zrange", "zcard", "hlen", "time")
)


class Footprint(NamedTuple):
    """The resources that a step reads and writes. Names that start with ``-`` are not keys."""

    reads: frozenset[str]
    writes: frozenset[str]

    def conflicts_with(self, other: Footprint) -> bool:
        """Return whether the order of the two steps can affect the result."""
        if ALL in self.writes or ALL in other.writes:
            return True
        both = self.reads | self.writes
        return not (
            self.writes.isdisjoint(other.reads | other.writes) and other.writes.isdisjoint(both)
        )


class Option(NamedTuple):
    """An enabled step or event. It is also valid in any other run with the same prefix.

    Args:
        action: The schedule entry.
        actor: The name of the actor or event.
        footprint: The resources that it reads and writes.
        fault: The injected fault, ``crash``, or an empty string.
        target: For an event, the resulting server state.
        memory: For an event, its state afterwards.
        requests: The calls that it sends to the server, unless it is a fault.
    """

    action: str
    actor: str
    footprint: Footprint
    fault: str = ""
    target: ServerState | None = None
    memory: Any = None
    requests: tuple[Call[Any], ...] = ()


@dataclass(slots=True)
class LiveActor:
    """The current state of an actor or an environment event."""

    name: str
    io: SimPort
    work: Coroutine[Any, Any, Any] | None = None
    step: Step | None = None
    answers: list[Any] = field(default_factory=list)
    result: Any = None
    ended: bool = False
    move: Move | None = None
    remaining: int = 0
    memory: Any = None


class Run:
    """One execution of a scenario, advanced step by step.

    Args:
        scenario: The scenario to run.
        sandbox: Reaches the server, which is flushed first.
    """

    def __init__(self, scenario: Scenario, sandbox: Sandbox) -> None:
        self.scenario, self.sandbox = scenario, sandbox
        self._running = 0
        self.faults = scenario.faults.times
        self.violation = ""
        self.actors: dict[str, LiveActor] = {}
        self._spawned: dict[int, LiveActor] = {}
        self._state: ServerState | None = None
        for command in (("FLUSHALL",), *scenario.setup):
            sandbox.send(commands.raw(*command))
        if scenario.reset is not None:
            scenario.reset()
        for name, start in scenario.actors.items():
            io = SimPort(name)
            self._begin(LiveActor(name, io, start(io)))
        for name, move in scenario.environment.items():
            self.actors[name] = LiveActor(
                name, SimPort(name), move=move, remaining=move.times, ended=True
            )

    def close(self) -> None:
        """Close all actors without running their remaining steps."""
        for actor in self.actors.values():
            if actor.work is not None:
                self.violation = self.violation or drop(actor.name, actor.work)

    def _begin(self, actor: LiveActor) -> None:
        self.actors[actor.name] = actor
        self._running += 1
        self._resume(actor, None)

    def _resume(self, actor: LiveActor, answer: Any) -> None:
        assert actor.work is not None
        before = len(actor.io.spawned)
        try:
            actor.step = proceed(actor.work, answer)
        except StopIteration as stop:
            self._ended(actor, stop.value)
        except Exception as error:
            self._ended(actor, error.with_traceback(None))
            if not self.scenario.allows(error):
                self.violation = f"{actor.name} raised {type(error).__name__}: {error}"
        for number, task in enumerate(actor.io.spawned[before:], before + 1):
            io = SimPort(f"{actor.name}_{number}")
            child = LiveActor(io.name, io, task.work)
            self._spawned[id(task)] = child
            self._begin(child)

    def _ended(self, actor: LiveActor, result: Any) -> None:
        actor.step, actor.ended, actor.result = None, True, result
        self._running -= 1

    def options(self) -> list[Option]:
        """Return the enabled steps and events, in the scenario's order."""
        found: list[Option] = []
        for actor in list(self.actors.values()):
            if actor.move is not None:
                if actor.remaining:
                    found += self._event_options(actor, actor.move)
            elif actor.step is not None:
                found += self._steps(actor, actor.step)
        return found

    def _event_options(self, actor: LiveActor, move: Move) -> Iterator[Option]:
        state = self.read()
        for action, target, memory in move.choices(state, actor.memory):
            if target[1:] != state[1:]:
                raise Refused(
                    f"{actor.name}.{action} needs a simulated server: explore it as a graph"
                )
            before, after = state.by_name(), target.by_name()
            changed = {
                key for key in before.keys() | after.keys() if before.get(key) != after.get(key)
            }
            touched = frozenset(changed) | {f"-{actor.name}"}
            if action == "flushall" or move.live:  # These events conflict with every step.
                touched |= {ALL}
            footprint = Footprint(frozenset(), touched)
            requests = commands.raw(*move.live) if move.live else self.sandbox.putting(target)
            yield Option(
                f"{actor.name}.{action}", actor.name, footprint, "", target, memory, (requests,)
            )

    def _steps(self, actor: LiveActor, step: Step) -> Iterator[Option]:
        action = f"{actor.name}.{step.label}"
        footprint = self._footprint(actor, step)
        if actor.name in self.scenario.crashes:
            nothing = Footprint(frozenset(), frozenset())
            yield Option(f"{actor.name}.crash", actor.name, nothing, "crash")
        if step.kind == "wait" and not self._spawned[id(step.args[0])].ended:
            return
        if step.kind == "until" and not self._holds(step):
            return
        requests = (step.calls[len(actor.answers)],) if step.calls else ()
        yield Option(action, actor.name, footprint, requests=requests)
        if self.faults:
            with_fault_count = Footprint(footprint.reads, footprint.writes | {"-faults"})
            for fault in self.scenario.faults.of(step):
                yield Option(f"{action}!{fault}", actor.name, with_fault_count, fault)

    def _footprint(self, actor: LiveActor, step: Step) -> Footprint:
        other = {f"-task {actor.name}"}
        if step.label in self.scenario.observe:
            other.add("-cells")
        match step.kind:
            case "run" | "all":
                call = step.calls[len(actor.answers)]
                keys = frozenset(call.keys)
                if call.script is None:
                    keys = keys or frozenset(
                        str(argument) for argument in call.args[1:] if argument is not SERVER
                    )
                    if call.verb in _READS:
                        return Footprint(keys, frozenset(other))
                return Footprint(frozenset(), keys | other)
            case "call":
                return Footprint(frozenset(), frozenset(("-cells", *other)))
            case "wait":
                return Footprint(
                    frozenset((f"-task {self._spawned[id(step.args[0])].name}",)), frozenset(other)
                )
            case "until":
                return Footprint(frozenset(), frozenset((ALL,)))
            case _:
                return Footprint(frozenset(), frozenset(other))

    def take(self, option: Option) -> None:
        """Execute a step or event.

        Raises:
            PlayError: The actor is at a different step than in an earlier run with this prefix.
        """
        actor = self.actors[option.actor]
        self._state = None
        if option.target is not None:
            self._apply_event(actor, option)
            return
        step = actor.step
        action = "" if step is None else f"{actor.name}.{step.label}"
        if step is None or (option.fault != "crash" and option.action.partition("!")[0] != action):
            raise PlayError(
                f"{option.action} cannot run next; pending steps: {self.waiting() or 'none'}"
            )
        if option.fault == "crash":
            self._crash(actor)
        else:
            self._take(actor, step, option.fault)

    def _apply_event(self, actor: LiveActor, option: Option) -> None:
        for call in option.requests:
            self.sandbox.send(call)
        actor.remaining -= 1
        actor.memory = option.memory
        self._observe(option.action.partition(".")[2].partition("(")[0], actor.name, None, None)

    def _take(self, actor: LiveActor, step: Step, fault: str) -> None:
        if fault:
            self.faults -= 1
        answer: Any = None
        if fault == "cut":
            answer = Unavailable(str(CUT))
        elif fault != "dropped":
            call = step.calls[len(actor.answers)] if step.calls else None
            answer = self._perform(step, call)
            if not isinstance(answer, BaseException):
                self._observe(step.label, actor.name, call, answer)
        if fault in ("lost", "dropped"):
            answer = OutcomeUnknown(str(LOST))
        if fault == "resent":
            return
        if step.kind == "wait" and not fault:
            answer = self._spawned[id(step.args[0])].result
        if step.kind == "all":
            actor.answers.append(answer)
            if len(actor.answers) < len(step.calls):
                return
            errors = [item for item in actor.answers if isinstance(item, BaseException)]
            answer, actor.answers = errors[0] if errors else actor.answers, []
        self._resume(actor, answer)

    def _perform(self, step: Step, call: Call[Any] | None) -> Any:
        if call is None:
            return call_function(step) if step.kind == "call" else None
        try:
            return self.sandbox.send(call)
        except Exception as error:
            return error.with_traceback(None)

    def _crash(self, actor: LiveActor) -> None:
        assert actor.work is not None
        self.violation = self.violation or drop(actor.name, actor.work)
        self._ended(actor, CRASHED)

    def _holds(self, step: Step) -> bool:
        assert step.fn is not None
        return bool(step.fn(self.view()))

    def _observe(self, label: str, name: str, call: Call[Any] | None, value: Any) -> None:
        observer = self.scenario.observe.get(label)
        if observer is not None:
            observer(name, call, value)

    @property
    def ended(self) -> bool:
        """Whether all actors have finished."""
        return not self._running

    def waiting(self) -> str:
        """Describe the pending step of each unfinished actor."""
        return ", ".join(
            f"{actor.name} at {actor.step}"
            for actor in self.actors.values()
            if actor.step is not None
        )

    def read(self) -> ServerState:
        """Return the server's current state."""
        if self._state is None:
            snapshot = tuple(self.sandbox.send(self.sandbox.reading))
            self._state = self.scenario.server._replace(words=snapshot)
        return self._state

    def view(self) -> View:
        """Return the current state for a check."""
        results = {
            actor.name: actor.result
            for actor in self.actors.values()
            if actor.ended and actor.move is None
        }
        return View(self.read(), results, self.ended)

    def heal(self) -> str:
        """Crash all actors, run the recovery protocol and return the violation, if any."""
        scenario = self.scenario
        if scenario.heal is None or scenario.healed is None:
            return ""
        self.faults = 0
        self.close()
        self._state = None
        io = SimPort("heal")
        actor = LiveActor("heal", io, scenario.heal(io))
        self._begin(actor)
        while actor.step is not None:
            self._take(actor, actor.step, "")
        self._state = None
        if isinstance(actor.result, BaseException):
            return (
                f"recovery from a crash here raised {type(actor.result).__name__}: {actor.result}"
            )
        view = View(self.read(), {"heal": actor.result})
        violation = scenario.healed(view)
        return f"after recovery from a crash here: {violation}" if violation else ""
