"""Drive a cache library over JSON lines: ``worker.py LIBRARY SOCKET LEASE``.

- ``begin`` starts a read, and replies when it has hit or its loader has paused.
- ``end`` lets the loader return a value, and replies when the read has finished.
- ``callers`` makes many concurrent reads.
- ``peek`` and ``forget`` call the library's get and delete.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
from typing import Any

from adapters import ADAPTERS  # type: ignore[import-not-found]  # A sibling of this script.

KEY = "42"
TIMEOUT = 30.0


class Reader:
    """One read whose loader pauses until ``end`` is called."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._loading, self._go = asyncio.Event(), asyncio.Event()
        self._value: Any = None

    async def _load(self) -> Any:
        self._loading.set()
        await self._go.wait()
        return self._value

    async def begin(self) -> dict[str, Any]:
        self._reading = asyncio.ensure_future(self._cache.get(KEY, self._load))
        loading = asyncio.ensure_future(self._loading.wait())
        await asyncio.wait(
            [self._reading, loading], timeout=TIMEOUT, return_when=asyncio.FIRST_COMPLETED
        )
        loading.cancel()
        if self._loading.is_set():
            return {"state": "loading"}
        return {"state": "done" if self._reading.done() else "waiting"}

    async def end(self, value: Any) -> dict[str, Any]:
        self._value = value
        self._go.set()
        await asyncio.wait([self._reading], timeout=TIMEOUT)
        if not self._reading.done():
            return {"error": "the read timed out"}
        error = self._reading.exception()
        return {"value": self._reading.result()} if error is None else {"error": repr(error)}


async def callers(cache: Any, number: int, seconds: float) -> dict[str, Any]:
    """Make ``number`` concurrent reads with a loader that takes ``seconds``."""
    loads = 0

    async def load() -> Any:
        nonlocal loads
        loads += 1
        await asyncio.sleep(seconds)
        return "new"

    reads = (cache.get(KEY, load) for _ in range(number))
    answers = await asyncio.gather(*reads, return_exceptions=True)
    errors = [type(answer).__name__ for answer in answers if isinstance(answer, BaseException)]
    return {"loads": loads, "errors": errors}


async def main(library: str, path: str, lease: float) -> None:
    cache = ADAPTERS[library](path, 600.0, lease)
    await cache.open()
    reader: Reader | None = None
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        request = json.loads(line)
        op = request.pop("op")
        answer: Any
        if op == "begin":
            reader = Reader(cache)
            answer = await reader.begin()
        elif op == "end":
            answer = await reader.end(**request) if reader else {"error": "no read in progress"}
        elif op == "callers":
            answer = await callers(cache, **request)
        elif op == "peek":
            answer = {"value": await cache.peek(KEY)}
        else:
            answer = await cache.forget(KEY)
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    threading.stack_size(256 * 1024)
    asyncio.run(main(sys.argv[1], sys.argv[2], float(sys.argv[3])))
