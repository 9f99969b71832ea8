"""One child process, as the supervisor controls it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
from collections.abc import Sequence
from typing import Final, Self

import msgspec

from fencepost._core.aio import clock, new_task
from fencepost.jobs.pool import messages
from fencepost.jobs.pool.messages import LENGTH, Command, Report

_EXIT_POLL_INTERVAL: Final = 0.05


class ChildProcess:
    """A child in its own process group, so that killing it also ends the processes of its job.

    Attributes:
        jobs: Number of jobs that were sent to the child.
    """

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._process = process
        self._reader = reader
        self._writer = writer
        self._closed = False
        self.pid = process.pid
        self.jobs = 0
        self._report = new_task(self._read_report())

    @classmethod
    async def spawn(cls, command: Sequence[str]) -> Self:
        """Start ``command``, with the number of its socket descriptor as the last argument."""
        parent_socket, child_socket = socket.socketpair()
        with child_socket:
            reader, writer = await asyncio.open_connection(sock=parent_socket)
            try:
                # A new interpreter is started, because forking a process with threads is unsafe.
                process = subprocess.Popen(  # noqa: ASYNC220, S603  # It returns as soon as exec succeeds.
                    [*command, str(child_socket.fileno())],
                    stdin=subprocess.DEVNULL,
                    pass_fds=[child_socket.fileno()],
                    start_new_session=True,
                )
            except OSError:
                writer.close()
                raise
        return cls(process, reader, writer)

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

    def kill(self) -> None:
        """Kill the process group, and close the connection."""
        if not self._closed:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        self.close()

    def close(self) -> None:
        """Close the connection to a child that has exited."""
        self._closed = True
        self._report.cancel()
        self._writer.close()

    async def _read_report(self) -> Report | None:
        try:
            prefix = await self._reader.readexactly(LENGTH.size)
            return messages.decode_report(await self._reader.readexactly(*LENGTH.unpack(prefix)))
        except (EOFError, OSError, msgspec.DecodeError):
            return None
