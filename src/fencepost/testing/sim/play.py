"""Run several protocols on a real server in a scripted interleaving."""

from typing import Any

from fencepost._core.port import Port, run_sync
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.testing.sim.port import SimPort, Step, proceed
from fencepost.testing.sim.scenario import Actor


class PlayError(AssertionError):
    """A schedule names a step that cannot run next."""


class _RunningActor:
    """An actor's coroutine, its outcome, and its pending step, which is None once it has ended."""

    def __init__(self, name: str, actor: Actor) -> None:
        self.io = SimPort(name)
        self.coroutine = actor(self.io)
        self.step: Step | None = None
        self.result: Any = None
        self.error: BaseException | None = None
        self.advance(None)

    def advance(self, answer: Any) -> None:
        try:
            self.step = proceed(self.coroutine, answer)
        except StopIteration as stop:
            self.step, self.result = None, stop.value
        except Exception as raised:
            self.step, self.error = None, raised


class Play:
    """Steps actors through a schedule that the test writes out.

    A schedule is a space-separated list of ``actor.step`` entries. Each entry must name the actor's
    pending step, so an outdated schedule fails. These forms are also accepted::

        user.set!lost     applied, but the reply is lost (OutcomeUnknown)
        user.set!dropped  not applied, which the caller cannot know (OutcomeUnknown)
        user.set!resent   applied and still pending, because the client will resend it
        user.set!cut      not sent (Unavailable)
        user.crash        the actor crashes
        user.*            the actor runs to completion

    Args:
        port: Executes the steps. Pass the ``port`` of a sync ``Client``.
        **actors: Functions that take a port and return a coroutine. Each actor immediately runs up
            to its first step.
    """

    def __init__(self, port: Port, **actors: Actor) -> None:
        self._port = port
        self._actors = {name: _RunningActor(name, actor) for name, actor in actors.items()}
        self.steps: list[str] = []
        """The steps executed so far."""

    def add(self, **actors: Actor) -> None:
        """Start additional actors."""
        self._actors.update({name: _RunningActor(name, actor) for name, actor in actors.items()})

    def run(self, schedule: str) -> None:
        """Execute the steps of a schedule in order.

        Raises:
            PlayError: An entry does not name its actor's pending step.
        """
        for action in schedule.split():
            name, _, rest = action.partition(".")
            label, _, fault = rest.partition("!")
            running = self._actors.get(name)
            if running is None:
                raise PlayError(
                    f"{action}: unknown actor {name!r}; the actors are {', '.join(self._actors)}"
                )
            if label == "crash":
                running.coroutine.close()
                running.step = None
                self.steps.append(action)
            elif label == "*":
                while running.step is not None:
                    self._take(running, running.step, "")
            elif running.step is None:
                raise PlayError(
                    f"{action}: {name} has ended ({running.error or running.result!r}); steps so far: {self}"
                )
            elif running.step.label != label:
                raise PlayError(
                    f"{action}: {name} waits at {running.step.label!r}; steps so far: {self}"
                )
            else:
                self._take(running, running.step, fault)

    def _take(self, running: _RunningActor, step: Step, fault: str) -> None:
        self.steps.append(f"{running.io.name}.{step.label}{'!' + fault if fault else ''}")
        if fault == "cut":
            running.advance(Unavailable("injected fault: the request was not sent"))
            return
        if fault == "dropped":
            running.advance(OutcomeUnknown("injected fault: the request was dropped"))
            return
        try:
            value = self._perform(step)
        except Exception as error:
            running.advance(error)
            return
        if fault == "lost":
            running.advance(OutcomeUnknown("injected fault: the reply was lost"))
        elif not fault:
            running.advance(value)
        elif fault != "resent":
            raise PlayError(f"unknown fault {fault!r}; use lost, dropped, resent or cut")

    def _perform(self, step: Step) -> Any:
        match step.kind:
            case "run":
                return run_sync(self._port.run(step.calls[0]))
            case "all":
                return run_sync(self._port.all(step.calls))
            case "call":
                assert step.fn is not None
                return step.fn(*step.args)
            case "sleep":
                return None
            case kind:
                raise PlayError(f"Play does not support {kind!r} steps")

    def step_of(self, actor: str) -> Step | None:
        """Return an actor's pending step, or None if the actor has finished."""
        return self._actors[actor].step

    def waits_at(self, actor: str) -> str | None:
        """Return the label of an actor's pending step, or None if the actor has finished."""
        step = self._actors[actor].step
        return step.label if step is not None else None

    def result(self, actor: str) -> Any:
        """Return an actor's result, or raise the exception that it ended with.

        Raises:
            PlayError: The actor has not finished.
        """
        running = self._actors[actor]
        if running.step is not None:
            raise PlayError(
                f"{actor} has not ended and waits at {self.waits_at(actor)!r}; steps so far: {self}"
            )
        if running.error is not None:
            raise running.error
        return running.result

    def close(self) -> None:
        """Close all actors without running their remaining steps."""
        for running in self._actors.values():
            running.coroutine.close()

    def __str__(self) -> str:
        return " ".join(self.steps)
