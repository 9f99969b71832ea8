"""The retry policy of all transports.

A call is sent again only if it was not sent, if the server rejected it without applying anything,
or if it is marked as safe to resend. Once one attempt may have been applied, no later failure may
claim that nothing was, so the call ends with that attempt's ``OutcomeUnknown``.
"""

from enum import Enum, auto
from time import monotonic
from typing import Any, Final

from fencepost._core.backoff import Backoff, jitter
from fencepost._core.outage import Fallback, fallback_of
from fencepost._core.script import Call, OtherServer
from fencepost.errors import (
    ClientClosed,
    Denied,
    FencepostError,
    OutcomeUnknown,
    Overloaded,
    Refused,
    ScriptMissing,
    Unavailable,
)
from fencepost.wire import resp

RECONNECT: Final = Backoff(0.02, 1.0)
MIN_ATTEMPT_SECONDS: Final = 0.01
"""An attempt with less time than this would turn a clear rejection into an unknown outcome."""
_DEFERRABLE_PAUSE: Final = 0.1  # The longest pause, so that a call notices a restart in time.


def is_outage(error: FencepostError) -> bool:
    """Return whether the failure of one attempt shows that the server can serve no call."""
    if type(error) is resp.NotReady:
        return error.code != "TRYAGAIN"  # That concerns only the keys of a migrating slot.
    return type(error) in (Unavailable, Denied)


def blame_server(error: FencepostError) -> FencepostError:
    """Mark an error for ``from_server()``, and return it."""
    vars(error)["_from_server"] = True
    return error


def from_server(error: BaseException) -> bool:
    """Return whether a call to the server ended with this error. Databases raise the same types."""
    return "_from_server" in vars(error)


class RetryAction(Enum):
    """How a failed call continues."""

    RESEND = auto()
    LOAD_SCRIPT = auto()


class RetryState:
    """The failures of one call so far.

    Args:
        follows_redirects: Whether the call can be redirected to another cluster node.

    Attributes:
        pause: Seconds to wait before the next attempt.
        script_misses: Number of NOSCRIPT replies.
    """

    __slots__ = ("_failures", "_follows_redirects", "_unknown", "pause", "script_misses")

    def __init__(self, *, follows_redirects: bool = False) -> None:
        self._follows_redirects = follows_redirects
        self._failures = 0
        self._unknown: OutcomeUnknown | None = None
        self.pause = 0.0
        self.script_misses = 0

    def on_failure(self, call: Call[Any], error: FencepostError, *, left: float) -> RetryAction:
        """Record a failure and return how to continue, given ``left`` seconds until the deadline.

        Raises:
            FencepostError: The call must not be retried, or has run out of time.
        """
        action = self._classify(call, error)
        if action is RetryAction.LOAD_SCRIPT:
            earlier, self.script_misses = self.script_misses, self.script_misses + 1
        else:
            earlier, self._failures = self._failures, self._failures + 1
        self.pause = RECONNECT.delay(earlier, jitter()) if earlier else 0.0
        if fallback_of(call) is Fallback.AFTER_GRACE:
            self.pause = min(self.pause, _DEFERRABLE_PAUSE)
        if action is None or self.pause + MIN_ATTEMPT_SECONDS >= left:
            raise blame_server(self._final_error(error, retryable=action is not None))
        return action

    def _classify(self, call: Call[Any], error: FencepostError) -> RetryAction | None:
        if isinstance(error, ScriptMissing):
            return None if call.script is None else RetryAction.LOAD_SCRIPT
        if isinstance(error, ClientClosed | Denied | OtherServer | Refused):
            return None
        if isinstance(error, OutcomeUnknown):
            self._unknown = error
            return RetryAction.RESEND if call.resend else None
        if isinstance(error, resp.Moved) and not self._follows_redirects:
            return None
        if isinstance(error, resp.NotReady | resp.NotPrimary | Unavailable):
            return RetryAction.RESEND
        return None

    def _final_error(self, error: FencepostError, *, retryable: bool) -> FencepostError:
        if isinstance(error, OtherServer):
            return error  # The protocol starts over on the new server.
        internal = isinstance(error, resp.NotReady | resp.NotPrimary | ScriptMissing)
        final: FencepostError
        if self._unknown and (internal or isinstance(error, Unavailable | Overloaded | Refused)):
            final = self._unknown
        elif retryable and internal:
            reason = "a script had to be loaded" if isinstance(error, ScriptMissing) else error
            final = Unavailable(f"the call timed out and nothing was applied: {reason}")
        else:
            return error
        final.__cause__ = error
        return final


class ConnectBackoff:
    """Spaces out connection attempts to one server, by at most a quarter of ``reconnect_timeout``."""

    def __init__(self, reconnect_timeout: float) -> None:
        self._reconnect_timeout = reconnect_timeout
        self.reset()

    def reset(self) -> None:
        """Record a successful connection."""
        self.failures = 0
        self.not_before = 0.0
        self.last_error = ""

    def failed(self) -> None:
        """Record a failed attempt and set ``not_before`` for the next one."""
        pause = min(RECONNECT.delay(self.failures, jitter()), self._reconnect_timeout / 4)
        self.not_before = monotonic() + pause
        self.failures += 1
