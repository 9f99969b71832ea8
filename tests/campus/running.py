"""Helpers that run campus in this process or as ``fencepost serve``."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import asynccontextmanager, closing
from html.parser import HTMLParser
from typing import TYPE_CHECKING, Any

import httpx
from click.testing import CliRunner, Result

from fencepost.campus.app import create_app
from fencepost.cli import main
from support import preloaded
from support.process import bytecode
from support.servers.valkey import register_child, unregister_child

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from pathlib import Path

    from fencepost.campus.settings import Settings

BASE = "http://localhost"
TIMEOUT = 60.0


@asynccontextmanager
async def open_app(settings: Settings) -> AsyncIterator[httpx.AsyncClient]:
    """A client of an app in this process; ``client.app`` is the app."""
    app = create_app(settings)
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with (
        app.router.lifespan_context(app),
        httpx.AsyncClient(transport=transport, base_url=BASE) as client,
    ):
        client.app = app  # type: ignore[attr-defined]
        yield client


def campus(api: httpx.AsyncClient) -> Any:
    """Return the service behind a client from ``open_app``."""
    return api.app.state.campus


async def eventually(check: Callable[[], Awaitable[bool]]) -> None:
    """Wait until ``check()`` holds."""
    deadline = time.monotonic() + TIMEOUT
    while not await check():
        assert time.monotonic() < deadline, f"timed out waiting for {check}"
        await asyncio.sleep(0.01)


class Forms(HTMLParser):
    """Parses a page's links, and its forms' fields and buttons by form action."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.forms: dict[str, dict[str, str]] = {}
        self.buttons: dict[str, dict[str, str | None]] = {}
        self.links: list[str] = []
        self._action = ""
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = dict(attrs)
        if tag == "form":
            self._action = given.get("action") or ""
            self.forms[self._action] = {}
        elif tag == "input" and given.get("name"):
            self.forms[self._action][given["name"] or ""] = given.get("value") or ""
        elif tag == "a":
            self.links.append(given["href"] or "")
        elif tag == "button":
            self.buttons[self._action] = given


def like_state(page: str, activity: int) -> tuple[str | None, int | None]:
    """Return a like button's ``aria-pressed`` and count, or None for an unknown value."""
    found = re.search(rf'<form class="like" id="like-{activity}".*?</form>', page, re.S)
    assert found, f"no like button for {activity} in {page}"
    pressed = re.search(r'aria-pressed="(\w+)"', found[0])
    count = re.search(r'class="count"[^>]*>([\d,?]+)<', found[0])
    assert count
    known = count[1].replace(",", "")
    return pressed and pressed[1], int(known) if known != "?" else None


class Serve:
    """One ``fencepost serve`` process on a free port."""

    def __init__(
        self,
        *options: str,
        env: dict[str, str] | None = None,
        popen: Callable[..., Any] = preloaded.CAMPUS.popen,
    ) -> None:
        clean = {name: text for name, text in os.environ.items() if "FENCEPOST" not in name}
        self._process = popen(
            [sys.executable, "-m", "fencepost.cli", "serve", "--port", "0", *options],
            env={**clean, "PYTHONUNBUFFERED": "1", **bytecode(), **(env or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pipesize=2
            ** 20,  # Nothing reads the log until the end, and a full pipe stops the service.
            text=True,
            start_new_session=True,
        )
        register_child(self._process)
        self._url: str | None = None
        self.output = ""

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def url(self) -> str:
        """The service's URL. The first access waits for start-up."""
        if self._url is None:
            assert self._process.stdout is not None
            line = self._process.stdout.readline()
            self.output += line
            found = re.search(r"http://\S+", line)
            if not found:
                code, output, errors = self.wait()
                raise AssertionError(f"it did not start ({code}): {line}{output}{errors}")
            self._url = found[0]
        return self._url

    def client(self) -> httpx.Client:
        return httpx.Client(base_url=self.url, timeout=30)

    def send_signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def wait(self) -> tuple[int, str, str]:
        """Wait for the process and return its exit code, stdout and stderr."""
        output, errors = self._process.communicate(timeout=TIMEOUT)
        unregister_child(self._process)
        self.output += output
        return self._process.returncode, self.output, errors

    def stop(self) -> tuple[int, str, str]:
        self.send_signal(signal.SIGTERM)
        return self.wait()

    def kill(self) -> str:
        """Kill the process if it is running, and return its stderr."""
        if self._process.poll() is not None:
            unregister_child(self._process)
            return ""
        self._process.kill()
        errors = self._process.communicate()[1]
        unregister_child(self._process)
        return errors


async def command(*arguments: object) -> Result:
    """Run a ``fencepost`` command in a thread, without fencepost's environment variables."""
    runner = CliRunner(env={name: None for name in os.environ if name.startswith("FENCEPOST_")})
    logger = logging.getLogger("fencepost")
    level = logger.level
    try:
        return await asyncio.to_thread(
            runner.invoke, main, list(map(str, arguments)), catch_exceptions=False
        )
    finally:
        logger.setLevel(level)


def in_sql(data: Path) -> dict[int, tuple[int, int]]:
    """Return the number of like rows and the ``like_count`` of each liked activity."""
    query = """
        SELECT a.id, COUNT(l.user_id), a.like_count FROM activities a
        LEFT JOIN activities_likes l ON l.activity_id = a.id
        GROUP BY a.id HAVING COUNT(l.user_id) > 0 OR a.like_count <> 0
    """
    with closing(sqlite3.connect(data / "campus.sqlite3")) as connection:
        return {item: (rows, count) for item, rows, count in connection.execute(query)}
