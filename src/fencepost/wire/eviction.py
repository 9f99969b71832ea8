"""What a server's ``maxmemory-policy`` puts at risk, and the check on a feature's first use.

The handshake reads the policy. When a script is first sent to a server that may evict, its first
key identifies the feature. ``maxmemory`` is not consulted, because a managed server can enforce
a limit that it does not report.
"""

from __future__ import annotations

import re
from typing import Any, Final, Literal

from fencepost._core.script import Call
from fencepost.errors import Refused
from fencepost.wire.notices import warn_once

EvictionCheck = Literal["warn", "strict", "off"]

SAFE_POLICY: Final = "noeviction"
FIX: Final = (
    "set maxmemory-policy to noeviction, and move caches to another server if they need eviction"
)

_VOLATILE_RISKS: Final = {
    "locks": "a held lock, semaphore permit or leadership can be evicted and given to a second holder",
    "jobs": "results of finished jobs can be evicted before they expire",
}
_ALLKEYS_RISKS: Final = {
    **_VOLATILE_RISKS,
    "jobs": "accepted jobs can be evicted and never run",
    "likes": "acknowledged likes can be evicted before they reach SQL",
    "write-behind": "acknowledged writes can be evicted before they are saved",
}
# Likes and write-behind are not listed here: their journal always rejects an allkeys-* policy.
_FEATURE_KEY: Final = re.compile(r"\{[^:}]+:(?:(?P<locks>lock|rwlock|semaphore)|(?P<jobs>jobs)):")
_CLEANUP_SCRIPTS: Final = ("undo", "release", "force_release")  # Giving up a lock is always safe.


def risks(policy: str) -> dict[str, str]:
    """Return what can go wrong under ``policy``, by feature. An unknown policy ("") has no entry."""
    if policy in (SAFE_POLICY, ""):
        return {}
    return dict(_VOLATILE_RISKS if policy.startswith("volatile") else _ALLKEYS_RISKS)


class EvictionGuard:
    """Warns about, or rejects, features that are unsafe under a server's eviction policy."""

    def __init__(self, mode: EvictionCheck) -> None:
        self._mode = mode
        self._checked: set[tuple[str, str]] = set()

    def check(self, call: Call[Any], server: str, policy: str) -> None:
        """Check a call that is about to be sent to a server whose policy is not ``noeviction``.

        Raises:
            Refused: The mode is strict and the call's feature is at risk, or may be.
        """
        if call.script is None or (use := (call.script.plain_sha, policy)) in self._checked:
            return
        match = _FEATURE_KEY.match(str(call.keys[0])) if call.keys else None
        exempt = self._mode == "off" or call.verb.startswith(_CLEANUP_SCRIPTS)
        if match and match.lastgroup and not exempt:
            self._report(match.lastgroup, server, policy)
        self._checked.add(use)

    def _report(self, feature: str, server: str, policy: str) -> None:
        if policy:
            message = f"{server} uses maxmemory-policy {policy}, so {risks(policy)[feature]}; {FIX}"
        else:
            message = (
                f"{server} does not report its maxmemory-policy; locks and jobs need noeviction. "
                "Verify that with your provider, then pass eviction_check='off'"
            )
        if self._mode == "strict":
            raise Refused(f"{message}. Nothing was sent, because eviction_check is 'strict'")
        warn_once(message)
