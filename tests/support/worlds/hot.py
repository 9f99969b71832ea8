"""Hot key tracking that merges only on demand."""

from __future__ import annotations

from typing import Final

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.hotkeys import HotKeysOptions

COUNT: Final = HotKeysOptions(every=1, interval=60.0, enter=1.0, leave=0.1)
"""Options with an interval that never elapses during a test."""


def merge(client: Client) -> None:
    """Merge the client's counts now."""
    run_sync(client.hotkeys._tick())
