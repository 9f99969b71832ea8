"""Fixtures for tests of the embedded server."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from server.processes import eventually, processes_in
from support.require import require
from support.servers.valkey import find_binary

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def data(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A path for a new data directory, short enough for a socket. No process may outlive the test."""
    require("valkey", find_binary("valkey") is not None)
    monkeypatch.delenv("FENCEPOST_SERVER", raising=False)
    with tempfile.TemporaryDirectory(prefix="fp-", dir="/tmp") as home:
        data = Path(home).resolve() / "data"
        yield data
        assert_stopped(data)


def assert_stopped(data: Path) -> None:
    """Wait until nothing runs in ``data``. Kill any process that remains and fail the test."""
    try:
        eventually(lambda: not processes_in(data), f"no process in {data}")
    finally:
        for process in processes_in(data):
            process.kill()
