"""A port that suspends a protocol before every operation.

Each operation yields a ``Step`` to the driver, which is the explorer or a ``Play``. The driver
decides when the step runs and whether it fails. Tokens, random numbers and clocks are
deterministic, so the same decisions always give the same run.
"""

from collections.abc import Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any

from fencepost._core.script import Call
from fencepost.errors import FencepostError


@dataclass(frozen=True, slots=True)
class Step:
    """The operation that a suspended protocol is waiting for.

    Args:
        kind: The port method: ``run``, ``all``, ``call``, ``sleep``, ``wait`` or ``until``.
        label: The name of the script, command or function, as used in schedules.
        calls: The server calls of a ``run`` or ``all`` step.
        fn: The function of a ``call`` step or the condition of an ``until`` step.
        args: The function's arguments, or the duration of a ``sleep``.
    """

    kind: str
    label: str
    calls: tuple[Call[Any], ...] = ()
    fn: Callable[..., Any] | None = None
    args: tuple[Any, ...] = ()

    def __await__(self) -> Generator[Step, Any, Any]:
        return (yield self)

    def __str__(self) -> str:
        return self.label


def proceed(work: Coroutine[Any, Any, Any], answer: Any = None) -> Step:
    """Resume a protocol with a result or an exception, and return its next step.

    Raises:
        StopIteration: The protocol has returned.
        TypeError: The protocol awaited something other than its port.
    """
    step = work.throw(answer) if isinstance(answer, BaseException) else work.send(answer)
    if not isinstance(step, Step):
        work.close()
        raise TypeError(f"a protocol may await only its port, but it awaited {step!r}")
    return step


class Spawned:
    """A child protocol, which the driver schedules as a separate actor."""

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self.work = work
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


@dataclass(slots=True)
class SimPort:
    """A ``Port`` whose operations are scheduled by the explorer or a ``Play``.

    Args:
        name: The actor's name, which is also the prefix of its tokens.
        dice: Supplies the values of ``chance()``.
        clock: Supplies the values of ``now()``, in seconds.
        server_clock: Supplies the values of ``server_ms()``.
    """

    name: str = "a"
    dice: Callable[[], float] = lambda: 0.5
    clock: Callable[[], float] = lambda: 0.0
    server_clock: Callable[[], float] = lambda: 1_000_000.0
    tokens: int = 0
    spawned: list[Spawned] = field(default_factory=list)

    async def run[T](self, call: Call[T]) -> T:
        """Run a command or script as one step and return its parsed reply."""
        result: T = await Step("run", call.verb, (call,))
        return result

    async def all[T](self, calls: Sequence[Call[T]], return_exceptions: bool = False) -> list[T]:
        """Run several calls in order. The explorer may schedule other actors between them."""
        if not calls:
            return []
        if return_exceptions:
            return [await self._outcome(call) for call in calls]
        result: list[T] = await Step("all", calls[0].verb, tuple(calls))
        return result

    async def _outcome(self, call: Call[Any]) -> Any:
        try:
            return await self.run(call)
        except FencepostError as error:
            return error

    async def call(self, fn: Callable[..., Any], /, *args: Any) -> Any:
        """Call ``fn(*args)`` as one atomic step, labelled with the function's name."""
        return await Step("call", getattr(fn, "__name__", "call"), fn=fn, args=args)

    async def sleep(self, seconds: float) -> None:
        """Let other actors run. No real time passes."""
        await Step("sleep", "sleep", args=(seconds,))

    def spawn(self, work: Coroutine[Any, Any, Any]) -> Spawned:
        """Start a child protocol. Use ``reexecute`` to explore protocols that spawn."""
        task = Spawned(work)
        self.spawned.append(task)
        return task

    async def wait(self, task: Spawned) -> Any:
        """Wait for a child protocol and return its result."""
        return await Step("wait", "wait", args=(task,))

    async def until(self, holds: Callable[[Any], bool], name: str = "until") -> None:
        """Wait for a condition. Only test actors can use this, because real ports lack it.

        Args:
            holds: Receives the current ``View``. The step is enabled while it returns true.
            name: The step's label in schedules.
        """
        await Step("until", name, fn=holds)

    def token(self) -> str:
        """Return a unique, deterministic token such as ``"reader.1"``."""
        self.tokens += 1
        return f"{self.name}.{self.tokens}"

    def chance(self) -> float:
        """Return the simulated random number, 0.5 by default."""
        return self.dice()

    def now(self) -> float:
        """Return the simulated monotonic time in seconds."""
        return self.clock()

    def server_ms(self) -> float:
        """Return the simulated server time in milliseconds."""
        return self.server_clock()
