"""One child process, as the supervisor controls it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from typing import Final, Protocol, Self

import msgspec

from fencepost._core.aio import clock, new_task
from fencepost.jobs.pool import messages, reaper
from fencepost.jobs.pool.messages import LENGTH, Command, Report, Setup
from fencepost.jobs.worker.outcome import MAX_TRACEBACK_LENGTH

_EXIT_POLL_INTERVAL: Final = 0.05
_KILL_TIMEOUT: Final = 2.0


class MetricsSink(Protocol):
    """Receives the metrics of child processes."""

    def update(self, pid: int, data: bytes) -> None:
        """Replace a child's values."""

    def retire(self, pid: int) -> None:
        """Record that a child has ended."""


class ChildProcess:
    """A child below its reaper, so that killing it also ends the processes of its job.

    Attributes:
        pid: The child's process id, or the reaper's until the child is ready.
        jobs: Number of jobs that were sent to the child.
    """

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        stacks: int,
        metrics: MetricsSink | None,
    ) -> None:
        self._process = process
        self._reader, self._writer = streams
        self._stacks = stacks
        self._metrics = metrics
        self._closed = False
        self.pid = process.pid
        self.jobs = 0
        self._report = new_task(self._read_report())

    @classmethod
    async def spawn(cls, command: Sequence[str], metrics: MetricsSink | None) -> Self:
        """Start ``command``, with the number of its socket descriptor as the last argument."""
        with contextlib.ExitStack() as always, contextlib.ExitStack() as on_error:
            parent_socket, child_socket = socket.socketpair()
            descriptor = always.enter_context(child_socket).fileno()
            streams = await asyncio.open_connection(sock=parent_socket)
            on_error.callback(streams[1].close)
            stacks, child_stacks = os.pipe()
            on_error.callback(os.close, stacks)
            always.callback(os.close, child_stacks)
            os.set_blocking(stacks, False)
            # A new interpreter is started, because forking a process with threads is unsafe.
            process = subprocess.Popen(  # noqa: ASYNC220, S603  # It returns as soon as exec succeeds.
                [sys.executable, "-P", "-S", reaper.__file__, *command, str(descriptor)],
                stdin=subprocess.DEVNULL,
                pass_fds=[descriptor, child_stacks],
                start_new_session=True,
            )
            on_error.pop_all()
        child = cls(process, streams, stacks, metrics)
        child.send(Setup(child_stacks, metrics is not None))
        return child

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return not self._closed and self._process.poll() is None

    def send(self, command: Command) -> None:
        """Send a command without waiting."""
        if not self._writer.is_closing():
            self._writer.write(messages.encode(command))

    async def receive(self) -> Report | None:
        """Wait briefly for the next report, and return None if there is none yet.

        Raises:
            ChildProcessError: The child died or closed its connection.
        """
        # The socket can outlive the child if a handler forked, so the process is checked too.
        was_alive = self.alive
        await asyncio.wait([self._report], timeout=_EXIT_POLL_INTERVAL)
        if self._report.done() and (report := self._report.result()) is not None:
            self._report = new_task(self._read_report())
            return report
        if was_alive and not self._report.done():
            return None
        await self.wait(5.0)
        code = self._process.returncode
        if code is None:
            raise ChildProcessError(f"process {self.pid} closed its connection")
        cause = f"exited with status {code}" if code >= 0 else f"was killed by signal {-code}"
        raise ChildProcessError(f"process {self.pid} {cause}")

    async def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the process to exit, and reap it."""
        deadline = clock() + seconds
        while self._process.poll() is None and clock() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    def interrupt(self) -> None:
        """Make the child record its stack, and interrupt a handler that blocks its event loop."""
        self._process.send_signal(reaper.TIME_LIMIT_SIGNAL)

    def read_stack(self) -> str:
        """Return the stack that the child recorded when it was interrupted."""
        try:
            return os.read(self._stacks, MAX_TRACEBACK_LENGTH).decode(errors="replace").rstrip()
        except BlockingIOError:
            return ""

    async def end(self, seconds: float) -> None:
        """Give the child time to exit. Then kill it, and wait until its subprocesses have ended."""
        try:
            await self.wait(seconds)
            if seconds and not self.alive:  # Read its last metrics.
                await asyncio.wait([self._report], timeout=_EXIT_POLL_INTERVAL)
        finally:
            self.kill()
        await self.wait(_KILL_TIMEOUT)

    def kill(self) -> None:
        """Kill the child and its subprocesses without waiting, and close the connection."""
        if self._closed:
            return
        self._closed = True
        self._process.send_signal(reaper.KILL_SIGNAL)
        if self._process.returncode == -signal.SIGKILL:  # The reaper itself may have been killed.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        self._report.cancel()
        self._writer.close()
        os.close(self._stacks)
        if self._metrics is not None:
            self._metrics.retire(self.pid)

    async def _read_report(self) -> Report | None:
        with contextlib.suppress(EOFError, OSError, msgspec.DecodeError):
            while True:
                [length] = LENGTH.unpack(await self._reader.readexactly(LENGTH.size))
                message = messages.decode_report(await self._reader.readexactly(length))
                if isinstance(message, Report):
                    self.pid = message.pid or self.pid
                    return message
                if self._metrics is not None:
                    self._metrics.update(self.pid, message.data)
        return None
