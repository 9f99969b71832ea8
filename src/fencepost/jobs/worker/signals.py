"""Stop workers on SIGTERM, SIGHUP and SIGINT, and keep handlers from ending the worker by accident.

asyncio raises a task's ``SystemExit`` out of the loop, so it must be caught inside that task.
Handlers also start tasks implicitly, for example through ``asyncio.gather()``.
"""

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from types import CoroutineType
from typing import Any, Final

from fencepost._core import platforms
from fencepost.jobs.job import current_job
from fencepost.jobs.logs.log import log
from fencepost.jobs.logs.log_thread import deferred

_HANGUP: Final = () if platforms.IS_WINDOWS else (signal.SIGHUP,)
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, *_HANGUP)
_callbacks: Final[list[Callable[[bool], None]]] = []
_previous_handlers: Final[dict[signal.Signals, Any]] = {}
_forking: Final = threading.local()


def stop_signals() -> list[signal.Signals]:
    """Return the signals that stop a worker. ``nohup`` and the application can take SIGHUP away."""
    return [
        each for each in _SIGNALS if each not in _HANGUP or signal.getsignal(each) is signal.SIG_DFL
    ]


@contextlib.contextmanager
def stop_on_signals(stop: Callable[[bool], None]) -> Iterator[None]:
    """Call ``stop(force)`` on each signal. ``force`` is true for a SIGINT after the first signal.

    ``stop`` runs in a signal handler, so it works even while a job blocks the event loop. Outside the
    main thread this does nothing. Several workers can use it at once, and all of them are stopped.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop, signalled = asyncio.get_running_loop(), False

    def handle(number: int, _frame: object) -> None:
        nonlocal signalled
        # A repeated SIGTERM does not force, because process managers often deliver it twice.
        force, signalled = signalled and number == signal.SIGINT, True
        message = (
            "returning running jobs" if force else "press Ctrl-C to return running jobs at once"
        )
        loop.call_soon_threadsafe(deferred()(log.info), "stopping; %s", message)
        for callback in _callbacks:
            callback(force)

    _callbacks.append(stop)
    if len(_callbacks) == 1:
        _previous_handlers.update({each: signal.signal(each, handle) for each in stop_signals()})
    try:
        with platforms.waking_for_signals(loop):
            yield
    finally:
        _callbacks.remove(stop)
        if not _callbacks:
            for number, handler in _previous_handlers.items():
                signal.signal(number, signal.SIG_DFL if handler is None else handler)
            _previous_handlers.clear()


def run_event_loop[T](main: Coroutine[Any, Any, T]) -> T:
    """Run ``main`` like ``asyncio.run``, but survive ``sys.exit()`` in a task that a job started.

    asyncio raises such an exit out of the event loop, in addition to storing it in the task.
    """

    async def wait_for_main() -> None:
        await task

    with deferred(), platforms.new_runner() as runner:
        task = runner.get_loop().create_task(main)
        while not task.done():
            try:
                runner.run(wait_for_main())
            except (SystemExit, KeyboardInterrupt) as error:
                # Unless our handlers are installed, the main thread may be reacting to a signal.
                in_main_thread = threading.current_thread() is threading.main_thread()
                if task.done() or (in_main_thread and not _callbacks):
                    raise
                log.warning("a task raised %r, which does not stop the worker", error)
        return task.result()


# A process that a job forks inherits the signal handlers and the event loop's wake-up descriptor.
# It would ignore terminate(), and its signals would stop the worker instead. The signals stay
# blocked during the fork, so that none reaches the child before its handlers are reset.


def _before_fork() -> None:
    in_worker = _callbacks or current_job.get(None) is not None
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS) if in_worker else None


def _restore_mask() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_in_child() -> None:
    if getattr(_forking, "mask", None) is not None:
        _callbacks.clear()
        signal.set_wakeup_fd(-1)
        handler = signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if callable(handler) and signal.getsignal(signal.SIGHUP) is handler:
            signal.signal(signal.SIGHUP, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        _restore_mask()


platforms.register_at_fork(
    before=_before_fork, after_in_parent=_restore_mask, after_in_child=_reset_in_child
)


class _TaskFactory:
    """Wraps the tasks of jobs, and creates all other tasks as usual."""

    workers = 0

    def __call__(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any
    ) -> asyncio.Task[Any]:
        if current_job.get(None) is None or not isinstance(coroutine, CoroutineType):
            return asyncio.Task(coroutine, loop=loop, **options)
        task = asyncio.Task(_without_exit(coroutine), loop=loop, **options)
        # A task that is cancelled before its first step never awaits the inner coroutine.
        task.add_done_callback(lambda _: coroutine.close())
        return task


async def _without_exit(coroutine: Any) -> Any:
    try:
        return await coroutine
    except SystemExit as error:
        raise RuntimeError(f"a task of the job raised {error!r}") from error


@contextlib.contextmanager
def contain_exits(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Protect the loop during the block, unless the application has set its own task factory."""
    factory = loop.get_task_factory() or _TaskFactory()
    if not isinstance(factory, _TaskFactory):
        yield
        return
    loop.set_task_factory(factory)
    factory.workers += 1
    try:
        yield
    finally:
        factory.workers -= 1
        if not factory.workers and loop.get_task_factory() is factory:
            loop.set_task_factory(None)
