"""The port is the I/O interface that protocols run on.

A protocol is an ``async def`` function that takes a ``Port``. It never uses a clock, a random
generator, a client or an event loop directly. The same code therefore runs on three ports:

- ``AsyncPort`` runs it on an event loop.
- ``SyncPort`` never suspends, so ``run_sync`` can run it in a thread.
- ``fencepost.testing.SimPort`` lets the explorer choose the order of its steps.

A protocol keeps its state in local variables and bounds every loop. It cleans up in ``except
(Exception, Cancelled)`` and never awaits in ``finally``, because a coroutine cannot await while it
is being closed. After any other exception, it may await only ``release_if_interrupted``.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from fencepost._core import forks
lazy from fencepost._core.script import Call


class Task(Protocol):
    """A protocol that runs in the background."""

    def cancel(self) -> Any:
        """Stop the protocol at its next step."""


class Waiter(Protocol):
    """A subscription to the pub/sub notifications for one waiting caller.

    ``listen`` and ``wait`` are coroutine functions in the async API and plain functions in the sync
    API. Protocols run them with ``Port.call``.
    """

    def listen(self) -> Any:
        """Subscribe. Notifications that are published after this returns will be received."""

    def wait(self, seconds: float) -> Any:
        """Return when a notification arrives or ``seconds`` have passed."""

    def close(self) -> None:
        """Unsubscribe."""


class Port(Protocol):
    """The operations available to a protocol. Only the coroutine methods do I/O."""

    async def run[T](self, call: Call[T]) -> T:
        """Run a script or a command on the server.

        Raises:
            Unavailable: The call was not applied.
            OutcomeUnknown: The call was sent, but its reply was lost.
            OtherServer: The server named by the call's ``only`` has been replaced.
            Overloaded: Too many requests are in flight, or the server is out of memory.
            ServerError: The server replied with an error.
        """

    async def all[T](self, calls: Sequence[Call[T]], return_exceptions: bool = False) -> list[T]:
        """Run several calls, with one write per server, and return their results in order.

        All replies are awaited before the first error is raised. With ``return_exceptions``, each
        error is returned in place of its result.
        """

    async def call(self, fn: Callable[..., Any], /, *args: Any) -> Any:
        """Call a user's function, such as a loader or an SQL step.

        The async port awaits a coroutine function and runs a plain function in a thread. If the
        plain function returns an awaitable, the port awaits that too.
        """

    async def sleep(self, seconds: float) -> None:
        """Pause the protocol."""

    def spawn(self, work: Coroutine[Any, Any, Any]) -> Task:
        """Start another protocol in the background."""

    async def wait(self, task: Any) -> Any:
        """Wait for spawned work and return its result (or raise its error)."""

    def token(self) -> str:
        """Return 128 random bits as 22 characters."""

    def chance(self) -> float:
        """Return a random number in [0, 1)."""

    def now(self) -> float:
        """Return seconds on a monotonic clock that keeps running during suspend."""

    def server_ms(self) -> float:
        """Estimate the server's clock in milliseconds, to within half a round trip."""


class Cancelled(BaseException):
    """Stops a protocol in a thread or in the explorer, like ``asyncio.CancelledError``."""


def run_sync[T](protocol: Coroutine[Any, Any, T] | Awaitable[T]) -> T:
    """Run a protocol on a ``SyncPort`` and return its result.

    Raises:
        RuntimeError: The protocol suspended, so it awaited something other than its port.
    """
    forks.notice()
    step = protocol.__await__()
    try:
        next(step)
    except StopIteration as stop:
        result: T = stop.value
        return result
    step.close() if hasattr(step, "close") else None
    raise RuntimeError("a protocol awaited something other than its port")


def finish[T](protocol: Coroutine[Any, Any, T]) -> T:
    """Do what ``run_sync`` does without its system call, for a protocol that notices a fork itself."""
    try:
        protocol.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise RuntimeError("a protocol awaited something other than its port")
