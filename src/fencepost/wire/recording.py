"""Record which keys the clients of this process read, as a trace for cache simulation.

A recording wraps the transports' methods while it is open, so it costs nothing at other times. It
covers read commands such as GET, which means one per cache read, and not keys that scripts touch.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from fencepost._core.script import Call
from fencepost.errors import Refused
from fencepost.local.trace import Recorder
from fencepost.wire.aio.server import AsyncServer
from fencepost.wire.sync.server import SyncServer
from fencepost.wire.transport import Transport

_READS: Final = frozenset({"get", "hget", "hmget", "hgetall", "smembers", "zrange", "lrange"})
_ENTRY_POINTS: Final[tuple[tuple[type[Any], str], ...]] = (
    (AsyncServer, "try_send"),
    (AsyncServer, "_try_send_all"),
    (SyncServer, "run"),
    (SyncServer, "run_shared"),
    (Transport, "all"),
)
_recording = threading.Lock()
_thread = threading.local()


@contextlib.contextmanager
def recording(
    path: Path | str, rate: float = 0.1, *, limit: int = 10_000_000, match: str = "*"
) -> Iterator[Recorder]:
    """Record the keys that all clients of this process read, until the block ends.

    Args:
        path: The trace file, which is overwritten. It takes 4 bytes per request.
        rate: The fraction of keys to sample.
        limit: Maximum number of requests to record.
        match: A glob pattern for server keys, such as ``*:cache:products:*``.

    Raises:
        Refused: Another recording is in progress, or an option is invalid.
        OSError: The file cannot be created.
    """
    if not _recording.acquire(blocking=False):
        raise Refused("a recording is already in progress in this process; end it first")
    with contextlib.ExitStack() as stack:
        stack.callback(_recording.release)
        recorder = Recorder(path, rate, limit)
        stack.callback(recorder.close)

        def record(call: Call[Any]) -> None:
            if call.script is None and call.verb.lower() in _READS:
                key = _text(call.keys[0] if call.keys else call.args[1])
                if match == "*" or fnmatchcase(key, match):
                    recorder.see(key)

        for cls, name in _ENTRY_POINTS:
            method = getattr(cls, name)
            stack.callback(setattr, cls, name, method)
            setattr(cls, name, _wrap(method, record))
        yield recorder


def _text(key: object) -> str:
    return key.decode("utf-8", "replace") if isinstance(key, bytes) else str(key)


def _wrap(method: Callable[..., Any], record: Callable[[Call[Any]], None]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapper(self: Any, calls: Any, *args: Any, **kwargs: Any) -> Any:
        if getattr(_thread, "nested", False):  # The outer entry point records the call.
            return method(self, calls, *args, **kwargs)
        _thread.nested = True
        try:
            result = method(self, calls, *args, **kwargs)
        finally:
            _thread.nested = False
        for call in (calls,) if isinstance(calls, Call) else calls:
            record(call)
        return result

    return wrapper
