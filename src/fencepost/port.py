"""Protocols of your own: one text for a client, for threads, and for the explorer.

    TAKE = script('''-- take: one of the places that are left
    -- KEYS   places
    -- ->     left   -1 if there was none
    local left = redis.call('DECR', KEYS[1])
    if left < 0 then redis.call('INCR', KEYS[1]) end
    return left
    ''')

    async def take(io: Port, event: str) -> bool:
        return await io.run(TAKE((f"places:{event}",))) >= 0

    await take(client.port, "42")                       # an AsyncClient
    run_sync(take(client.port, "42"))                   # a Client
    explore(Scenario(actors={"a": lambda io: take(io, "42"), …}))    # every order; see fencepost.testing

Such a function awaits nothing but its port, and keeps what it knows in its locals. ``Port`` lists
what it may ask for, and what that raises.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fencepost._core.commands import same
from fencepost._core.port import Cancelled, Port, run_sync
from fencepost._core.script import Argument, Call, Script, read_contract

__all__ = ["Call", "Cancelled", "Port", "Script", "command", "run_sync", "script"]


def command(
    name: str, *words: Argument, resend: bool = False, parse: Callable[[Any], Any] = same
) -> Call[Any]:
    """A command for ``io.run``: ``command("GET", key)``. In schedules it is called ``get``.

    Args:
        name: Which command.
        *words: Its arguments.
        resend: Sending it twice is harmless, so a lost reply may be repeated by the link. Else it
            raises ``OutcomeUnknown``.
        parse: Makes a value of the reply, which is ``bytes``, ``int``, a list, or None.
    """
    return Call(name.lower(), (name, *words), parse, resend=resend)


def script(text: str, parse: Callable[[Any], Any] = same) -> Script[Any]:
    """A Lua script: call it with its keys and arguments, and give the result to ``io.run``.

    Args:
        text: The script. It opens with comments that say what it is: ``-- verb: what it does``,
            then ``-- KEYS a, b`` and ``-- ARGV c, d…`` with a name for each (the last may repeat),
            and ``-- resend: why`` if sending it twice is harmless. In schedules it is called by its
            verb. It touches no key but its ``KEYS``.
        parse: Makes a value of the reply.

    Raises:
        ValueError: It does not open so.
    """
    lines = text.strip().splitlines()
    plain = "\n".join(line.strip() if line.strip().startswith("--") else line for line in lines)
    return Script(read_contract(plain), plain, parse)
