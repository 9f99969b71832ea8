"""The test helpers: capability checks, server processes and event loops."""

from __future__ import annotations

import asyncio
import itertools
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from support import loops
from support.require import require, required
from support.servers import ports
from support.servers.valkey import ServerProcess, find_binary
from support.until import until_sync


def send_command(server: ServerProcess, line: str) -> bytes:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(5)
        sock.connect(str(server.socket))
        sock.sendall(line.encode() + b"\r\n")
        return sock.recv(1000)


def has_exited(pid: int) -> bool:
    """Return whether a process has exited, even if it has not been reaped."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_missing_capability_skips_unless_required(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("FENCEPOST_REQUIRE", raising=False)
    with pytest.raises(pytest.skip.Exception, match="redis: no server here"):
        require("redis", False, "no server here")
    monkeypatch.setenv("FENCEPOST_REQUIRE", "browser, redis")
    with pytest.raises(pytest.fail.Exception, match="redis"):
        require("redis", False, "no server here")
    require("redis", True)


def test_unknown_required_capability_is_rejected() -> None:
    with pytest.raises(pytest.UsageError, match="reddis"):
        required("reddis")


def test_server_url_answers(server: ServerProcess, server_url: str) -> None:
    assert server_url == f"unix://{server.socket}?socket_timeout=20"
    assert send_command(server, "PING") == b"+PONG\r\n"


def test_no_port_is_given_twice_while_its_server_has_yet_to_start(tmp_path, monkeypatch):
    program = "from support.servers.ports import free_port as f; print(*(f() for _ in range(500)))"
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", program], cwd=Path(__file__).parent, stdout=subprocess.PIPE
        )
        for _ in range(2)
    ]
    given = [port for process in processes for port in process.communicate()[0].split()]
    assert len(set(given)) == 1000


def test_port_of_another_program_is_skipped(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        taken, free = listener.getsockname()[1], ports.free_port()
        monkeypatch.setattr(ports, "PORTS", (taken, free))
        monkeypatch.setattr(ports, "_next_number", itertools.count().__next__)
        assert ports.free_port() == free


def test_restart_keeps_data_unless_emptied() -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess(aof="always", port=0) as server:
        url = server.url
        assert send_command(server, "SET k v") == b"+OK\r\n"
        server.restart()
        assert send_command(server, "GET k") == b"$1\r\nv\r\n"
        server.restart(empty=True)
        assert send_command(server, "GET k") == b"$-1\r\n"
        assert server.url == url
    assert not server.home.exists()


def test_paused_server_does_not_reply_and_can_be_killed() -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess() as server:
        pid = server.pid
        server.pause()
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(0.1)
            sock.connect(str(server.socket))
            sock.sendall(b"PING\r\n")
            with pytest.raises(TimeoutError):
                sock.recv(1)
            server.resume()
            sock.settimeout(5)
            assert sock.recv(7) == b"+PONG\r\n"
        server.pause()
    assert has_exited(pid)


def test_startup_error_includes_server_output() -> None:
    require("valkey", find_binary("valkey") is not None)
    with (
        pytest.raises(RuntimeError, match="no-such-option"),
        ServerProcess("valkey", "--no-such-option", "1"),
    ):
        pass


def test_killed_test_run_leaves_no_server() -> None:
    require("valkey", find_binary("valkey") is not None)
    program = (
        "import os, signal; from support.servers.valkey import ServerProcess; s = ServerProcess().start();"
        "print(s.pid, s.home, flush=True); os.kill(os.getpid(), signal.SIGKILL)"
    )
    run = subprocess.run(
        [sys.executable, "-c", program],
        cwd=Path(__file__).parent,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    pid, home = run.stdout.split()
    # The reaper keeps stderr open until it has finished, so run() has waited for it.
    until_sync(lambda: has_exited(int(pid)))  # SIGKILL takes effect asynchronously.
    assert not Path(home).exists()


@pytest.mark.parametrize(
    ("ending", "report"),
    [("os.abort()", "*line 3 in test_crash"), ("os._exit(1)", "It left no stacks*")],
)
def test_failure_of_a_crashed_worker_shows_its_stacks(pytester, monkeypatch, ending, report):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(f"import os\ndef test_crash():\n    {ending}")
    result = pytester.runpytest_subprocess("-p", "xdist.plugin", "-p", "support.crashes", "-n", "1")
    result.stdout.fnmatch_lines(["*= FAILURES =*", "*crashed while running*", report])


@pytest.mark.parametrize("protected", [True, False], ids=["protected", "control"])
def test_worker_that_crashes_in_the_collection_fails_the_run(pytester, monkeypatch, protected):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeconftest("def pytest_xdist_node_collection_finished(): open('done', 'w').close()")
    pytester.makepyfile("""
        import os, time
        while os.environ["PYTEST_XDIST_WORKER"] == "gw0":
            if os.path.exists("done"):  # The other worker has collected the test.
                os.abort()
            time.sleep(0.01)
        def test_it(): ...
    """)
    plugins = ["-pxdist.plugin", *["-psupport.crashes"] * protected]
    result = pytester.runpytest_subprocess(*plugins, "-n2", "--max-worker-restart=0")
    assert result.ret == (1 if protected else 0)
    assert ("line 4 in <module>" in result.stdout.str()) == protected


@loops.on_both_loops
async def test_marked_tests_run_on_both_loops(anyio_backend: loops.Backend) -> None:
    module = type(asyncio.get_running_loop()).__module__
    assert module.startswith("uvloop") == (anyio_backend == loops.UVLOOP)


async def test_default_loop_is_asyncio() -> None:
    assert type(asyncio.get_running_loop()).__module__.startswith("asyncio")
