"""Count a key's slow failed loads, so that callers do not queue for an upstream that is down.

A load is slow if it outlasts its lease. Quicker loads send no command here. The count only shortens
waits, so every error of the server is ignored.
"""

from __future__ import annotations

import contextlib
import pkgutil
from collections.abc import Callable
from typing import Any, Final

from fencepost._core.outage import with_fallback
from fencepost.errors import FencepostError
from fencepost.integrations.django.cache import changes, serializer
from fencepost.port import Call, Port, command, script

COUNT_FAILURE: Final = script(
    (pkgutil.get_data(__package__, "lua/count_failure.lua") or b"").decode()
)
_DOWN_AFTER: Final = 2  # A single failure must not cause a later stampede.


async def run_load(
    io: Port, key: str, load: Callable[[], object], lease: float, compressor: object
) -> tuple[object, bytes]:
    """Return a loader's value and its bytes. A slow failure counts, and a slow success resets."""
    began = io.now()
    try:
        value = await io.call(load)
        data = serializer.dumps(key, value, compressor)  # This evaluates a lazy queryset.
    except Exception:
        if 0 < lease <= io.now() - began:
            await _try(io, COUNT_FAILURE((changes.of_failures(key),), (changes.REMEMBER_MS,)))
        raise
    if 0 < lease <= io.now() - began:
        await _try(io, command("DEL", changes.of_failures(key), resend=True))
    return value, data


async def is_upstream_down(io: Port, key: str) -> bool:
    """Return whether the key's last two slow loads have failed, the second within a minute."""
    return await _try(io, command("GET", changes.of_failures(key), resend=True)) >= _DOWN_AFTER


async def _try(io: Port, call: Call[Any]) -> int:
    with contextlib.suppress(FencepostError), with_fallback():
        return int(await io.run(call) or 0)
    return 0
