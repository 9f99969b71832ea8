"""Lets a process without access to the database replay or discard dead letters through a flusher.

The sender adds a field to a hash and waits for a reply. The process that deletes the field owns the
request: either one flusher runs it, or the sender withdraws it. A request also has a deadline, so a
flusher that starts later never runs one whose sender died.
"""

import contextlib
from typing import Final, Literal

import msgspec

from fencepost._core import commands
from fencepost._core.keys import LikeShard
from fencepost._core.port import Port
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.journal.policy import describe
from fencepost.journal.protocol import ensure_open
from fencepost.likes.protocol import replay
from fencepost.likes.protocol.shard import Shards

Action = Literal["replay", "discard"]
TIMEOUT: Final = 12.0
"""Seconds that a sender waits. A failing flusher pauses for up to 5 s between its passes."""
_TTL_MS: Final = 120_000
_POLL_INTERVAL: Final = 0.1


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    action: Action
    pair: tuple[str, str] | None
    deadline_ms: float
    listed: frozenset[str] | None = None


class _Reply(msgspec.Struct):
    count: int = 0
    error: str = ""


def requests_key(first: LikeShard) -> str:
    """Return the key of the waiting requests, given the keys of shard 0."""
    return f"{first.epoch_record}:requests"


async def send(
    io: Port,
    first: LikeShard,
    action: Action,
    pair: tuple[str, str] | None,
    listed: frozenset[str] | None = None,
) -> int:
    """Have a flusher run an action, and return how many dead letters it saved or deleted.

    Args:
        io: The port.
        first: The keys of shard 0.
        action: The operation to run.
        pair: The escaped item and user of one dead letter, or None for all.
        listed: The ids of the only dead letters that may be changed.

    Raises:
        Unavailable: No flusher took the request. Nothing was changed.
        OutcomeUnknown: The flusher failed or has not finished.
    """
    key, request_id, deadline = requests_key(first), io.token(), io.now() + TIMEOUT
    request = _Request(action, pair, await io.run(commands.time_ms()) + TIMEOUT * 1000, listed)
    await io.run(commands.raw("HSET", key, request_id, msgspec.json.encode(request)))
    await io.run(commands.raw("PEXPIRE", key, _TTL_MS))
    while io.now() < deadline:
        await io.sleep(_POLL_INTERVAL)
        if stored := await io.run(commands.get(f"{key}:{request_id}")):
            reply = msgspec.json.decode(stored, type=_Reply)
            if reply.error:
                raise OutcomeUnknown(f"the flusher could not finish the {action}: {reply.error}")
            return reply.count
    if await io.run(commands.raw("HDEL", key, request_id)):
        raise Unavailable(
            "no flusher took the request, so nothing was changed. If no flusher can reach the "
            "database, start one. Then try again. To include dead letters that are newer than the "
            f"list, run {_command(action, pair is None)}"
        )
    raise OutcomeUnknown(f"a flusher has not finished the {action} yet; check the list again")


def _command(action: Action, everything: bool) -> str:
    """Return the commands that select the same dead letters. Django's command always takes all."""
    selection = "--all" if everything else "--item ITEM --user USER"
    in_django = (
        f"`manage.py fencepost_likes {action} NAME`"
        if everything
        else f"call {action}_dead_letters(item, user)"
    )
    return (
        f"`fencepost likes dead-letters {action} {selection} --app MODULE:NAME` "
        f"(without --app for campus; in Django, {in_django})"
    )


async def serve(io: Port, shards: Shards) -> None:
    """Run the waiting requests."""
    key = requests_key(shards.home.keys)
    for request_id, stored in (await io.run(commands.hgetall(key))).items():
        with contextlib.suppress(msgspec.DecodeError):  # It is meant for a newer version.
            request = msgspec.json.decode(stored, type=_Request)
            await ensure_open(io, shards.home)  # A flusher of another database must not take it.
            expired = await io.run(commands.time_ms()) > request.deadline_ms
            if not expired and await io.run(commands.raw("HDEL", key, request_id)):
                reply = msgspec.json.encode(await _run(io, shards, request))
                await io.run(commands.raw("SET", f"{key}:{request_id}", reply, "PX", _TTL_MS))


async def _run(io: Port, shards: Shards, request: _Request) -> _Reply:
    store, pair = shards.store, request.pair
    operation = replay.replay if request.action == "replay" else replay.discard
    try:
        item, user = (store.item_id(pair[0]), store.user_id(pair[1])) if pair else (None, None)
        return _Reply(await operation(io, shards, item, user, request.listed))
    except Exception as error:
        return _Reply(error=describe(error))
