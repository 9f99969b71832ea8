"""Write your own Redis protocols so that they run on both clients and in the explorer.

A port is the I/O interface that a protocol runs on. A protocol is an async function that awaits
only its port and keeps its state in local variables::

    RESERVE = script('''-- reserve: take one of the remaining seats
    -- KEYS   seats
    -- ->     left   -1 if the event is sold out
    local left = redis.call('DECR', KEYS[1])
    if left < 0 then redis.call('INCR', KEYS[1]) end
    return left
    ''')

    async def reserve(io: Port, event: str) -> bool:
        return await io.run(RESERVE((f"seats:{event}",))) >= 0

    await reserve(client.port, "42")      # with an AsyncClient
    run_sync(reserve(client.port, "42"))  # with a Client
    explore(Scenario(actors={"a": lambda io: reserve(io, "42")}))  # in a test

``Port`` lists the available operations and their errors.
"""

from collections.abc import Callable
from typing import Any

from fencepost._core.commands import unchanged
from fencepost._core.port import Cancelled, Port, run_sync
from fencepost._core.script import Argument, Call, Script, read_contract

__all__ = ["Call", "Cancelled", "Port", "Script", "command", "run_sync", "script"]


def command(
    name: str, *words: Argument, resend: bool = False, parse: Callable[[Any], Any] = unchanged
) -> Call[Any]:
    """Build a command for ``io.run``, such as ``command("GET", key)``.

    Args:
        name: The Redis command. Schedules refer to the step by this name in lower case.
        *words: The command's arguments.
        resend: Whether the command is idempotent, so that the client may resend it after a lost
            reply. Otherwise a lost reply raises ``OutcomeUnknown``.
        parse: Converts the raw reply, which is ``bytes``, an ``int``, a list or None.
    """
    return Call(name.lower(), (name, *words), parse, resend=resend)


def script(text: str, parse: Callable[[Any], Any] = unchanged) -> Script[Any]:
    """Define a Lua script. Call it with keys and arguments, and pass the result to ``io.run``.

    Args:
        text: The Lua source. Its header starts with ``-- name: description``, and schedules use
            that name. The lines ``-- KEYS a, b`` and ``-- ARGV c, d…`` name the inputs, where ``…``
            marks a repeated last input. Add ``-- resend: reason`` if the script is idempotent. The
            script may access only its ``KEYS``.
        parse: Converts the raw reply.

    Raises:
        ValueError: The header is missing or malformed.
    """
    lines = text.strip().splitlines()
    plain = "\n".join(line.strip() if line.strip().startswith("--") else line for line in lines)
    return Script(read_contract(plain), plain, parse)
