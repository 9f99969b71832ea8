"""Options of a leader election."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from fencepost._core import validate
from fencepost._core.validate import Duration
from fencepost.election.leader import encode_owner
from fencepost.errors import Refused
from fencepost.lock.options import MAX_TTL, MIN_TTL
from fencepost.lock.protocol import drift

OnError = Literal["raise", "retry"]
_set: Final = object.__setattr__  # The dataclass is frozen.


@dataclass(frozen=True, slots=True, kw_only=True, init=False)
class ElectionOptions:
    """Options of an election. Each duration is seconds or a ``timedelta``.

    Args:
        ttl: Time until the lease of a crashed leader expires, from 0.1 seconds to one day. It is
            stored with the lease, so other candidates and observers use the leader's value.
        renew_deadline: Time without a successful renewal after which the leader steps down. The
            work has the rest of ``ttl`` to stop.
        retry: Maximum time between renewals, and between polls by other candidates.
        drain: Time that the work gets to finish after ``stop()`` or ``resign()``.
        identity: Candidate name shown to observers. Defaults to ``host:pid``.
        metadata: Strings to publish while leading, such as an address or a version.
        on_error: What ``run()`` does when the work or a callback raises an error that is not a
            transient fencepost error. ``"raise"`` leaves the election. ``"retry"`` logs the error
            and campaigns again after a delay that doubles from ``retry`` up to ``ttl``.

    Raises:
        Refused: An option is invalid.
    """

    ttl: float
    renew_deadline: float
    retry: float
    drain: float
    identity: str | None
    metadata: Mapping[str, str]
    on_error: OnError

    def __init__(
        self,
        *,
        ttl: Duration = 15.0,
        renew_deadline: Duration = 10.0,
        retry: Duration = 2.0,
        drain: Duration = 5.0,
        identity: str | None = None,
        metadata: Mapping[str, str] | None = None,
        on_error: OnError = "raise",
    ) -> None:
        _set(self, "ttl", validate.seconds("ttl", ttl, MIN_TTL, MAX_TTL))
        _set(self, "renew_deadline", validate.seconds("renew_deadline", renew_deadline))
        _set(self, "retry", validate.seconds("retry", retry))
        _set(self, "drain", validate.seconds("drain", drain, 0, MAX_TTL))
        _set(self, "identity", identity)
        _set(self, "metadata", {} if metadata is None else metadata)
        _set(self, "on_error", on_error)
        validate.choice("on_error", on_error, ("raise", "retry"))
        if self.slack <= 0:
            raise Refused(
                f"renew_deadline must be less than {self.ttl - drift(self.ttl):g} s (ttl minus "
                f"clock drift), got {self.renew_deadline:g}; a leader must step down before its "
                "lease expires, so raise ttl or lower renew_deadline"
            )
        if not 0 < self.retry < self.renew_deadline:
            raise Refused(
                f"retry must be positive and less than renew_deadline ({self.renew_deadline:g} s), "
                f"got {self.retry:g}; a leader needs time to retry a failed renewal"
            )
        if not isinstance(self.metadata, Mapping):
            raise Refused(f"metadata must be a mapping of str to str, got {metadata!r}")
        # Encoding checks the types and the size now rather than on first use.
        encode_owner("x" if identity is None else identity, self.ttl, self.metadata)

    @property
    def slack(self) -> float:
        """Seconds between the end of a term that is not renewed and the expiry of its lease."""
        return self.ttl - drift(self.ttl) - self.renew_deadline
