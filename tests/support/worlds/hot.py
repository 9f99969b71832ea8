"""Hot keys are counted, and told when a test says so."""

from __future__ import annotations

from typing import Final

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.hotkeys import HotKeysOptions

COUNT: Final = HotKeysOptions(every=1, interval=60.0, enter=1.0, leave=0.1)
"""An interval that nobody waits for."""


def merge(client: Client) -> None:
    """What an interval ends with."""
    run_sync(client.hotkeys._tick())
