"""Runs campus in one process or several: start-up, serving, and draining on a stop signal."""

import asyncio
import contextlib
import errno
import gc
import importlib.util
import multiprocessing
import os
import signal
import socket
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, cast

import uvicorn
from sqlalchemy.exc import SQLAlchemyError
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from fencepost._core.background import BackgroundTask, BackgroundThread
from fencepost.campus.app import create_app
from fencepost.campus.logs import first_line, log, rate_limited_logging
from fencepost.campus.metrics.registry import WorkerMetrics
from fencepost.campus.service import Campus
from fencepost.campus.settings import Settings, bracketed
from fencepost.campus.web.render import zone, zone_at
from fencepost.errors import FencepostError, OutcomeUnknown, Unavailable
from fencepost.server.installation import masked

type ServingHook = Callable[[Campus], AbstractAsyncContextManager[None]]


STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
STOPPING: Final = "campus is stopping: finishing requests and writing likes to the database"
_GC_THRESHOLD: Final = 20_000

HEAD_MAX: Final = 64 * 1024

_READY: Final = "ready"
_POLL_INTERVAL: Final = 0.1
_RESTART_INTERVAL: Final = 3.0


class CannotServe(Exception):
    """The service cannot run. The message is one line with the cause and the fix."""


class _Server(uvicorn.Server):
    """A server that leaves signals alone. uvicorn would re-raise them before likes are drained."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


def run(settings: Settings, echo: Callable[[str], None] = print) -> None:
    """Serve until SIGTERM or SIGINT, then drain and return. ``echo`` prints status lines.

    Raises:
        CannotServe: Start-up failed.
    """

    @asynccontextmanager
    async def announce(_campus: Campus) -> AsyncIterator[None]:
        echo(started_message(settings, listener))
        yield
        echo(STOPPING)

    with listen(settings) as listener:
        echo(stopped_message(serve_on(listener, settings, announce)))


def listen(settings: Settings) -> socket.socket:
    """Open the listening socket. Do this first, so that a busy port starts nothing else.

    Raises:
        CannotServe: The port is in use, the address does not belong to this machine, or a deployed
            campus has no time zone.
    """
    if settings.is_deployed and not zone_at(os.environ.get("TZ", "")):
        raise CannotServe(
            f"TZ does not name a time zone. If campus already has activities, set TZ={zone()}, which"
            " keeps the times on its pages. Otherwise set your own zone, such as TZ=Europe/Berlin"
        )
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    try:
        # Listen immediately, because two processes could both succeed in binding the port.
        return socket.create_server((settings.host, settings.port), family=family, backlog=1024)
    except OSError as error:
        address = f"{bracketed(settings.host)}:{settings.port}"
        if error.errno == errno.EADDRINUSE:
            hint = "if an earlier campus uses it, stop that. Otherwise pass another --port (make serve PORT=…)"
            raise CannotServe(f"{address} is taken: {hint}") from error
        reason = (error.strerror or str(error)).partition(" (while")[0]  # Omit the address.
        raise CannotServe(f"cannot listen on {address}: {reason}") from error


def serve_on(listener: socket.socket, settings: Settings, hook: ServingHook) -> int | None:
    """Serve inside ``hook``'s context until a stop signal, and return ``Campus.unflushed``.

    Raises:
        CannotServe: Start-up failed.
    """
    try:
        with rate_limited_logging(), asyncio.Runner(loop_factory=_loop_factory()) as runner:
            return runner.run(_serve(listener, settings, hook))
    except SQLAlchemyError as error:
        reason = "; ".join([first_line(error), *getattr(error, "__notes__", ())])
        raise CannotServe(f"cannot use the database: {reason}") from error
    except FencepostError as error:
        from_sql = isinstance(error.__cause__, SQLAlchemyError)
        if from_sql or not isinstance(error, Unavailable | OutcomeUnknown):
            raise CannotServe(str(error)) from error
        server = "the server at FENCEPOST_URL" if settings.url else "the embedded server"
        raise CannotServe(f"cannot use {server}: {error}") from error


async def _serve(listener: socket.socket, settings: Settings, hook: ServingHook) -> int | None:
    app = create_app(settings)
    server = _Server(
        uvicorn.Config(
            app,
            lifespan="off",  # It runs below, so that a failure is one line and not a traceback.
            http=HttpProtocol,
            ws="none",
            log_config=None,
            access_log=False,
            server_header=False,
            timeout_graceful_shutdown=max(1, int(settings.drain)),
        )
    )
    _stop_on_signals(server, settings)
    async with app.router.lifespan_context(app):
        campus: Campus = app.state.campus
        # Concurrent requests keep thousands of objects alive. At the default threshold, the
        # collector scans them, and everything created at start-up, many times per second.
        gc.freeze()
        gc.set_threshold(_GC_THRESHOLD)
        async with hook(campus):
            await server.serve(sockets=[listener])
    return campus.unflushed


def started_message(settings: Settings, listener: socket.socket) -> str:
    """Return the line that announces the service's URL and time zone."""
    server = f"server at {masked(settings.url)}" if settings.url else "embedded server"
    return (
        f"campus is on http://{bracketed(settings.host)}:{listener.getsockname()[1]}"
        f"{settings.root_path} (data in {settings.data}, likes on the {server}, times in {zone()};"
        " Ctrl-C stops it)"
    )


def stopped_message(unflushed: int | None) -> str:
    """Return the line that reports whether all likes reached the database."""
    if unflushed is None:
        return "campus has stopped; any unflushed likes remain in the journal"
    if unflushed:
        return f"campus has stopped; likes of {unflushed} activities wait in the journal"
    return "campus has stopped; every like is in the database"


def _stop_on_signals(server: uvicorn.Server, settings: Settings) -> None:
    def stop() -> None:
        if server.should_exit:
            # A worker can get one signal twice: with its process group and from the supervisor.
            server.force_exit = settings.workers == 1
            return
        server.should_exit = True
        # This needs a thread, because a database call can still hang after the loop has ended.
        BackgroundThread("campus-stop-timeout", abort).start(settings.stop_timeout)

    def abort() -> None:
        log.error("shutdown timed out; acknowledged likes remain in the journal")
        os._exit(1)

    for number in STOP_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, stop)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    if importlib.util.find_spec("uvloop") is None:
        return None
    import uvloop

    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory


# -- The server's side of an HTTP connection.


class HttpProtocol(HttpToolsProtocol):
    """uvicorn's httptools protocol with buffered writes and a limit on the request head.

    httptools itself buffers a URL, header or trailer of any length.
    """

    _head_bytes = 0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(cast("asyncio.Transport", _BufferedTransport(transport)))

    def data_received(self, data: bytes | memoryview) -> None:
        self._head_bytes += len(data)
        super().data_received(data)
        if self._head_bytes > HEAD_MAX and not self.transport.is_closing():
            self.send_400_response("The request headers are too large.")

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._head_bytes = 0
        super().on_message_complete()


class _BufferedTransport:
    """Joins the writes of one event-loop iteration.

    uvicorn writes a response's head and body separately, which costs two system calls and two
    TCP segments.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._pending: list[bytes] = []
        self.is_closing = transport.is_closing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        if not self._pending:
            self._loop.call_soon(self._flush)
        self._pending.append(data)

    def close(self) -> None:
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        pending = self._pending
        self._pending = []
        if pending and not self.is_closing():
            self._transport.write(b"".join(pending))


# -- Several processes that share one listening socket.
#
# Each worker is a complete campus process. The supervisor replaces workers that die, and workers
# stop when the supervisor dies. uvicorn's supervisor is not used because it cannot report a
# worker's start-up error or the result of its drain.


@dataclass(frozen=True)
class _WorkerConfig:
    settings: Settings
    listener: socket.socket
    metrics_dir: Path
    configure_logging: Callable[[], None]


class _Worker:
    """The supervisor's handle on one worker process."""

    def __init__(self, config: _WorkerConfig, index: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, child_pipe = context.Pipe()
        self.process = context.Process(target=_work, args=(config, index, child_pipe))
        with child_pipe:
            self.process.start()
        self.started_at = time.monotonic()
        self.stopped_at = 0.0
        self.ready = False
        self.error: CannotServe | None = None
        self.unflushed: int | None = None

    def poll(self) -> bool:
        """Read the worker's reports and return whether it is still running."""
        alive = self.process.is_alive()  # Check first, so that no final report is missed.
        with contextlib.suppress(EOFError, OSError):
            while self._pipe.poll():
                report = self._pipe.recv()
                if report == _READY:
                    self.ready = True
                elif isinstance(report, CannotServe):
                    self.error = report
                else:
                    self.unflushed, self.stopped_at = report
        return alive

    def failure(self) -> CannotServe:
        return self.error or CannotServe(f"a worker exited with status {self.process.exitcode}")


def run_workers(
    settings: Settings, echo: Callable[[str], None], configure_logging: Callable[[], None]
) -> None:
    """Supervise ``settings.workers`` processes until SIGTERM or SIGINT.

    Args:
        settings: Settings for every worker.
        echo: Prints a status line.
        configure_logging: A module-level function that each worker calls first.

    Raises:
        CannotServe: A worker failed during the initial start-up, or did not stop cleanly.
    """
    signals: list[int] = []
    workers: list[_Worker] = []
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(listen(settings))
        stack.enter_context(rate_limited_logging())
        metrics_dir = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="campus-")))
        for number in STOP_SIGNALS:
            previous = signal.signal(number, lambda received, _: signals.append(received))
            stack.callback(signal.signal, number, previous)
        config = _WorkerConfig(settings, listener, metrics_dir, configure_logging)
        try:
            workers.extend(_Worker(config, index) for index in range(settings.workers))
            if _wait_until_ready(workers, signals):
                echo(started_message(settings, listener))
            while not signals:
                _replace_dead(workers, config)
                time.sleep(_POLL_INTERVAL)
            echo(STOPPING)
            serving = [worker for worker in workers if worker.poll() and worker.ready]
        finally:
            listener.close()
            _stop(workers, settings.stop_timeout, signals)
    # Only the worker that stopped last has seen the final state of the journal.
    echo(stopped_message(max(workers, key=lambda worker: worker.stopped_at).unflushed))
    for worker in serving:
        if worker.process.exitcode:
            raise worker.failure()


def _wait_until_ready(workers: list[_Worker], signals: list[int]) -> bool:
    while not signals and not all(worker.ready for worker in workers):
        time.sleep(_POLL_INTERVAL)
        for worker in workers:
            if not worker.poll() and not signals:
                raise worker.failure()
    return not signals


def _replace_dead(workers: list[_Worker], config: _WorkerConfig) -> None:
    for index, worker in enumerate(workers):
        if not worker.poll() and time.monotonic() - worker.started_at >= _RESTART_INTERVAL:
            log.warning("restarting worker %d: %s", index, worker.failure())
            workers[index] = _Worker(config, index)


def _stop(workers: list[_Worker], timeout: float, signals: list[int]) -> None:
    """Stop all workers. Kill them after ``timeout`` seconds, or on a second signal."""
    deadline = time.monotonic() + timeout
    for worker in workers:
        worker.process.terminate()
    for worker in workers:
        while worker.poll():
            if len(signals) > 1 or time.monotonic() > deadline:
                worker.process.kill()
            worker.process.join(_POLL_INTERVAL)


def _work(config: _WorkerConfig, index: int, supervisor: Connection) -> None:
    """The main function of a worker process."""

    def report(message: object) -> None:
        with contextlib.suppress(OSError):  # The supervisor has died.
            supervisor.send(message)

    def stop() -> None:
        asyncio.get_running_loop().remove_reader(supervisor.fileno())
        signal.raise_signal(signal.SIGTERM)

    @contextlib.asynccontextmanager
    async def supervised(campus: Campus) -> AsyncIterator[None]:
        # The supervisor never writes, so its pipe becomes readable only when it dies.
        asyncio.get_running_loop().add_reader(supervisor.fileno(), stop)
        combined = WorkerMetrics(campus.metrics.registry, config.metrics_dir, index)
        campus.metrics.exposed = combined
        async with BackgroundTask("campus-metrics", combined.publish):
            report(_READY)
            yield

    config.configure_logging()
    try:
        report((serve_on(config.listener, config.settings, supervised), time.monotonic()))
    except CannotServe as error:
        report(error)
