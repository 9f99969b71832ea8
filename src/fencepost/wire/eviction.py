"""What a server's ``maxmemory-policy`` puts at risk, and the check on a feature's first use.

The handshake reads the policy. When a script is first sent to a server that may evict, its name and
first key identify the feature. ``maxmemory`` is not consulted, because a managed server can enforce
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
    "first move any cache that needs eviction to another server, "
    "and then set maxmemory-policy to noeviction"
)

_VOLATILE_RISKS: Final = {
    "jobs": "results of finished jobs can be evicted before they expire",
}
_ALLKEYS_RISKS: Final = {
    "locks": "a held lock, semaphore permit or leadership can be evicted and given to a second holder",
    "jobs": "accepted jobs can be evicted and never run",
    "likes": "acknowledged likes can be evicted before they reach SQL",
    "write-behind": "acknowledged writes can be evicted before they are saved",
}
_FENCING_RISK: Final = "a stored fencing token can be evicted, which lets a stale holder write"
_FENCING_SCRIPTS: Final = ("fenced", "fenced_set")
_REMEMBER_ARGUMENT: Final = 2  # The position of the token's TTL in both fencing scripts.
_KEY_KIND: Final = re.compile(r"\{[^:}]+:(\w+):")


def risks(policy: str) -> dict[str, str]:
    """Return what can go wrong under ``policy``, by feature. An unknown policy ("") has no entry."""
    if policy in (SAFE_POLICY, ""):
        return {}
    return dict(_VOLATILE_RISKS if policy.startswith("volatile") else _ALLKEYS_RISKS)


def _feature(call: Call[Any]) -> str | None:
    """Return the feature for which a script stores data that must not be evicted, if any."""
    if call.verb in _FENCING_SCRIPTS:
        return "fencing"
    kind = _KEY_KIND.match(str(call.keys[0])) if call.keys else None
    match kind[1] if kind else "", call.verb:
        # Only acquiring is checked. Rejecting a renewal would take the lock from its holder.
        case "lock" | "rwlock" | "semaphore", "acquire" | "acquire_share" | "vote":
            return "locks"
        case "jobs", _:
            return "jobs"
        case "likes", "set":
            return "likes"
        case "cache", "put":
            return "write-behind"
        case _:
            return None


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
        feature = None if self._mode == "off" else _feature(call)
        if feature == "fencing":
            if policy.startswith("volatile") and not call.args[_REMEMBER_ARGUMENT]:
                return  # This token has no TTL, but the next call's token may have one.
            self._report(_FENCING_RISK, server, policy)
        elif feature and (not policy or feature in risks(policy)):
            self._report(risks(policy).get(feature, ""), server, policy)
        self._checked.add(use)

    def _report(self, risk: str, server: str, policy: str) -> None:
        if policy:
            message = f"{server} uses maxmemory-policy {policy}, so {risk}; {FIX}"
        else:
            message = (
                f"{server} does not report its maxmemory-policy, which must not be allkeys-* for "
                "anything other than a plain cache. If your provider confirms that it is not, pass "
                "eviction_check='off', which turns off this client's eviction warnings"
            )
        if self._mode == "strict":
            raise Refused(f"{message}. Nothing was sent, because eviction_check is 'strict'")
        warn_once(message)
