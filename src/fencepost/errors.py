"""The exceptions that fencepost raises.

A call that was not applied (``Unavailable``) and a call whose outcome is unknown
(``OutcomeUnknown``) raise different types, because only the first is always safe to repeat.
"""

import math
from typing import Any


def _new_error(kind: type[FencepostError]) -> FencepostError:
    return kind.__new__(kind)


class FencepostError(Exception):
    """The base class of all fencepost exceptions."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Default pickling calls the class with self.args, which fails for required keyword
        # arguments. A process pool breaks when it cannot unpickle an exception.
        return _new_error, (type(self),), {**self.__dict__, "args": self.args}


class Unavailable(FencepostError):
    """The request was not sent, or the server rejected all of it.

    Nothing was applied, so it is always safe to retry.
    """


class ClientClosed(Unavailable):
    """The client has been closed. Create a new client."""


class Denied(Unavailable):
    """The server rejected the credentials or the database, or its certificate is not trusted.

    Nothing was applied. The client raises this error without waiting for the call timeout, because
    a retry cannot succeed until the configuration changes.
    """


class OutcomeUnknown(FencepostError):
    """The request was sent but its reply was lost, so it may or may not have been applied.

    The client resends only requests that are safe to repeat. Read the current state before you
    retry, unless your operation is idempotent.
    """


class InvalidationLost(FencepostError):
    """A ``with client:`` block has ended, and one of its invalidations may not have been applied.

    The block has run to its end, so do not repeat it. The cache may serve the old entries until
    they expire. Invalidate them again when the server is back.
    """


class Overloaded(FencepostError):
    """A limit that protects the server or the data source was reached.

    Args:
        message: Which limit was reached.
        retry_after: The suggested delay before a retry, in seconds.
    """

    def __init__(self, message: str, *, retry_after: float = 1.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class WaitTimeout(FencepostError, TimeoutError):
    """A wait reached its timeout."""

    as_of: float = math.inf
    """In a shared wait, the timeout applies to callers that arrived before this monotonic time."""


class LockTimeout(WaitTimeout):
    """The lock was not acquired within the wait timeout.

    Args:
        message: A description of the current holder.
        owner: The holder's name. It is empty if the lock was reserved for an earlier waiter.
        fence: The holder's fencing token.
        remaining: Seconds until the holder's lease expires unless it is renewed.
    """

    _is_kept_here = False  # Whether this process keeps the lock until a transaction ends.

    def __init__(
        self, message: str, *, owner: str = "", fence: int = 0, remaining: float = 0.0
    ) -> None:
        super().__init__(message)
        self.owner = owner
        self.fence = fence
        self.remaining = remaining


class LeaseLost(FencepostError):
    """The lease ended before the work finished. Another process may hold it now."""


class FenceRefused(FencepostError):
    """A resource rejected a write because it has seen a newer fencing token. Nothing changed.

    Args:
        message: Which write was rejected.
        fence: The token that the resource has stored. If the server lost its data, acquire the lock
            again with ``floor=fence + 1``.
    """

    def __init__(self, message: str, *, fence: int = 0) -> None:
        super().__init__(message)
        self.fence = fence


class Superseded(FenceRefused):
    """A newer flusher has written to the data source, so this flusher wrote nothing.

    Args:
        message: Which write was rejected.
        by: ``fence`` for a newer fencing token, or ``epoch`` for a newer shard epoch.
    """

    def __init__(self, message: str, *, by: str = "fence") -> None:
        super().__init__(message)
        self.by = by


class RefreshRejected(FencepostError):
    """The cache rejected a loaded value because it may be out of date.

    Args:
        message: Which value was rejected.
        reason: ``expired`` (the lease expired), ``successor`` (another loader took over),
            ``invalidated``, ``writing`` (a write is in progress) or ``older`` (the cache has seen a
            newer revision).
        as_of: In a shared load, the error applies to callers that arrived before this monotonic
            time.
    """

    def __init__(self, message: str, *, reason: str, as_of: float = math.inf) -> None:
        super().__init__(message)
        self.reason, self.as_of = reason, as_of


class UnknownItem(FencepostError, LookupError):
    """The item does not exist in the database. Nothing was written."""


class Refused(FencepostError, ValueError):
    """An argument or a setting is invalid. Nothing changed."""


class ConfigMismatch(Refused):
    """Another process uses the same name with incompatible settings."""


class ServerError(FencepostError):
    """The server replied with an error.

    Attributes:
        code: The first word of the reply, such as ``WRONGTYPE`` or ``NOPERM``.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.code = message.split(" ", 1)[0]


class ScriptMissing(ServerError):
    """The server replied NOSCRIPT. The client handles this by sending the script's source."""
