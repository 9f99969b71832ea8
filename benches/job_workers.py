"""Start each library's worker from its own command line, and time it on a backlog."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import psutil

from benches import ROOT
from benches.clients import Round
from benches.job_apps import RECORD
from benches.rounds import Contestant, client_process, python_for, server_cpu
from support.servers.valkey import ServerProcess

_TIMEOUT = 60
_MAX_PAUSE = 2.0
"""The seconds for which a worker may be paused. A longer pause could trigger its timeouts."""


@dataclass(frozen=True)
class Setup:
    """A module of ``benches.job_apps``, and the arguments of ``python -m`` that run its worker."""

    library: str
    app: str
    command: str
    env: dict[str, str] = field(default_factory=dict)
    copies: int = 1
    """How many times the command is started."""

    @property
    def module(self) -> str:
        return f"benches.job_apps.{self.app}_app"

    def sender(self, url: str, kind: str) -> AbstractContextManager[Contestant]:
        """Start a process that sends jobs of one kind."""
        arguments = {"app": self.module, "env": self.env | {"BENCH_URL": url}, "kind": kind}
        return client_process("senders", self.library, partial(server_cpu, url), arguments)


@dataclass
class Worker:
    """The running copies of a worker and their children, on a server of their own."""

    setup: Setup
    url: str
    copies: list[psutil.Popen]
    log: Path

    def memory(self) -> int:
        """Return the bytes in use. On Linux, a page that the processes share counts once."""
        usage = [process.memory_full_info() for process in self._processes()]
        return sum(getattr(each, "pss", each.rss) for each in usage)

    def signal(self, number: int) -> None:
        """Signal every process, because a child can have its own process group."""
        for process in self._processes():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    @contextmanager
    def backlogs(self, kind: str) -> Iterator[Contestant]:
        """Wait until the worker runs jobs, and yield a contestant that times one backlog."""
        send_time_ratio = 0.25

        def run(seconds: float) -> Round:
            nonlocal send_time_ratio
            self.signal(signal.SIGSTOP)  # Otherwise it would prefetch before the clock starts.
            sent = send(min(max(seconds * send_time_ratio, 0.02), _MAX_PAUSE))
            cpu = self._cpu()
            server = server_cpu(self.url)
            processes = self._processes()
            started = time.time()
            for process in processes:
                process.resume()
            elapsed = self._wait_for(sent.calls) - started
            send_time_ratio = sent.seconds / elapsed
            return Round(
                sent.calls, elapsed, self._cpu() - cpu, None, server_cpu(self.url) - server
            )

        with self.setup.sender(self.url, kind) as sender:

            def send(seconds: float) -> Round:
                while not (sent := sender(seconds)).calls:  # A busy machine can miss a short turn.
                    pass
                return sent

            self._wait_for(send(0.02).calls)
            yield run

    @contextmanager
    def round_trips(self, kind: str) -> Iterator[Contestant]:
        """Yield a contestant whose sender waits for each result. Its CPU includes the worker's."""

        def run(seconds: float) -> Round:
            cpu = self._cpu()
            while not (result := sender(seconds)).calls:  # A busy machine can miss a short turn.
                pass
            return replace(result, client_cpu=result.client_cpu + self._cpu() - cpu, p99=None)

        with self.setup.sender(self.url, kind) as sender:
            yield run

    def _wait_for(self, count: int) -> float:
        """Check that ``count`` jobs run once each, and return the time at which the last ended."""
        deadline = time.monotonic() + _TIMEOUT
        while self.log.stat().st_size < count * RECORD.size:
            if time.monotonic() > deadline or any(each.poll() is not None for each in self.copies):
                break
            time.sleep(0.01)
        time.sleep(0.02)  # Let the worker acknowledge the last jobs.
        records = list(RECORD.iter_unpack(self.log.read_bytes()))
        ends = dict(records)
        if not len(records) == len(ends) == count:
            raise RuntimeError(
                f"{self.setup.library} ran {len(ends)} of {count} jobs in {len(records)} runs"
            )
        os.truncate(self.log, 0)
        return max(ends.values())

    def _processes(self) -> list[psutil.Process]:
        processes = []
        for process in self.copies:
            with suppress(psutil.NoSuchProcess):
                processes += [process, *process.children(recursive=True)]
        return processes

    def _cpu(self) -> float:
        return sum(map(_cpu_seconds, self._processes()))


def _cpu_seconds(process: psutil.Process) -> float:
    if sys.platform == "linux":  # psutil counts in ticks of 10 ms there.
        return time.clock_gettime(~process.pid << 3 | 2)  # The id from clock_getcpuclockid(3).
    return sum(process.cpu_times()[:2])


@contextmanager
def running(setup: Setup) -> Iterator[Worker]:
    """Start a server and a worker. An error gets the end of the worker's output as a note."""
    with (
        ServerProcess(port=0, aof="everysec") as server,
        tempfile.NamedTemporaryFile() as log,
        tempfile.TemporaryFile("a+") as output,
    ):
        arguments = setup.command.format(app=setup.module, url=server.url).split()
        start = partial(
            psutil.Popen,
            [python_for(setup.library), "-m", *arguments],
            cwd=ROOT,
            env=os.environ | setup.env | {"BENCH_URL": server.url, "BENCH_LOG": log.name},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
        worker = Worker(setup, server.url, [start() for _ in range(setup.copies)], Path(log.name))
        try:
            yield worker
        except Exception as error:
            output.seek(0)
            error.add_note(f"Output of {setup.library}: {output.read()[-2000:]}")
            raise
        finally:
            worker.signal(signal.SIGKILL)
            for process in worker.copies:
                process.wait()
