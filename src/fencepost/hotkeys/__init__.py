"""Detect the most requested cache keys and liked items across all processes."""

from fencepost.hotkeys.api import AsyncHotKeys, HotKeys
from fencepost.hotkeys.options import HotKeysOptions
from fencepost.hotkeys.scripts import HotKey

__all__ = ["AsyncHotKeys", "HotKey", "HotKeys", "HotKeysOptions"]
