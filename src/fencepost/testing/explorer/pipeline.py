"""Pipeline the known prefix of a schedule during re-execution.

Most of a schedule repeats the start of the previous one, so its requests are known in advance. They
are sent in one write, and the replies are handed out as the protocols reach each step. The server
runs the same requests in the same order. If a protocol makes a different request than predicted,
the run restarts with one round trip per step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from time import monotonic
from typing import Any, Final, TypeVar

from fencepost._core.port import run_sync
from fencepost._core.script import Call
from fencepost.errors import FencepostError, ServerError
from fencepost.testing.scratch import ScratchServer
from fencepost.wire.resp import pack

T = TypeVar("T")
_MAX_PACKED: Final = 10_000  # The number of encoded calls to cache.
_TIMEOUT: Final = 30.0  # Seconds for a write and its replies, allowing for a busy machine.


class PrefixMismatch(BaseException):
    """A protocol made a different request than in an earlier run with the same prefix."""


class PrefixPipeline:
    """Runs the calls of one search, which must have exclusive use of ``server``."""

    def __init__(self, server: ScratchServer) -> None:
        self._server = server
        self._port = server.port
        self._predicted: deque[tuple[Call[Any], Any]] = deque()
        self._probed: tuple[Call[Any], Any] | None = None
        self._connection = server.line()
        self._packed: dict[int, tuple[Call[Any], bytes]] = {}
        self._sent: tuple[Sequence[Call[Any]], Call[Any] | None] | None = None
        self.call_count = 0
        self.writes = 0

    def send_prefix(self, calls: Sequence[Call[Any]], probe: Call[Any] | None = None) -> None:
        """Send the calls of a known prefix. ``run`` later returns their replies.

        Args:
            calls: All calls from the initial FLUSHALL on, so that they can safely run again.
            probe: A read-only call to send after the prefix.
        """
        self._predicted.clear()
        self._probed = None
        # Replies are read on first use, so the server works while the actors are created.
        if self._send(calls if probe is None else (*calls, probe)):
            self._sent = (calls, probe)

    def _receive_prefix(self, calls: Sequence[Call[Any]], probe: Call[Any] | None) -> None:
        replies = self._read(len(calls) + (probe is not None))
        # Only the client handles errors such as NOSCRIPT, so fall back to single calls.
        if any(map(_needs_client, replies)):
            return
        if probe is not None:
            self._probed = (probe, replies.pop())
        self._predicted.extend(zip(calls, replies, strict=True))

    def run(self, call: Call[T], probe: Call[Any] | None = None) -> T:
        """Run one call and return its parsed reply.

        Args:
            call: The command or script to run.
            probe: A read-only call that will probably follow. It is sent in the same write.

        Raises:
            PrefixMismatch: A different call was predicted.
        """
        if self._sent is not None:
            (calls, prefix_probe), self._sent = self._sent, None
            self._receive_prefix(calls, prefix_probe)
        if self._predicted:
            predicted, reply = self._predicted.popleft()
            if not _same(predicted, call):
                self._predicted.clear()
                raise PrefixMismatch(f"{call}, not {predicted}")
            return _parsed(call, reply)
        probed, self._probed = self._probed, None
        if probed is not None and probed[0] is call:
            return _parsed(call, probed[1])
        if probe is not None:
            replies = self._read(2) if self._send((call, probe)) else []
            if replies and not _needs_client(replies[0]):
                if not _needs_client(replies[1]):
                    self._probed = (probe, replies[1])
                return _parsed(call, replies[0])
        self.call_count += 1
        self.writes += 1
        return run_sync(self._port.run(call))

    def _send(self, calls: Sequence[Call[Any]]) -> bool:
        """Send calls in one write. Return False if they cannot be pipelined."""
        if self._sent is not None:  # An interrupted run has left unread replies.
            self._sent = None
            self._connection.close("the run was interrupted")
        connection = self._server.line()
        if connection is not self._connection:
            self._connection = connection
            self._packed.clear()
        try:
            packed = [self._pack(call) for call in calls]
        except FencepostError:  # A call is bound to another server. The client will report that.
            return False
        self.call_count += len(calls)
        self.writes += 1
        connection.send_all(packed, monotonic() + _TIMEOUT)
        return True

    def _pack(self, call: Call[Any]) -> bytes:
        # Runs with the same prefix reuse the same call objects.
        known = self._packed.get(id(call))
        if known is not None and known[0] is call:
            return known[1]
        info = self._connection.info
        packed = pack(call.words(info.identity, info.flagged))
        if len(self._packed) > _MAX_PACKED:
            self._packed.clear()
        self._packed[id(call)] = (call, packed)
        return packed

    def _read(self, count: int) -> list[Any]:
        connection = self._connection
        replies = connection.read_all(count, monotonic() + _TIMEOUT)
        if len(replies) < count:
            raise FencepostError(f"the scratch server ended the connection: {connection.lost}")
        return replies


def _needs_client(reply: Any) -> bool:
    return isinstance(reply, FencepostError) and type(reply) is not ServerError


def _parsed(call: Call[T], reply: Any) -> T:
    if isinstance(reply, FencepostError):
        raise reply
    return call.parse(reply)


def _same(call: Call[Any], other: Call[Any]) -> bool:
    return call is other or (
        call.args == other.args
        and call.keys == other.keys
        and call.verb == other.verb
        and call.only == other.only
        and (call.script is other.script or _text(call) == _text(other))
    )


def _text(call: Call[Any]) -> str:
    return call.script.plain if call.script is not None else ""
