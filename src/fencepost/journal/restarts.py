"""Recognizes a clean restart of the embedded server.

When the last user has left, the supervisor stores the server's run id and stops the server. That is
the last write in the append-only file, so a server that has it also has every earlier write.
"""

from __future__ import annotations

from typing import Final

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.errors import FencepostError

_CLEAN_STOPS: Final = "fencepost:clean-stops"


async def stopped_cleanly(io: Port, identity: str) -> bool:
    """Return whether the server is known to hold all writes of the earlier server ``identity``."""
    try:
        run_id = identity.partition(":")[0]
        return await io.run(commands.read("ZSCORE", _CLEAN_STOPS, run_id)) is not None
    except FencepostError:  # An ACL may deny keys outside the namespace.
        return False
