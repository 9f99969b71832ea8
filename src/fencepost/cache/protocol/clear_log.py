"""The log that shows which keys the recent calls of ``clear()`` and ``delete_pattern()`` covered.

One change record has the time of the last such call, whatever its scope. A transaction goes by that
time alone. A request without one reads this log before it rejects a load, so that it ignores the
calls for other keys. The log can only withdraw a rejection, and every doubt keeps it.

The log is part of the record, so that both expire together. It has one line per scope, newest first:
the server's time in microseconds, a space, and the scope as JSON. An empty scope covers every key.
``lua/_log_clear.lua`` writes it.
"""

import json
from typing import Any, Final

import msgspec

from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.cache.scripts import SCRIPTS
from fencepost.cache.views.requests import EarlierReads, note_changes

_MAX_SCOPE_CHARS: Final = 500


def encode_scope(scope: object) -> str:
    """Return a scope as the log stores it. A very long one counts as covering every key."""
    text = json.dumps(scope)
    return text if len(text) <= _MAX_SCOPE_CHARS else ""


def note_clear(record: str, scope: str) -> None:
    """Note that the current context has just added an encoded scope to a record."""
    note_changes([record, _line_name(record, scope)])


def _line_name(record: str, scope: str) -> str:
    return f"{record} {scope}"


async def missed_scopes[S](
    io: Port, record: str, read_log: Call[bytes | None], reads: EarlierReads, kind: type[S]
) -> list[S] | None:
    """Return the scopes of the calls that ``reads`` predate, or None if one of them is not known.

    Args:
        io: The port.
        record: The Redis key of the change record.
        read_log: The call that returns its log, or nothing if the log lacks the last call.
        reads: The earlier queries of the request.
        kind: The type of a scope.
    """
    calls: list[Call[Any]] = [read_log, SCRIPTS.clock((record,), ())]
    for call in calls:
        call.fallback = True
    sent = io.now()
    log, now_us = await io.all(calls, True)
    received = io.now()
    if not log or isinstance(log, Exception) or isinstance(now_us, Exception):
        return None
    scopes = []
    try:
        for line in log.decode().splitlines():
            time_us, _, scope = line.partition(" ")
            age = (now_us - int(time_us)) / 1e6
            if reads.predate(_line_name(record, scope), sent - age, received - age):
                scopes.append(msgspec.json.decode(scope, type=kind))
    except ValueError, msgspec.DecodeError:  # This includes an empty scope.
        return None
    return scopes
