"""The input of an exploration: actors, environment events, faults and checks."""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fencepost._core.script import Argument, Call
from fencepost.errors import FencepostError, Refused, ServerError
from fencepost.testing.sim.port import SimPort, Step
from fencepost.testing.sim.world import Move, Restorable, ServerState, View

Actor = Callable[[SimPort], Coroutine[Any, Any, Any]]
Check = Callable[[View], str | None]
Observer = Callable[[str, Call[Any] | None, Any], None]

FAULTS = ("lost", "dropped", "cut", "resent")


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """The network faults that the explorer may inject.

    Args:
        times: The maximum number of faults in one run.
        on: The labels of the steps that may fail. By default any step may fail.
        kinds: ``lost`` applies the call and raises ``OutcomeUnknown``. ``dropped`` raises it
            without applying the call. ``cut`` raises ``Unavailable`` and sends nothing. ``resent``
            applies the call twice, if the call declares that resending is safe.
    """

    times: int = 1
    on: frozenset[str] | None = None
    kinds: tuple[str, ...] = FAULTS

    def __post_init__(self) -> None:
        if unknown := set(self.kinds) - set(FAULTS):
            raise Refused(
                f"unknown faults {', '.join(sorted(unknown))}; choose from {', '.join(FAULTS)}"
            )

    def of(self, step: Step) -> tuple[str, ...]:
        """Return the kinds of fault that can affect ``step``."""
        if step.kind not in ("run", "all", "call") or (
            self.on is not None and step.label not in self.on
        ):
            return ()
        resend = bool(step.calls) and all(call.resend for call in step.calls)
        return tuple(kind for kind in self.kinds if kind != "resent" or resend)


@dataclass(slots=True, kw_only=True)
class Scenario:
    """Concurrent actors and the properties that must hold in every interleaving.

    Actors must keep private state in local variables, and shared state on the server or in
    ``cells``. The explorer cannot restore any other state, so changing it invalidates the result. A
    check takes a ``View`` and returns a description of the violation, or None.

    Other actors can run between the calls of one ``io.all``. All actors notice a reconnect at the
    same time. An actor that crashes must not await during its cleanup.

    Args:
        actors: Functions that take a port and return a coroutine, by name. Any actor may be paused
            between any two steps.
        environment: Events such as ``expiry()``, by name. A run may end without them.
        cells: Shared state outside the server, such as ``Cell`` or ``Rows`` objects.
        setup: Commands that create the initial data.
        server: The server state to which ``setup`` is applied.
        faults: The network faults to inject.
        crashes: The names of the actors that may crash at any step.
        invariant: Checks every state.
        final: Checks each state in which all actors have finished.
        heal: A recovery protocol. It runs alone from every state, as if all actors had crashed.
        healed: Checks the state after ``heal``, whose result is ``view.results["heal"]``.
        observe: Callbacks by step label. Each receives the actor's name, the call and its result
            when the step is applied, even if the reply is lost. It may update cells atomically with
            the step.
        allowed: The exceptions that actors may end with. Any other is a violation. A
            ``ServerError`` usually means a broken script, so it must be listed explicitly.
        preemptions: The maximum number of switches away from a runnable actor. None is unlimited.
        reset: Restores external state, such as a real database, before each ``reexecute`` run.
    """

    actors: Mapping[str, Actor]
    environment: Mapping[str, Move] = field(default_factory=dict)
    cells: Sequence[Restorable] = ()
    setup: Sequence[Sequence[Argument]] = ()
    server: ServerState = field(default_factory=ServerState)
    faults: Faults = Faults(times=0)
    crashes: frozenset[str] = frozenset()
    invariant: Check | None = None
    final: Check | None = None
    heal: Actor | None = None
    healed: Check | None = None
    observe: Mapping[str, Observer] = field(default_factory=dict)
    allowed: tuple[type[BaseException], ...] = (FencepostError,)
    preemptions: int | None = None
    reset: Callable[[], None] | None = None

    def __post_init__(self) -> None:
        if both := set(self.actors) & set(self.environment):
            raise Refused(f"actors and environment events share a name: {', '.join(sorted(both))}")
        for name in (*self.actors, *self.environment):
            if not name.isidentifier():
                raise Refused(f"actor and event names must be Python identifiers, got {name!r}")
        if missing := self.crashes - set(self.actors):
            raise Refused(f"crashes lists unknown actors: {', '.join(sorted(missing))}")
        if (self.heal is None) != (self.healed is None):
            raise Refused("heal and healed must be given together")

    def allows(self, error: Exception) -> bool:
        """Return whether an actor may end with ``error``."""
        kinds = self.allowed
        if isinstance(error, ServerError):
            kinds = tuple(kind for kind in kinds if issubclass(kind, ServerError))
        return isinstance(error, kinds)
