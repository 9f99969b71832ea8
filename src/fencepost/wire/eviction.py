"""What a server's ``maxmemory-policy`` puts at risk, and the refusal to store more of it there.

The handshake reads the policy, and each health check reads it again. A script's name and first key
identify its feature. ``maxmemory`` is not consulted, because a managed server can enforce a limit
that it does not report.
"""

import re
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Literal

from fencepost._core.outage import RefusedAsUnsafe
from fencepost._core.script import Call
from fencepost._core.variables import setting
from fencepost.wire.notices import warn_once

EvictionCheck = Literal["warn", "strict", "off"]

SAFE_POLICY: Final = "noeviction"
FIX: Final = (
    "first move any cache that needs eviction to another server, "
    "and then set maxmemory-policy to noeviction"
)

_VOLATILE_RISKS: Final = {"jobs": "results of finished jobs can be evicted before they expire"}
_ALLKEYS_RISKS: Final = {
    "locks": "a held lock, semaphore permit or leadership can be evicted and given to a second holder",
    "jobs": "accepted jobs can be evicted and never run",
    "likes": "acknowledged likes can be evicted before they reach SQL",
    "write-behind": "acknowledged writes can be evicted before they are saved",
}
_FENCING_RISK: Final = "a stored fencing token can be evicted, which lets a stale holder write"
_FENCING_SCRIPTS: Final = ("fenced", "fenced_set")
_REMEMBER: Final = 2  # The position of the token's TTL in both fencing scripts.
_KEY_KIND: Final = re.compile(r"\{[^:}]+:(\w+):")
# The permits of max_loads_total and Django's cache.lock(). A cache may have an evicting server.
_LOCK_OF_A_CACHE: Final = re.compile(r"\{[^:}]+:(semaphore:cache|lock:django)%3A")
in_stored_work: Final = ContextVar("fencepost_stored_work", default=False)
"""Whether the caller runs a job, or saves or removes what the server already has.

Only its locks are refused. If it failed half-way, it would stay on the same server, and repeat its
effects with each attempt.
"""
stored_work: Final = partial(setting, in_stored_work, True)


class RefusedLock(RefusedAsUnsafe):
    """The server could evict a lock. A job that needs the lock waits for a safe policy."""


def risks(policy: str) -> dict[str, str]:
    """Return what can go wrong under ``policy``, by feature. An unknown policy ("") has no entry."""
    if policy in (SAFE_POLICY, ""):
        return {}
    return dict(_ALLKEYS_RISKS if _evicts_any_key(policy) else _VOLATILE_RISKS)


def _evicts_any_key(policy: str) -> bool:
    """Return whether keys without a TTL are at risk, as under Upstash's ``optimistic-volatile``."""
    return policy not in (SAFE_POLICY, "") and not policy.startswith("volatile")


def _feature(call: Call[Any]) -> str | None:
    """Return the feature for which a script stores something new that must not be evicted, if any.

    Other scripts always pass, so holders keep their locks, and stored work is saved and run.
    """
    if call.verb in _FENCING_SCRIPTS:
        return "fencing"
    kind = _KEY_KIND.match(str(call.keys[0])) if call.keys else None
    match kind[1] if kind else "", call.verb:
        case "lock" | "rwlock" | "semaphore", "acquire" | "acquire_share" | "vote":
            return "locks"
        case "jobs", "add" | "relay" | "schedule":
            return "jobs"
        case "likes", "set":
            return "likes"
        case "cache", "put":
            return "write-behind"
    return None


class EvictionGuard:
    """Refuses new data under a policy that can evict any key, and reports the smaller risks of others.

    Args:
        mode: The client's ``eviction_check``.
        interval: The seconds between health checks.
    """

    def __init__(self, mode: EvictionCheck, interval: float) -> None:
        self._mode = mode
        self._interval = interval
        self._checked: set[tuple[str, str]] = set()

    def check(self, call: Call[Any], server: str, policy: str) -> None:
        """Check a call that is about to be sent to a server whose policy is not ``noeviction``.

        Raises:
            Refused: The call's feature is at risk, or in the strict mode may be.
        """
        if call.script is None or (use := (call.script.plain_sha, policy)) in self._checked:
            return
        feature = _feature(call)
        # An early return depends on this call's arguments, so the script is checked again.
        if feature == "locks" and _LOCK_OF_A_CACHE.match(call.keys[0]):
            return
        if feature == "fencing" and policy.startswith("volatile") and not call.args[_REMEMBER]:
            return  # This token has no TTL.
        if feature:
            self.check_feature(feature, server, policy)
        if not (_evicts_any_key(policy) and in_stored_work.get()):  # Others are refused.
            self._checked.add(use)

    def check_feature(self, feature: str, server: str, policy: str) -> None:
        """Log what ``policy`` means for a feature's new data, and raise it if that is refused."""
        risk = _FENCING_RISK if feature == "fencing" else risks(policy).get(feature)
        if self._mode == "off" or (policy and not risk):
            return
        if policy:
            message = (
                f"{server} uses maxmemory-policy {policy}, so {risk}; {FIX}, which a running "
                f"process notices within {self._interval:g} s. If you accept that risk"
            )
        else:
            message = (
                f"{server} does not report its maxmemory-policy, which must not be allkeys-* for "
                "anything other than a plain cache. If your provider confirms that it is not"
            )
        message += ", pass eviction_check='off', which turns off this client's eviction checks"
        warn_once(message)  # Background work waits for a safe policy, and reports nothing itself.
        may_pass = in_stored_work.get() and feature != "locks"
        if self._mode == "strict" or (_evicts_any_key(policy) and not may_pass):
            raise (RefusedLock if feature == "locks" else RefusedAsUnsafe)(message)
