"""A temporary server without persistence that the explorer may flush at any time."""

import re
import shutil
import subprocess
import tempfile
import time
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Final, Self

from fencepost._core import commands
from fencepost._core.port import Port, run_sync
from fencepost.client import Client
from fencepost.errors import Refused, Unavailable
from fencepost.wire.address import parse_url
from fencepost.wire.handshake import TEST_CONFIG
from fencepost.wire.sync.connection import open_connection

# Seconds. The timeouts are generous so that a busy machine does not cause false findings.
_STARTUP_TIMEOUT: Final = 15.0
_CALL_TIMEOUT: Final = 60.0

# Runs the server and leaves a watchdog that kills it when our end of the pipe closes. That happens
# in close(), or when this process exits for any reason.
_WATCHDOG_SCRIPT = """
exec 3<&0
(read -r nothing <&3; kill -9 $$; rm -rf "$0") > /dev/null 2>&1 &
exec "$@" 0< /dev/null 3<&-
"""


class ScratchServer:
    """A server that may be flushed at any time. Use it as a context manager.

    Args:
        url: An existing server, which must be empty. By default a private server is started.

    Raises:
        Refused: The server contains keys, which an exploration would delete.
        Unavailable: No server binary was found, or the server did not start.
    """

    def __init__(self, url: str | None = None) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._home: Path | None = None
        self._may_be_emptied = False
        if url is None:
            url = self._start()
        self.url = url
        self._client = Client.from_url(url, timeout=_CALL_TIMEOUT)
        self.port: Port = self._client.port
        try:
            self._wait_until_ready()
        except BaseException:
            self.close()
            raise

    def _start(self) -> str:
        from fencepost.server.binary import find_binary

        binary = find_binary()
        # Unix socket paths have a length limit.
        self._home = Path(tempfile.mkdtemp(prefix="fp-", dir="/tmp"))
        address = self._home / "s"
        config = self._home / TEST_CONFIG
        config.write_text('save ""\n')
        server = [
            str(binary),
            str(config),
            *("--port", "0", "--unixsocket", str(address), "--unixsocketperm", "700"),
            *("--dir", str(self._home)),
        ]
        self._process = subprocess.Popen(  # noqa: S603
            ["/bin/sh", "-c", _WATCHDOG_SCRIPT, str(self._home), *server],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        return f"unix://{address}"

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + (_STARTUP_TIMEOUT if self._process else 0.0)
        while True:
            try:
                keyspace = run_sync(self.port.run(commands.raw("INFO", "keyspace")))
            except Unavailable:
                if time.monotonic() > deadline or (
                    self._process and self._process.poll() is not None
                ):
                    raise
                time.sleep(0.005)
                continue
            # Count the keys of every database, because FLUSHALL deletes them all.
            if key_count := sum(map(int, re.findall(rb"keys=(\d+)", keyspace))):
                raise Refused(
                    f"{self.url} holds {key_count} keys, and an exploration would delete them; "
                    "start a separate, empty server for it"
                )
            self._may_be_emptied = True
            return

    def empty(self) -> None:
        """Delete all keys."""
        run_sync(self.port.run(commands.raw("FLUSHALL")))

    def close(self) -> None:
        """Stop a private server, or flush a server that was given by URL."""
        if self._process is None and self._may_be_emptied:
            with suppress(Unavailable):
                self.empty()
        self._client.close()
        if self._process is not None:
            assert self._process.stdin is not None
            self._process.stdin.close()
            self._process.wait()
        if self._home is not None:
            shutil.rmtree(self._home, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


def identity_of(server: ScratchServer) -> str:
    """Return the identity by which scripts know the server."""
    connection = open_connection(parse_url(server.url), _CALL_TIMEOUT, _STARTUP_TIMEOUT)
    connection.close("only its handshake was needed")
    return connection.info.identity


def use_server(server: ScratchServer | str | None) -> AbstractContextManager[ScratchServer]:
    """Use the caller's server, or else open one for the duration of a block."""
    return nullcontext(server) if isinstance(server, ScratchServer) else ScratchServer(server)
